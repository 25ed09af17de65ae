//! Events that inform the local node of changes in its level-1 cluster.

use opus_core::{Contact, NodeId};

use crate::{Event, cluster::Roster, ctx::Ctx};

/// Emits the events for the differences between two rosters.
pub(super) fn emit_roster_changes(ctx: &mut Ctx, before: &Roster, after: &Roster) {
    let me = ctx.id();
    let is_missing_from = |id: NodeId, slot: u8, other: &Roster| {
        let kept = other.get(slot).is_some_and(|entry| entry.id() == id);
        id != me && !kept && other.find(id).is_none()
    };
    for (slot, entry) in after.iter() {
        if is_missing_from(entry.id(), slot, before) {
            ctx.emit(Event::MemberUp(entry.contact.clone()));
        }
    }
    for (slot, entry) in before.iter() {
        if is_missing_from(entry.id(), slot, after) {
            ctx.emit(Event::MemberDown(entry.id()));
        }
    }
}

/// Emits the events for a changed slot, except for nodes that also occupy another slot.
pub(super) fn emit_slot_change(
    ctx: &mut Ctx,
    slot: u8,
    before: Option<NodeId>,
    after: Option<Contact>,
) {
    let me = ctx.id();
    let Some(leaf) = &ctx.tree.leaf else {
        return;
    };
    let elsewhere = |id: NodeId| {
        let mut entries = leaf.view.roster.iter();
        entries.any(|(at, entry)| at != slot && entry.id() == id)
    };
    let alone = |id: &NodeId| *id != me && !elsewhere(*id);
    let down = before.filter(alone).map(Event::MemberDown);
    let up = after
        .filter(|contact| alone(&contact.id))
        .map(Event::MemberUp);
    for event in up.into_iter().chain(down) {
        ctx.emit(event);
    }
}

/// Emits an event for a new agent at level 1.
pub(super) fn emit_agent_change(ctx: &mut Ctx, level: u8) {
    if level == 1
        && let Some(leaf) = &ctx.tree.leaf
    {
        let agent = leaf.view.agent.clone();
        ctx.emit(Event::AgentChanged(agent));
    }
}
