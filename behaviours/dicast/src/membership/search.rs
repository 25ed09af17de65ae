//! The join search: ask for the root, descend to the nearest child on each level, and request
//! admission.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time, pack::Few};
use opus_model::Place;
use rand::RngExt;

use super::{events, relocation::Scout};
use crate::{
    Event, Message, Name,
    agent::{admit::NEVER, role},
    cluster::{Roster, View},
    ctx::Ctx,
    requests::{Purpose, Requests},
    timer::Timer,
    track::DOUBLE_JOINED,
    tree::{
        membership::Membership,
        search::{SEEK_MAX, Seek},
    },
    values::query,
    wire::{HOPS_MAX, Join, Places, Welcome},
};

/// Maximum random pause before a search restarts, in microseconds.
const PAUSE_US_MAX: u64 = 3_000_000;

/// Time for which a labelled node waits for the directory before it joins the nearest cluster.
const LABEL_WAIT: Duration = Duration::from_millis(1_500);

/// Maximum number of times that external hints extend a search.
pub(crate) const NAMED_MAX: u8 = 4;

/// Starts a join search for a cluster of level `target`, unless one is in progress.
pub(crate) fn start_search(ctx: &mut Ctx, now: Time, target: u8) {
    if ctx.tree.seeks.contains_key(&target) {
        return;
    }
    ctx.tree.seeks.insert(target, Seek::new(now, Vec::new()));
    ctx.emit(Event::WantSeeds);
    refill(ctx, target);
    // The directory may know the location of this node's label.
    let label = ctx.me.label.filter(|_| target == 1).map(Name::Label);
    let waits = label.is_some_and(|label| ctx.query_directory(now, label));
    let wait = if waits { LABEL_WAIT } else { Duration::ZERO };
    ctx.timers.set(Timer::Seek(target), now + wait);
}

/// Refills the contacts to ask: this node's own roles and its ancestors first, then seeds and
/// remote contacts.
pub(crate) fn refill(ctx: &mut Ctx, target: u8) {
    let id = ctx.id();
    let ancestors = ctx.tree.leaf.iter().flat_map(|leaf| leaf.path.0.iter());
    let above = ancestors.filter(|ancestor| ancestor.level >= target);
    let posts = above.flat_map(|ancestor| {
        let posts = ancestor.posts();
        posts.map(|contact| (contact.clone(), ancestor.level))
    });
    let known = ctx.contacts.iter();
    let seeds = known.map(|seed| (seed.clone(), 0));
    let all = posts.chain(seeds).filter(|(contact, _)| contact.id != id);
    let ours = ctx.tree.posts.range(target..);
    let ours = ours.map(|(&level, _)| (ctx.me.contact.clone(), level));
    let mut next: Vec<_> = ours.chain(all).collect();
    next.reverse();
    if let Some(seek) = ctx.tree.seeks.get_mut(&target) {
        seek.next = next;
        seek.rest.clear();
        seek.hops = 0;
    }
}

/// Asks the next contact, or pauses after the last one.
pub(crate) fn ask_next(ctx: &mut Ctx, relocation: &mut Scout, now: Time, target: u8) {
    let Some(seek) = ctx.tree.seeks.get_mut(&target) else {
        return;
    };
    let failed = seek.give_up(now);
    let silent = now.since(seek.silent_since);
    let spent = silent >= ctx.config.membership.search_timeout;
    // A cluster becomes a root on timeout and announces itself from there; a node asks all
    // contacts first.
    let goes_on = target == 1 || !spent;
    let links = &ctx.links;
    let next = seek.take_next(now, failed.is_some(), |peer| links.is_connected(peer));
    if let Some(peer) = failed {
        ctx.report_unresponsive(now, peer);
    }
    if let Some((contact, at)) = next.filter(|_| goes_on) {
        send_join(ctx, now, target, &contact, at);
        return;
    }
    // Wait for a new directory query, but only once. A round of silent contacts can take as
    // long as the interval between queries.
    let waits = ctx.query_directory(now, Name::Root) && wait_once(ctx, target);
    if spent && !waits {
        ctx.tree.seeks.remove(&target);
        if target == 1 {
            found_tree(ctx, relocation, now);
        }
        return;
    }
    ctx.emit(Event::WantSeeds);
    refill(ctx, target);
    pause_search(ctx, now, target, ctx.config.heartbeat);
}

