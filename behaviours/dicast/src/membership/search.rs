//! The join search: ask for the root, descend to the nearest child on each level, and request
//! admission.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time, pack::Few};
use opus_model::OptionalPosition;
use rand::RngExt;

use super::{events, relocation::Relocation};
use crate::{
    DirectoryName, Event, Message,
    agent::{admit::ASK_ELSEWHERE, role},
    cluster::{Roster, View},
    collector::DOUBLE_JOINED,
    config,
    ctx::Ctx,
    requests::{MeasurementPurpose, Requests},
    timer::Timer,
    tree::{
        membership::Membership,
        search::{JoinSearch, SEARCH_CONTACTS_MAX},
    },
    values::query,
    wire::{HOPS_MAX, Join, Redirect, Welcome},
};

/// Maximum random pause before a search restarts, in microseconds.
const PAUSE_US_MAX: u64 = 3_000_000;

/// Time for which a labelled node waits for the directory before it joins the nearest cluster.
const LABEL_WAIT: Duration = Duration::from_millis(1_500);

/// Maximum number of times that external hints extend a search.
pub(crate) const HINTS_MAX: u8 = 4;

/// Starts a join search for a cluster of level `target`, unless one is in progress.
pub(crate) fn start_search(ctx: &mut Ctx, now: Time, target: u8) {
    if ctx.tree.searches.contains_key(&target) {
        return;
    }
    ctx.tree
        .searches
        .insert(target, JoinSearch::new(now, Vec::new()));
    ctx.emit(Event::WantSeeds);
    refill(ctx, target);
    // The directory may know the location of this node's label.
    let label = ctx
        .me
        .label
        .filter(|_| target == 1)
        .map(DirectoryName::Label);
    let waits = label.is_some_and(|label| ctx.query_directory(now, label));
    let wait = if waits { LABEL_WAIT } else { Duration::ZERO };
    ctx.timers.set(Timer::JoinSearch(target), now + wait);
}

/// Refills the contacts to ask: this node's own roles and its ancestors first, then seeds and
/// remote contacts.
pub(crate) fn refill(ctx: &mut Ctx, target: u8) {
    let id = ctx.id();
    let ancestors = ctx.tree.leaf.iter().flat_map(|leaf| leaf.path.0.iter());
    let above = ancestors.filter(|ancestor| ancestor.level >= target);
    let leaders = above.flat_map(|ancestor| {
        let leaders = ancestor.contacts();
        leaders.map(|contact| (contact.clone(), ancestor.level))
    });
    let known = ctx.contacts.iter();
    let seeds = known.map(|seed| (seed.clone(), 0));
    let all = leaders.chain(seeds).filter(|(contact, _)| contact.id != id);
    let ours = ctx.tree.roles.range(target..);
    let ours = ours.map(|(&level, _)| (ctx.me.contact.clone(), level));
    let mut next: Vec<_> = ours.chain(all).collect();
    next.reverse();
    if let Some(search) = ctx.tree.searches.get_mut(&target) {
        search.next = next;
        search.rest.clear();
        search.hops = 0;
    }
}

/// Asks the next contact, or pauses after the last one.
pub(crate) fn ask_next(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, target: u8) {
    let Some(search) = ctx.tree.searches.get_mut(&target) else {
        return;
    };
    let failed = search.give_up(now);
    let silent = now.since(search.silent_since);
    let timed_out = silent >= config::SEARCH_TIMEOUT;
    // A cluster becomes a root on timeout and announces itself from there; a node asks all
    // contacts first.
    let continues = target == 1 || !timed_out;
    let links = &ctx.links;
    let next = search.take_next(now, failed.is_some(), |peer| links.is_connected(peer));
    if let Some(peer) = failed {
        ctx.report_unresponsive(now, peer);
    }
    if let Some((contact, at)) = next.filter(|_| continues) {
        send_join(ctx, now, target, &contact, at);
        return;
    }
    // Wait for a new directory query, but only once. A round of silent contacts can take as
    // long as the interval between queries.
    let waits = ctx.query_directory(now, DirectoryName::Root) && wait_once(ctx, target);
    if timed_out && !waits {
        ctx.tree.searches.remove(&target);
        if target == 1 {
            found_tree(ctx, relocation, now);
        }
        return;
    }
    ctx.emit(Event::WantSeeds);
    refill(ctx, target);
    pause_search(ctx, now, target, config::HEARTBEAT);
}

