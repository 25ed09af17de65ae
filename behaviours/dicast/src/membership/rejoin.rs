//! Recovery after this node lost its cluster, or one of its clusters lost its parent.

use opus_core::{Contact, Time};

use super::{relocation::Relocation, search};
use crate::{
    agent::role,
    cluster::Ancestor,
    ctx::Ctx,
    discovery::tree_merge::{self, FANOUT_URGENT},
    timer::Timer,
    tree::membership::AgentSuspicion,
    values::query,
};

/// Starts the search for another cluster. The old view is kept for its contacts until then.
pub(crate) fn lose_membership(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    ctx.timers.clear(Timer::Takeover(level));
    if let Some(membership) = ctx.tree.membership_mut(level) {
        membership.suspicion = AgentSuspicion::None;
    }
    if level > 1 {
        on_parent_lost(ctx, now, level - 1);
    } else {
        if let Some(leaf) = &ctx.tree.leaf {
            let leaders: Vec<_> = leaf.view.ancestor().contacts().cloned().collect();
            for contact in leaders {
                ctx.add_seed(contact);
            }
        }
        *relocation = Relocation::default();
        ctx.timers.clear(Timer::Relocation);
        search::start_search(ctx, now, 1);
    }
}

/// Starts the search for a new parent after the cluster at `level` lost its own.
pub(super) fn on_parent_lost(ctx: &mut Ctx, now: Time, level: u8) {
    let tree_size = query::tree_size(ctx, now);
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    role.former_tree_size = tree_size.or(role.former_tree_size);
    let up = role.up.take();
    if up.is_some() {
        role.alone_since = now;
    }
    let above = up.iter().flat_map(|up| {
        let near = up.view.ancestor();
        std::iter::once(near).chain(up.path.0.iter().cloned())
    });
    let leaders = above.flat_map(|ancestor| ancestor.contacts().cloned().collect::<Vec<_>>());
    // Siblings come last, so they are asked first; they are the most likely to be alive.
    let siblings = up.iter().flat_map(|up| up.view.roster.iter());
    let siblings = siblings.map(|(_, entry)| entry.contact.clone());
    let contacts: Vec<Contact> = leaders.chain(siblings).collect();
    for contact in contacts {
        ctx.add_seed(contact);
    }
    search::start_search(ctx, now, level + 1);
    let above = ancestor_contacts(ctx, level);
    role::on_path_changed(ctx, level);
    role::rename_without_parent(ctx, now, level);
    // Ask all ancestors at once for their current tree. The search asks sequentially, and most
    // may have crashed.
    for to in above {
        tree_merge::announce_to(ctx, now, level, &to);
    }
}

/// Returns the agents and deputies of the ancestors above `level`, nearest first.
fn ancestor_contacts(ctx: &Ctx, level: u8) -> Vec<Contact> {
    let me = ctx.id();
    let ancestors = ctx.tree.leaf.iter().flat_map(|leaf| &leaf.path.0);
    let above = ancestors.filter(|ancestor| ancestor.level > level);
    let mut all: Vec<Contact> = Vec::new();
    for contact in above.flat_map(Ancestor::contacts) {
        let known = contact.id == me || all.iter().any(|it| it.id == contact.id);
        if !known && all.len() < FANOUT_URGENT {
            all.push(contact.clone());
        }
    }
    all
}