/// Returns true only the first time that a search asks to wait for the directory.
fn wait_once(ctx: &mut Ctx, target: u8) -> bool {
    let seek = ctx.tree.seeks.get_mut(&target);
    seek.is_some_and(|seek| !std::mem::replace(&mut seek.waited, true))
}

/// Whether the search is pausing between rounds, with no reply pending.
pub(crate) fn is_paused(ctx: &Ctx, target: u8) -> bool {
    let seek = ctx.tree.seeks.get(&target);
    seek.is_some_and(|seek| seek.asked.is_none()) && ctx.timers.get(Timer::Seek(target)).is_some()
}

/// Resumes a paused search.
pub(crate) fn resume(ctx: &mut Ctx, now: Time, target: u8) {
    ctx.timers.set_earliest(Timer::Seek(target), now);
}

/// Puts contacts at the front of the search. `at` is the level of their cluster, or 0 if
/// unknown. This extends the search a limited number of times, because the contacts may be
/// bogus.
pub(crate) fn ask_first(ctx: &mut Ctx, now: Time, target: u8, contacts: &[Contact], at: u8) {
    let seek = ctx.tree.seeks.get_mut(&target);
    if let Some(seek) = seek.filter(|seek| seek.next.len() < SEEK_MAX) {
        if seek.named < NAMED_MAX {
            seek.named += 1;
            seek.silent_since = now;
        }
        let first = contacts.iter().rev().map(|contact| (contact.clone(), at));
        seek.next.extend(first);
    }
}

/// Pauses the search for `least` plus a random time.
fn pause_search(ctx: &mut Ctx, now: Time, target: u8, least: Duration) {
    let more = ctx.rng.random_range(0..PAUSE_US_MAX);
    let at = now + least + Duration::from_micros(more);
    ctx.timers.set(Timer::Seek(target), at);
}

fn send_join(ctx: &mut Ctx, now: Time, target: u8, contact: &Contact, at: u8) {
    let seat = if target == 1 {
        Some(ctx.own_entry(now, None, 1))
    } else {
        ctx.entry_of_role(now, target - 1)
    };
    let Some(seat) = seat else {
        ctx.tree.seeks.remove(&target);
        return;
    };
    let blind = target == 1 && !ctx.me.place.is_known();
    if let Some(seek) = ctx.tree.seeks.get_mut(&target) {
        seek.asked = Some(contact.id);
        seek.blindly = blind.then(|| (contact.clone(), at));
    }
    ctx.timers.set(
        Timer::Seek(target),
        now + ctx.config.membership.join_timeout,
    );
    let alone = ctx
        .tree
        .posts
        .get(&(target - 1))
        .map(|post| post.alone_since);
    let join = Join {
        target,
        at,
        moves: false,
        // An earlier incarnation may still be counted, except by the agent that evicted this
        // node.
        counted: ctx.tree.freed_by != Some(contact.id)
            && alone.is_none_or(|since| now.since(since) < DOUBLE_JOINED),
        seat,
    };
    ctx.send_to(now, contact, Message::Join(join));
}