/// Returns true only the first time that a search asks to wait for the directory.
fn wait_once(ctx: &mut Ctx, target: u8) -> bool {
    let search = ctx.tree.searches.get_mut(&target);
    search.is_some_and(|search| !std::mem::replace(&mut search.waited, true))
}

/// Whether the search is pausing between rounds, with no reply pending.
pub(crate) fn is_paused(ctx: &Ctx, target: u8) -> bool {
    let search = ctx.tree.searches.get(&target);
    search.is_some_and(|search| search.asked.is_none())
        && ctx.timers.get(Timer::JoinSearch(target)).is_some()
}

/// Resumes a paused search.
pub(crate) fn resume(ctx: &mut Ctx, now: Time, target: u8) {
    ctx.timers.set_earliest(Timer::JoinSearch(target), now);
}

/// Puts contacts at the front of the search. `at` is the level of their cluster, or 0 if
/// unknown. This extends the search a limited number of times, because the contacts may be
/// bogus.
pub(crate) fn ask_first(ctx: &mut Ctx, now: Time, target: u8, contacts: &[Contact], at: u8) {
    let search = ctx.tree.searches.get_mut(&target);
    if let Some(search) = search.filter(|search| search.next.len() < SEARCH_CONTACTS_MAX) {
        if search.named < HINTS_MAX {
            search.named += 1;
            search.silent_since = now;
        }
        let first = contacts.iter().rev().map(|contact| (contact.clone(), at));
        search.next.extend(first);
    }
}

/// Pauses the search for `lower` plus a random time.
fn pause_search(ctx: &mut Ctx, now: Time, target: u8, lower: Duration) {
    let more = ctx.rng.random_range(0..PAUSE_US_MAX);
    let at = now + lower + Duration::from_micros(more);
    ctx.timers.set(Timer::JoinSearch(target), at);
}

fn send_join(ctx: &mut Ctx, now: Time, target: u8, contact: &Contact, at: u8) {
    let entry = if target == 1 {
        Some(ctx.own_entry(now, None, 1))
    } else {
        ctx.entry_of_role(now, target - 1)
    };
    let Some(entry) = entry else {
        ctx.tree.searches.remove(&target);
        return;
    };
    let without_position = target == 1 && !ctx.me.place.is_known();
    if let Some(search) = ctx.tree.searches.get_mut(&target) {
        search.asked = Some(contact.id);
        search.asked_without_position = without_position.then(|| (contact.clone(), at));
    }
    ctx.timers
        .set(Timer::JoinSearch(target), now + config::JOIN_TIMEOUT);
    let alone = ctx
        .tree
        .roles
        .get(&(target - 1))
        .map(|role| role.alone_since);
    let join = Join {
        target,
        at,
        moves: false,
        // An earlier incarnation may still be counted, except by the agent that evicted this
        // node.
        counted: ctx.tree.evicted_by != Some(contact.id)
            && alone.is_none_or(|since| now.since(since) < DOUBLE_JOINED),
        entry,
    };
    ctx.send_to(now, contact, Message::Join(join));
}

/// Continues the search for level `target` with the agents that a redirect lists.
pub(crate) fn follow_redirect(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Relocation,
    now: Time,
    target: u8,
    redirect: Redirect,
) {
    let id = ctx.id();
    let mut agents = redirect.agents.0;
    agents.retain(|(contact, _)| contact.id != id);
    let Some(search) = ctx.tree.searches.get_mut(&target) else {
        return;
    };
    if agents
        .iter()
        .any(|(contact, _)| !search.was_silent(contact.id))
    {
        // Otherwise the tree has no usable cluster: all may be dedicated, or their agents
        // unreachable.
        search.silent_since = now;
    }
    search.redirected_at = Some(now);
    search.asked = None;
    search.hops += 1;
    let named = agents.len();
    agents.retain(|(contact, _)| !search.skips(now, contact.id));
    if search.next.is_empty() {
        search.next = std::mem::take(&mut search.rest);
    }
    if agents.is_empty() && named > 0 && !search.next.is_empty() {
        // The next contact may know another way.
        ask_next(ctx, relocation, now, target);
        return;
    }
    if search.hops > HOPS_MAX || agents.is_empty() {
        search.next.clear();
        refill(ctx, target);
        pause_search(ctx, now, target, config::HEARTBEAT);
        return;
    }
    if redirect.same || agents.len() == 1 {
        let chosen = ctx.rng.random_range(0..agents.len());
        agents.swap(0, chosen);
        agents.sort_by_key(|(contact, _)| contact.is_behind_router());
        let peer = agents
            .into_iter()
            .map(|(contact, _)| (contact, redirect.level));
        continue_with(ctx, relocation, now, target, peer.collect());
    } else {
        measure_children(ctx, requests, now, target, redirect.level, agents);
    }
}

