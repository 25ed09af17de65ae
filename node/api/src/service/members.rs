//! `membership.watch`: the programs that may send, and the members that only receive.
//!
//! Every node lists the senders. The root also lists the nodes with sinks, and the others report
//! their number.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use opus_core::{NodeId, OverlayId};
use opus_ipc::{
    message::{As, Code, Member, MemberEvent, MemberState as IpcMemberState},
    serve::{Conn, Over, Sink},
};
use opus_site::{MemberList, MemberState, MemberView, Role};
use opus_transport::data::GroupMembers;
use tokio::sync::watch;

use super::{
    attachments::{Attachment, Attachments, stream_while_attached},
    ctx::ServiceCtx,
};

/// Pause between two comparisons, for each member. With 10,000 members, changes are reported five
/// times a second.
const PAUSE_PER_MEMBER: Duration = Duration::from_micros(20);

/// Members by whether they only receive, and id. A sink at the source's node has the source's id.
type Listing = BTreeMap<(bool, NodeId), ListedMember>;

#[derive(Clone, Debug, PartialEq, Eq)]
struct ListedMember {
    node: NodeId,
    role: As,
    state: MemberState,
    name: Option<String>,
}

pub(super) async fn watch(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    conn: &Arc<Conn>,
    att: u64,
    sink: Sink<MemberEvent>,
) {
    let read = |attachment: &Attachment| {
        let alive = attachment.alive.as_ref().map(watch::Sender::subscribe);
        (attachment.overlay, alive)
    };
    let has_ended = match attachments.owned(conn, att, read) {
        Ok((overlay, Some(alive))) => {
            stream_while_attached(alive, &sink, send_changes(ctx, overlay, &sink)).await
        }
        Ok((_, None)) => true,
        Err(fault) => return sink.err(fault),
    };
    if has_ended {
        sink.end(Code::Unavailable, "the attachment ended");
    }
}

async fn send_changes(
    ctx: &ServiceCtx,
    overlay: OverlayId,
    sink: &Sink<MemberEvent>,
) -> Result<(), Over> {
    let lists = ctx.handle.data().members();
    let (mut sent, mut synced, mut revision) = (Listing::new(), None, None);
    loop {
        let newer =
            |group: &GroupMembers| Some(group.revision()).filter(|&it| Some(it) != revision);
        revision = Some(lists.wait_for(overlay, newer).await);
        let read = ctx.handle.ask(move |core| {
            let site = core.site();
            (site.member_list(overlay), site.members(overlay))
        });
        let Ok((list, roster)) = read.await else {
            return Ok(());
        };
        let present = listing(&list, &roster);
        for (id, member) in changes(&sent, &present) {
            sink.send(&to_item(id, member)).await?;
        }
        sent = present;
        if list.synced && synced.replace(list.sinks) != Some(list.sinks) {
            let sinks = list.sinks.map(u64::from);
            sink.send(&MemberEvent::Synced { sinks }).await?;
        }
        let members = u32::try_from(sent.len()).unwrap_or(u32::MAX);
        tokio::time::sleep(PAUSE_PER_MEMBER * members).await;
    }
}

/// The senders of `list`, and the sinks of `roster`, which is empty except at the root.
fn listing(list: &MemberList, roster: &[MemberView]) -> Listing {
    let mut listing = Listing::new();
    for sender in &list.senders {
        let is_peer = sender.role == Role::Peer;
        let member = ListedMember {
            node: sender.node.id,
            role: if is_peer { As::Peer } else { As::Source },
            state: sender.state,
            name: sender.name.clone(),
        };
        listing.insert((false, sender.id), member);
    }
    // The roster counts the root's peers as sinks.
    let has_peer = |node| {
        let mut senders = list.senders.iter();
        senders.any(|it| it.node.id == node && it.role == Role::Peer)
    };
    for sink in roster {
        let node = sink.contact.id;
        if sink.role == Role::Sink && sink.state != MemberState::Gone && !has_peer(node) {
            let member = ListedMember {
                node,
                role: As::Sink,
                state: sink.state,
                name: None,
            };
            listing.insert((true, node), member);
        }
    }
    listing
}

/// The items that turn `sent` into `present`: departures, then senders, then sinks.
///
/// Clients index members by id. If a source and a sink share one, a change of either repeats both.
fn changes(sent: &Listing, present: &Listing) -> Vec<(NodeId, ListedMember)> {
    let gone = sent.iter().filter(|(key, _)| !present.contains_key(key));
    let gone = gone.map(|(&(_, id), member)| {
        let mut member = member.clone();
        member.state = MemberState::Gone;
        (id, member)
    });
    let differs = |key| sent.get(&key) != present.get(&key);
    let changed = present
        .iter()
        .filter(|&(&(_, id), _)| differs((false, id)) || differs((true, id)));
    let changed = changed.map(|(&(_, id), member)| (id, member.clone()));
    gone.chain(changed).collect()
}

fn to_item(id: NodeId, member: ListedMember) -> MemberEvent {
    let state = match member.state {
        MemberState::Joining => IpcMemberState::Joining,
        MemberState::Joined => IpcMemberState::Joined,
        MemberState::Leaving => IpcMemberState::Leaving,
        MemberState::Gone => IpcMemberState::Gone,
    };
    let node = opus_swarm::peer_id(&member.node).to_string();
    let mut item = Member::new(node, id, member.role, state);
    item.name = member.name;
    MemberEvent::Member(item)
}