/// Continues the search for level `target` with the agents that a redirect lists.
pub(crate) fn follow_redirect(
    ctx: &mut Ctx,
    requests: &mut Requests,
    relocation: &mut Scout,
    now: Time,
    target: u8,
    places: Places,
) {
    let id = ctx.id();
    let mut agents = places.agents.0;
    agents.retain(|(contact, _)| contact.id != id);
    let Some(seek) = ctx.tree.seeks.get_mut(&target) else {
        return;
    };
    if agents
        .iter()
        .any(|(contact, _)| !seek.was_silent(contact.id))
    {
        // Otherwise the tree has no usable cluster: all may be dedicated, or their agents
        // unreachable.
        seek.silent_since = now;
    }
    seek.led_at = Some(now);
    seek.asked = None;
    seek.hops += 1;
    let named = agents.len();
    agents.retain(|(contact, _)| !seek.passes_over(now, contact.id));
    if seek.next.is_empty() {
        seek.next = std::mem::take(&mut seek.rest);
    }
    if agents.is_empty() && named > 0 && !seek.next.is_empty() {
        // The next contact may know another way.
        ask_next(ctx, relocation, now, target);
        return;
    }
    if seek.hops > HOPS_MAX || agents.is_empty() {
        seek.next.clear();
        refill(ctx, target);
        pause_search(ctx, now, target, ctx.config.heartbeat);
        return;
    }
    if places.same || agents.len() == 1 {
        let chosen = ctx.rng.random_range(0..agents.len());
        agents.swap(0, chosen);
        let whom = agents
            .into_iter()
            .map(|(contact, _)| (contact, places.level));
        continue_with(ctx, relocation, now, target, whom.collect());
    } else {
        measure_children(ctx, requests, now, target, places.level, agents);
    }
}

fn measure_children(
    ctx: &mut Ctx,
    requests: &mut Requests,
    now: Time,
    target: u8,
    level: u8,
    mut agents: Vec<(Contact, Place)>,
) {
    agents.truncate(ctx.config.membership.measured_max);
    for (contact, _) in agents.iter().take(1) {
        ctx.add_seed(contact.clone());
    }
    let targets = agents.iter().map(|(contact, _)| contact.clone()).collect();
    ctx.timers.clear(Timer::Seek(target));
    let purpose = Purpose::Seek {
        target,
        level,
        agents,
    };
    requests.measure(ctx, now, targets, purpose);
}

/// Asks the first contact, and keeps the others in order in case it is busy or silent.
fn continue_with(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    target: u8,
    mut whom: Vec<(Contact, u8)>,
) {
    whom.reverse();
    if let Some(seek) = ctx.tree.seeks.get_mut(&target) {
        seek.follow(whom);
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
    let asked = ctx.tree.seeks.get_mut(&level);
    let Some(seek) = asked.filter(|seek| seek.asked == Some(from)) else {
        return false;
    };
    seek.asked = None;
    if retry == NEVER {
        ctx.timers.set(Timer::Seek(level), now);
        return true;
    }
    seek.silent_since = now;
    if seek.next.is_empty() {
        refill(ctx, level);
        pause_search(
            ctx,
            now,
            level,
            retry.min(ctx.config.membership.search_timeout),
        );
    } else {
        ctx.timers.set(Timer::Seek(level), now);
    }
    true
}

/// Founds a tree of one cluster with this node as its only member.
pub(crate) fn found_tree(ctx: &mut Ctx, relocation: &mut Scout, now: Time) {
    let whole = query::tree_size(ctx, now);
    ctx.tree.freed_by = None;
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
    if let Some(post) = ctx.tree.posts.get_mut(&1) {
        post.lost = whole;
    }
}

/// Continues the search for level `target` with the nearest measured cluster of `level`.
pub(crate) fn on_children_measured(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    (target, level): (u8, u8),
    agents: Vec<(Contact, Place)>,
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
    let whom = ranked.into_iter().map(|(_, _, contact)| (contact, level));
    let seek = ctx.tree.seeks.get_mut(&target);
    let again = seek.and_then(|seek| seek.blindly.take());
    let again = again.filter(|_| here.is_known());
    continue_with(
        ctx,
        relocation,
        now,
        target,
        again.into_iter().chain(whom).collect(),
    );
}
