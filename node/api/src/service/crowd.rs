//! `crowd.show`: the files and partners of an application at this node.

use opus_core::OverlayId;
use opus_ipc::message::{
    Fault,
    crowd::{CrowdView, FileLine, PartnerLine},
};
use opus_transport::data::{Data, FlowFile};

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

pub(super) async fn show(ctx: &ServiceCtx, app: &str) -> Result<CrowdView, Fault> {
    let app = parse_app(app)?;
    let overlay = ctx
        .handle
        .ask(move |core| core.site().app(&app).map(|row| row.app.overlay))
        .await?
        .map_err(refused)?;

    let data = ctx.handle.data();
    let mut files = data.files();
    files.retain(|file| file.flow.overlay == overlay);

    let mut view = CrowdView::default();
    view.files = files.iter().map(file_line).collect();
    view.partners = partners(data, overlay);
    Ok(view)
}

/// The partners in `overlay`, by their peer ids.
pub(super) fn partners(data: &Data, overlay: OverlayId) -> Vec<PartnerLine> {
    let crowd = data.inspect(|forward| forward.crowd(overlay));
    let partners = crowd.iter().flat_map(|crowd| &crowd.partners);
    let lines = partners.map(|partner| {
        let peer = opus_swarm::peer_id(&partner.peer).to_string();
        PartnerLine::new(peer, partner.received, partner.sent)
    });

    let mut lines: Vec<_> = lines.collect();
    lines.sort_by(|a, b| a.peer.cmp(&b.peer));
    lines
}

fn file_line(file: &FlowFile) -> FileLine {
    let (first, bytes) = (file.status.first, file.status.bytes);
    let mut line = FileLine::new(file.flow.source, file.flow.flow, first, bytes);
    line.fetched = file.status.fetched_bytes;
    line.open = file.status.is_open;
    line.lacks_room = file.status.lacks_room;
    line.stable = file.stable;
    line
}