fn measure_children(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    target: u8,
    level: u8,
    mut agents: Vec<(Contact, OptionalPosition)>,
) {
    agents.truncate(config::MEASURED_MAX);
    for (contact, _) in agents.iter().take(1) {
        ctx.add_seed(contact.clone());
    }
    let targets = agents.iter().map(|(contact, _)| contact.clone()).collect();
    ctx.timers.clear(Timer::JoinSearch(target));
    let purpose = MeasurementPurpose::JoinSearch {
        target,
        level,
        agents,
    };
    requests.measure(ctx, now, targets, purpose);
}

/// Asks the first contact, and keeps the others in order in case it is busy or silent.
fn continue_with(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    target: u8,
    mut peer: Vec<(Contact, u8)>,
) {
    peer.reverse();
    if let Some(search) = ctx.tree.searches.get_mut(&target) {
        search.follow(peer);
    }
    ask_next(ctx, relocation, now, target);
}

/// Handles a refused join request. Returns false if the search did not ask `from`.
pub(crate) fn on_join_refused(
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    level: u8,
    retry: Duration,
) -> bool {
    let asked = ctx.tree.searches.get_mut(&level);
    let Some(search) = asked.filter(|search| search.asked == Some(from)) else {
        return false;
    };
    search.asked = None;
    if retry == ASK_ELSEWHERE {
        ctx.timers.set(Timer::JoinSearch(level), now);
        return true;
    }
    search.silent_since = now;
    if search.next.is_empty() {
        refill(ctx, level);
        pause_search(ctx, now, level, retry.min(config::SEARCH_TIMEOUT));
    } else {
        ctx.timers.set(Timer::JoinSearch(level), now);
    }
    true
}

/// Founds a tree of one cluster with this node as its only member.
pub(crate) fn found_tree(ctx: &mut Ctx, relocation: &mut Relocation, now: Time) {
    let tree_size = query::tree_size(ctx, now);
    ctx.tree.evicted_by = None;
    if let Some(leaf) = ctx.tree.leaf.take() {
        events::emit_roster_changes(ctx, &leaf.view.roster, &Roster::default());
    }
    let mut roster = Roster::default();
    let slot = roster
        .add(ctx.own_entry(now, None, 1))
        .expect("the roster is empty");
    let view = View {
        cluster: ctx.new_name(),
        level: 1,
        agent: ctx.me.contact.clone(),
        deputies: Few(Vec::new()),
        roster,
    };
    let welcome = Welcome {
        view: view.clone(),
        slot,
        path: Few(Vec::new()),
    };
    ctx.emit(Event::Joined(view.cluster));
    ctx.tree.leaf = Some(Membership::new(now, welcome, ctx.id()));
    relocation.schedule(ctx, now, true);
    role::start(ctx, relocation, now, view, None);
    if let Some(role) = ctx.tree.roles.get_mut(&1) {
        role.former_tree_size = tree_size;
    }
}

/// Continues the search for level `target` with the nearest measured cluster of `level`.
pub(crate) fn on_children_measured(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    (target, level): (u8, u8),
    agents: Vec<(Contact, OptionalPosition)>,
    rtt: impl Fn(NodeId) -> Option<u32>,
) {
    let here = ctx.me.place;
    let mut ranked: Vec<_> = agents
        .into_iter()
        .map(|(contact, place)| {
            let us = rtt(contact.id);
            // Unmeasured agents come last, ordered by estimate.
            (
                us.is_none(),
                us.unwrap_or_else(|| here.estimate_us(place)),
                contact,
            )
        })
        .collect();
    ranked.sort();
    let peer = ranked.into_iter().map(|(_, _, contact)| (contact, level));
    let search = ctx.tree.searches.get_mut(&target);
    let again = search.and_then(|search| search.asked_without_position.take());
    let again = again.filter(|_| here.is_known());
    continue_with(
        ctx,
        relocation,
        now,
        target,
        again.into_iter().chain(peer).collect(),
    );
}
