//! `membership.watch`: the members that receive from a source.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use opus_core::{NodeId, OverlayId};
use opus_ipc::{
    message::{As, Code, Fault, MemberItem, MemberState as IpcMemberState},
    serve::{Conn, Over, Sink},
};
use opus_site::{MemberState, Role};
use tokio::sync::{broadcast::error::RecvError, watch};

use super::{
    attachments::{Attachment, Attachments, stream_while_attached},
    ctx::ServiceCtx,
};

pub(super) async fn watch(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    conn: &Arc<Conn>,
    att: u64,
    sink: Sink<MemberItem>,
) {
    let read = |attachment: &Attachment| {
        let alive = attachment.alive.as_ref().map(watch::Sender::subscribe);
        (attachment.role, attachment.overlay, alive)
    };
    let (overlay, alive) = match attachments.owned(conn, att, read) {
        Ok((Role::Source | Role::Peer, overlay, Some(alive))) => (overlay, alive),
        Ok(_) => {
            let msg = "the node of the source keeps the member set; watch from there";
            return sink.err(Fault::new(Code::Unsupported, msg));
        }
        Err(fault) => return sink.err(fault),
    };
    if stream_while_attached(alive, &sink, send_changes(ctx, overlay, &sink)).await {
        sink.end(Code::Unavailable, "the attachment ended");
    }
}

async fn send_changes(
    ctx: &ServiceCtx,
    overlay: OverlayId,
    sink: &Sink<MemberItem>,
) -> Result<(), Over> {
    let mut sent: BTreeMap<NodeId, Role> = BTreeMap::new();
    loop {
        let start = ctx
            .handle
            .ask(move |core| (core.watch_members(), core.site().members(overlay)));
        let Ok((mut changes, members)) = start.await else {
            return Ok(());
        };
        let present: BTreeSet<NodeId> = members.iter().map(|m| m.contact.id).collect();
        let gone: Vec<_> = sent
            .iter()
            .filter(|(id, _)| !present.contains(id))
            .collect();
        for (&id, &role) in gone {
            sink.send(&to_item(id, role, MemberState::Gone)).await?;
        }
        sent.retain(|id, _| present.contains(id));
        for member in members {
            sent.insert(member.contact.id, member.role);
            let item = to_item(member.contact.id, member.role, member.state);
            sink.send(&item).await?;
        }
        sink.send(&MemberItem::Synced).await?;
        loop {
            match changes.recv().await {
                Ok(change) if change.overlay == overlay => {
                    sent.insert(change.member, change.role);
                    let item = to_item(change.member, change.role, change.state);
                    sink.send(&item).await?;
                }
                Ok(_) => {}
                // The subscriber lagged, so send the whole set and the departures again.
                Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return Ok(()),
            }
        }
    }
}

fn to_item(id: NodeId, role: Role, state: MemberState) -> MemberItem {
    MemberItem::Member {
        node: opus_swarm::peer_id(&id).to_string(),
        id,
        role: match role {
            Role::Source => As::Source,
            Role::Sink => As::Sink,
            Role::Peer => As::Peer,
        },
        state: match state {
            MemberState::Joining => IpcMemberState::Joining,
            MemberState::Joined => IpcMemberState::Joined,
            MemberState::Leaving => IpcMemberState::Leaving,
            MemberState::Gone => IpcMemberState::Gone,
        },
        // Changes are pushed and forwarded immediately.
        age_ms: 0,
    }
}
