//! Fitness for agent roles.
//!
//! A node is *fit* for an agent role if arbitrary peers can dial it and it is healthy. In most
//! networks few nodes are, because home routers drop incoming dials. Unfit members hold agent roles
//! only while there is no fit one, as in a new network or in a local network without a public node.
//! An unreachable agent transfers its role to the first fit deputy as soon as that deputy has sent
//! a heartbeat.
//!
//! A full cluster with one fit member sends a few homes off, with one of them as their agent. It
//! chooses homes that can punch holes to each other, so that they need few circuits.
//!
//! A new agent cannot dial its unfit members either, so they find it: a member that cannot replace
//! its silent agent asks the deputies once per heartbeat which of them has the role.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};
use rand::seq::SliceRandom;

use crate::{
    cluster::{MemberEntry, Roster, SLOTS_MAX},
    config,
    ctx::Ctx,
    requests::{IndirectPingPurpose, Requests},
    tree::membership::Membership,
};

/// Number of members asked to ping the first deputy, and how many must succeed.
const REACHABILITY_SAMPLE: usize = 6;
const REACHED_MIN: u8 = 4;

/// Minimum interval between two such reachability tests.
const REACHABILITY_INTERVAL: Duration = Duration::from_secs(30);

/// Slots reserved for fit nodes. A cluster with one fit member cannot split until a second one
/// joins.
pub(super) const KEPT_FOR_FIT: usize = 4;

/// Returns the first deputy of the cluster that this node leads at `level`.
fn first_deputy(ctx: &Ctx, level: u8) -> Option<(u8, &MemberEntry)> {
    let view = &ctx.tree.roles.get(&level)?.view;
    let &slot = view.deputies.0.first()?;
    Some((slot, view.roster.get(slot)?))
}

/// Whether the first deputy at `level` is fit.
fn has_fit_deputy(ctx: &Ctx, level: u8) -> bool {
    let deputy = first_deputy(ctx, level);
    deputy.is_some_and(|(_, entry)| entry.flags().fit)
}

/// Whether the role at `level` must pass to the first deputy immediately: it is fit and has
/// sent a recent heartbeat, and this node is unreachable.
pub(super) fn has_to_resign(ctx: &Ctx, now: Time, level: u8) -> bool {
    if ctx.me.reachable || !has_fit_deputy(ctx, level) {
        return false;
    }
    let deputy = first_deputy(ctx, level);
    let child = deputy.and_then(|(slot, _)| ctx.tree.roles.get(&level)?.children.get(slot));
    child.is_some_and(|child| child.seq > 0 && now.since(child.last_received) <= config::GAP_MAX)
}

/// Whether poor local health requires transferring the role at `level`.
pub(super) fn resigns(ctx: &Ctx, level: u8) -> bool {
    ctx.health.resigns() && has_fit_deputy(ctx, level)
}

/// Whether the first deputy at `level` may replace this node. An unfit deputy may not replace a
/// fit agent.
pub(super) fn may_transfer(ctx: &Ctx, level: u8) -> bool {
    // A busy public node would still relay the heartbeats to a home.
    let needs_circuits = ctx.me.reachable
        && first_deputy(ctx, level).is_some_and(|(_, deputy)| deputy.contact.is_behind_router());
    has_fit_deputy(ctx, level) || !(ctx.is_fit() || needs_circuits)
}

/// Whether this node may replace the agent of its cluster at `level`.
pub(crate) fn may_succeed(ctx: &Ctx, level: u8) -> bool {
    let Some(view) = ctx
        .tree
        .membership(level)
        .map(|membership| &membership.view)
    else {
        return false;
    };
    // This node's own entry may be outdated, because changes are sent only to the other
    // members.
    ctx.is_fit() || !has_fit_member(&view.roster, [view.agent.id, ctx.id()])
}

/// Whether the cluster at `level` dissolves when it loses its agent, which is its only fit
/// member. Other clusters have fit agents, whereas few members could dial an unfit one.
pub(crate) fn dissolves(ctx: &Ctx, level: u8) -> bool {
    let Some(membership) = ctx.tree.membership(level).filter(|_| level == 1) else {
        return false;
    };
    let view = &membership.view;
    let agent = view.roster.find(view.agent.id);
    let agent = agent.and_then(|slot| view.roster.get(slot));
    !ctx.is_fit()
        && !membership.path.0.is_empty()
        && agent.is_some_and(|agent| agent.flags().fit)
        && !has_fit_member(&view.roster, [view.agent.id, ctx.id()])
}

