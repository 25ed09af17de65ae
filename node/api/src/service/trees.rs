//! `overlay.tree`: the result of a survey, with peer ids and names.

use opus_apps::PeerName;
use opus_ipc::message::{
    Fault, Role,
    survey::{OverlayTree, TreeMember},
};
use opus_runtime::survey::wire::{ReportState, with_parents};

use super::{ctx::ServiceCtx, faults::parse_app, machines, overlays};

pub(super) async fn tree(ctx: &ServiceCtx, role: Role, app: &str) -> Result<OverlayTree, Fault> {
    let app = parse_app(app)?;
    let place = ctx.handle.ask(move |core| {
        core.use_name(&app);
        overlays::membership(core, &app).map(|(row, status)| (row.app.app.to_string(), status))
    });
    let (app, status) = place.await??;
    let reports = ctx.surveys.whole(&status).await;
    let mut labels = machines::names(&ctx.handle, role);
    let nodes = with_parents(None, &reports).map(|(parent, report)| TreeMember {
        peer: PeerName(report.node).to_string(),
        label: labels.remove(&report.node),
        parent: parent.map(|it| PeerName(it).to_string()),
        depth: report.depth,
        state: state_name(report.state).to_owned(),
        rtt_ms: parent.and(report.rtt_us).map(|us| f64::from(us) / 1e3),
        rate_in: report.rates.map(|it| it.0),
        rate_out: report.rates.map(|it| it.1),
        unlisted: report.unlisted,
    });
    Ok(OverlayTree {
        app,
        kind: overlays::kind(&status).to_owned(),
        root: PeerName(status.root).to_string(),
        complete: reports.first().is_some_and(|it| it.node == status.root)
            && reports
                .iter()
                .all(|it| it.state == ReportState::Reported && it.unlisted == 0),
        age_ms: reports.iter().map(|it| it.age_ms).max().unwrap_or(0).into(),
        nodes: nodes.collect(),
    })
}

const fn state_name(state: ReportState) -> &'static str {
    match state {
        ReportState::Reported => "reported",
        ReportState::Silent => "silent",
        ReportState::Unasked => "unasked",
    }
}