/// Whether the cluster at `level` has a sibling with a fit agent and enough free slots.
pub(super) fn has_fit_sibling(ctx: &Ctx, level: u8) -> bool {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return false;
    };
    let free = SLOTS_MAX - role.view.roster.len();
    // Above level 1 an entry's size covers its whole subtree.
    let has_capacity = |entry: &MemberEntry| level > 1 || entry.size as usize <= free;
    let mut siblings = role.up.iter().flat_map(Membership::siblings);
    siblings.any(|(_, entry)| entry.flags().fit && has_capacity(entry))
}

/// Whether both halves of the cluster at `level` would have an agent that their members can
/// reach.
pub(super) fn may_split(ctx: &Ctx, level: u8) -> bool {
    let Some(role) = ctx.tree.roles.get(&level) else {
        return false;
    };
    let connected = role
        .reachability
        .is_some_and(|(_, reached)| reached >= REACHED_MIN);
    !has_one_fit_member(&role.view.roster) || connected || homes_to_split_off(ctx, level).is_some()
}

/// The homes that leave the cluster at `level`, if it is full and this node is its only public one.
pub(super) fn homes_to_split_off(ctx: &Ctx, level: u8) -> Option<Vec<u8>> {
    let roster = &ctx.tree.roles.get(&level)?.view.roster;
    if !ctx.me.reachable || !is_nearly_full(roster) || has_fit_member(roster, [ctx.id(); 2]) {
        return None;
    }

    let mut homes: Vec<(u8, &MemberEntry)> = roster
        .iter()
        .filter(|(_, entry)| entry.contact.is_behind_router() && entry.flags().label.is_none())
        .collect();
    let far = homes
        .iter()
        .map(|(_, entry)| entry.place)
        .max_by_key(|place| place.estimate_us(ctx.me.place))?;
    homes.sort_by_key(|(_, entry)| (entry.contact.hint.router(), entry.place.estimate_us(far)));

    // An agent at home should have few members, but must not merge again when some of them stop.
    let count = ctx.config.size_min + ctx.config.size_min / 4;
    Some(homes.get(..count)?.iter().map(|&(slot, _)| slot).collect())
}

fn is_nearly_full(roster: &Roster) -> bool {
    roster.len() + 2 * KEPT_FOR_FIT >= SLOTS_MAX
}

/// Asks some members of a full cluster with one fit member to ping the first deputy. The
/// cluster splits only if they reach it, through relays or in a local network.
pub(super) fn test_reachability(ctx: &mut Ctx, requests: &mut Requests, now: Time, level: u8) {
    if homes_to_split_off(ctx, level).is_some() {
        return;
    }

    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let roster = &role.view.roster;
    let full = is_nearly_full(roster) && has_one_fit_member(roster);
    let recent = role
        .reachability
        .is_some_and(|(at, _)| now.since(at) < REACHABILITY_INTERVAL);
    let first = role.view.deputies.0.first();
    let Some(deputy) = first
        .and_then(|&slot| roster.get(slot))
        .filter(|_| full && !recent)
    else {
        return;
    };
    let about = deputy.contact.clone();
    let others = roster
        .iter()
        .filter(|(_, entry)| entry.id() != ctx.me.contact.id && entry.id() != about.id);
    let mut others: Vec<Contact> = others.map(|(_, entry)| entry.contact.clone()).collect();
    role.reachability = Some((now, 0));
    let (asked, _) = others.partial_shuffle(&mut ctx.rng, REACHABILITY_SAMPLE);
    for peer in asked {
        requests.ping_indirectly(
            ctx,
            now,
            peer,
            about.clone(),
            IndirectPingPurpose::Deputy(level),
        );
    }
}

/// Counts a member that reached the first deputy at `level`.
pub(crate) fn on_deputy_reached(ctx: &mut Ctx, level: u8) {
    let role = ctx.tree.roles.get_mut(&level);
    if let Some((_, reached)) = role.and_then(|role| role.reachability.as_mut()) {
        *reached = reached.saturating_add(1);
    }
}

fn has_one_fit_member(roster: &Roster) -> bool {
    roster.iter().filter(|(_, entry)| entry.flags().fit).count() == 1
}

/// Whether a member other than these two is fit.
fn has_fit_member(roster: &Roster, but: [NodeId; 2]) -> bool {
    let mut others = roster
        .iter()
        .filter(|(_, entry)| !but.contains(&entry.id()));
    others.any(|(_, entry)| entry.flags().fit)
}
