//! Pushing the records of an agent's cluster and its ancestors to all members.

use std::time::Duration;

use opus_core::{
    NodeId, Time,
    pack::{Few, to_bytes},
};

use super::{
    pacing::{ALONG, SELDOM, stands, stands_in_value},
    siblings, widths,
};
use crate::{
    Message,
    aggregate::{Down, KeyId, KeySpec, Origin, Record, Up8, Urgency},
    ctx::Ctx,
    keys::Keys,
    timer::Timer,
    track::{Ages, Uplink},
    wire::{Got, PUSH_MAX, Push},
};

/// Time for which records from the parent are batched before they are forwarded.
const GATHER: Duration = Duration::from_millis(20);

/// Minimum interval between updates of the tree's member count.
const MEMBERS: Duration = Duration::from_secs(2);

/// Interval for a minor change of the member count when nothing else is pushed.
const MEMBERS_ALONE: Duration = Duration::from_secs(10);

/// Minimum interval between updates of the root's other lazy keys.
const LAZY: Duration = Duration::from_secs(1);

/// A change of at most one node in this many is minor; a large tree always has some churn.
const FEW: u64 = 256;

/// Maximum bytes of records in a push, so that it fits one datagram. A larger sketch travels alone.
const BYTES_MAX: usize = 1_060;

/// Transmissions of a push before further ones depend on the member's heartbeats.
const TRIES: u8 = 3;

/// Delay before records are pushed again to a member whose heartbeat shows a gap.
const AGAIN: Duration = Duration::from_secs(1);

/// Margin added to two round trips for the retransmission timeout.
const PATIENCE: Duration = Duration::from_millis(50);

/// Round-trip time assumed before the first measurement.
const RTT_UNKNOWN: Duration = Duration::from_millis(300);

impl Uplink {
    /// Returns the retransmission timeout.
    pub(super) fn patience(&self) -> Duration {
        patience(self.rtt)
    }
}

/// Updates the published records and the filter widths. Called once per heartbeat.
pub(crate) fn refresh_values(ctx: &mut Ctx, now: Time, level: u8) {
    if let Some(post) = ctx.tree.posts.get_mut(&level) {
        post.track.sweep(now);
    }
    widths::plan_widths(ctx, now, level);
    if refresh_published(ctx, now, level) {
        ctx.timers.set_earliest(Timer::Push(level), now);
    }
}

/// Updates the published records. Returns whether any changed.
fn refresh_published(ctx: &mut Ctx, now: Time, level: u8) -> bool {
    let Some(before) = ctx
        .tree
        .posts
        .get(&level)
        .map(|post| post.track.published.latest())
    else {
        return false;
    };
    let mut lawful = publish_received(ctx, now, level);
    lawful.extend(publish_own(ctx, now, level, before));
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let Some(post) = posts.get_mut(&level) else {
        return false;
    };
    let known = |key| keys.spec(key).is_some();
    let keep = |at: &(KeyId, Origin)| lawful.contains(at) || at.1.beside && known(at.0);
    post.track.published.retain(keep);
    let along = post.track.published.latest() != before;
    siblings::refresh_siblings(ctx, now, level, along);
    let pushed = ctx
        .tree
        .posts
        .get(&level)
        .map(|post| post.track.published.latest());
    pushed.is_some_and(|pushed| pushed != before)
}

/// Publishes the records received from the parent, and returns their keys and origins.
fn publish_received(ctx: &mut Ctx, now: Time, level: u8) -> Vec<(KeyId, Origin)> {
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let mut lawful = Vec::new();
    let Some(post) = posts.get_mut(&level) else {
        return lawful;
    };
    for held in post.up.iter().flat_map(|up| up.link.inbox.iter()) {
        let at = held.whose();
        if at.1.level <= level || keys.spec(at.0).is_none() {
            continue;
        }
        lawful.push(at);
        let told = post.track.published.told(at);
        if told.is_none_or(|(told, _)| !told.agrees(&held.down)) {
            let mut down = held.down.clone();
            down.freshen(held.age(now));
            post.track.published.tell(now, down);
        }
    }
    lawful
}

/// Publishes this cluster's own records where due, and returns their keys and origins. `before`
/// is the highest record number before this round.
fn publish_own(ctx: &mut Ctx, now: Time, level: u8, before: u32) -> Vec<(KeyId, Origin)> {
    let root = ctx.tree.is_root(level);
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let mut lawful = Vec::new();
    let Some(post) = posts.get_mut(&level) else {
        return lawful;
    };
    let slot = match &post.up {
        Some(up) => up.slot.saturating_add(1),
        // A cluster that seeks a parent is not the root.
        None => u8::from(!root),
    };
    let ours = Origin {
        level,
        slot,
        beside: false,
    };
    // Non-root records are piggybacked on other pushes, or else sent rarely.
    let along = post.track.published.latest() != before;
    let approximate = |spec: &KeySpec| spec.urgency == Urgency::Lazy && spec.is_approximate();
    // Approximate keys share one schedule, or each would cause its own push.
    let together = keys.iter().filter(|(_, spec)| approximate(spec));
    let together = together.filter_map(|(key, _)| Some(post.track.published.told((key, ours))?.1));
    let together = together.max();
    // The member count comes last, so that it can piggyback on the other keys.
    let (members, others): (Vec<_>, Vec<_>) =
        keys.iter().partition(|(key, _)| *key == KeyId::MEMBERS);
    for (key, spec) in others.into_iter().chain(members) {
        let every = match (root, spec.urgency) {
            (false, _) if along => ALONG,
            (false, _) => SELDOM,
            (true, _) if key == KeyId::MEMBERS => MEMBERS,
            (true, Urgency::Lazy) => LAZY,
            (true, Urgency::Eager) => Duration::ZERO,
        };
        let told = post.track.published.told((key, ours));
        let last = told.map(|(_, at)| at);
        let last = last.map(|at| together.filter(|_| approximate(spec)).unwrap_or(at));
        if last.is_some_and(|at| now.since(at) < every) {
            lawful.push((key, ours));
            continue;
        }
        let record = post.record(now, root, key, spec);
        let Some(record) = record.filter(|record| record.count > 0) else {
            continue;
        };
        lawful.push((key, ours));
        let by_itself = root && key == KeyId::MEMBERS && post.track.published.latest() == before;
        let can_wait = by_itself && told.is_some_and(|told| few_came(now, told, &record));
        let stands = told.is_some_and(|(told, at)| {
            // Node counts change with every join, so that alone can wait.
            let recent = now.since(at) < MEMBERS;
            stands(told, &record, spec) || recent && stands_in_value(told, &record, spec)
        });
        if !can_wait
            && !stands
            && let Some(down) = Down::of(key, ours, &record, spec)
        {
            post.track.published.tell(now, down);
        }
    }
    lawful
}

/// Returns the maximum value ages of the published records. A record that still represents the
/// newest one has that one's age; an outdated record keeps ageing.
pub(crate) fn published_ages(ctx: &Ctx, now: Time, level: u8) -> Ages {
    let mut ages = Ages::default();
    let Some(post) = ctx.tree.posts.get(&level) else {
        return ages;
    };
    let root = ctx.tree.is_root(level);
    for (told, age) in post.track.published.all_told(now) {
        let (key, origin) = (told.key(), told.origin());
        if origin.beside {
            if !told.is_gone() {
                let age = siblings::sibling_age(ctx, now, post, told, age);
                ages.beside = ages.beside.max(age);
            }
        } else if origin.level > level {
            let up = post.up.as_ref();
            let held = up.and_then(|up| up.link.inbox.held((key, origin)));
            let newest = held.filter(|held| held.down.agrees(told));
            ages.above = ages.above.max(newest.map_or(age, |held| held.age(now)));
        } else {
            let spec = ctx.keys.spec(key);
            let record = spec.and_then(|spec| {
                let record = post.record(now, root, key, spec)?;
                stands(told, &record, spec).then_some(record.age)
            });
            ages.own = ages.own.max(record.unwrap_or(age));
        }
    }
    ages
}

/// Sends the due pushes to the members at `level`.
pub(crate) fn on_push_due(ctx: &mut Ctx, now: Time, level: u8) {
    refresh_published(ctx, now, level);
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let Some(post) = posts.get_mut(&level) else {
        return;
    };
    let urgent = post.track.published.newest(|key| is_eager(keys, key));
    let mut pushes = Vec::new();
    let mut next: Option<Time> = None;
    let newest = post.track.published.latest();
    for (&slot, child) in &mut post.children {
        if child.delivery.acked >= newest {
            continue;
        }
        let (said, tries) = match child.delivery.push {
            Some((last, at, tries)) if last == newest => (Some(at), tries),
            Some(_) | None => (None, 0),
        };
        let due = said.map_or(now, |at| at + patience(child.delivery.rtt));
        // Heartbeats acknowledge pushes that are not urgent.
        if tries >= TRIES || (tries > 0 && child.delivery.acked >= urgent) {
            continue;
        }
        if due > now {
            next = Some(next.map_or(due, |next| next.min(due)));
            continue;
        }
        child.delivery.push = Some((newest, now, tries + 1));
        if child.delivery.acked < urgent {
            let again = now + patience(child.delivery.rtt);
            next = Some(next.map_or(again, |next| next.min(again)));
        }
        pushes.push(slot);
    }
    if let Some(next) = next {
        ctx.timers.set_earliest(Timer::Push(level), next);
    }
    for slot in pushes {
        send_push(ctx, now, level, slot);
    }
}

/// Sends a member as many of its unacknowledged records as fit.
fn send_push(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let Some(post) = posts.get_mut(&level) else {
        return;
    };
    let seat = post.view.roster.get(slot);
    let (Some(seat), Some(child)) = (seat, post.children.get_mut(&slot)) else {
        return;
    };
    let (to, base) = (
        seat.contact.clone(),
        post.track.published.base(child.delivery.acked),
    );
    let urgent = post.track.published.newest(|key| is_eager(keys, key)) > base;
    let mut fitting = post.track.published.since(now, base);
    let due = fitting.len();
    let mut bytes = 0;
    let mut fits = |(_, down): &(u32, Down)| {
        let first = bytes == 0;
        bytes += to_bytes(down).len();
        first || bytes <= BYTES_MAX
    };
    let fit = fitting
        .iter()
        .take(PUSH_MAX)
        .take_while(|it| fits(it))
        .count();
    fitting.truncate(fit);
    let all = fit == due;
    let last = fitting
        .last()
        .filter(|_| !all)
        .map_or(post.track.published.latest(), |(number, _)| *number);
    let push = Push {
        tag: post.view.cluster.tag(),
        number: child.delivery.words.say(now),
        echo: child.echo(now),
        urgent,
        base,
        last,
        records: Few(fitting.into_iter().map(|(_, down)| down).collect()),
    };
    ctx.send_to(now, &to, Message::Push(push));
}

/// Schedules a push if a member's heartbeat shows that it lacks records.
pub(crate) fn resend_if_behind(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let pushed = post.track.published.latest();
    let Some(child) = post.children.get_mut(&slot) else {
        return;
    };
    if child.delivery.acked > pushed {
        // The acknowledgement belongs to an earlier term.
        child.delivery.acked = 0;
    }
    let lacks = child.delivery.acked < pushed;
    if lacks
        && child
            .delivery
            .push
            .is_none_or(|(_, at, _)| now.since(at) >= AGAIN)
    {
        child.delivery.push = None;
        ctx.timers.set_earliest(Timer::Push(level), now);
    }
}

pub(crate) fn on_push(ctx: &mut Ctx, now: Time, from: NodeId, push: Push) {
    let Some(level) = ctx.tree.level_of_tag(push.tag, from) else {
        return;
    };
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    membership.hear(now);
    let link = &mut membership.link;
    link.sync(&membership.view);
    let transit = link.hear(now, push.number, push.echo);
    let Few(records) = push.records;
    link.inbox
        .take(now, (push.base, push.last), records, transit);
    if !push.urgent {
        forward(ctx, now, level);
        return;
    }
    let got = Got {
        tag: push.tag,
        slot: membership.slot,
        pushed: link.inbox.pushed,
    };
    ctx.send(now, from, Message::Got(got));
    forward(ctx, now, level);
}

/// Schedules forwarding the records received at `level` to the members one level down.
fn forward(ctx: &mut Ctx, now: Time, level: u8) {
    if level > 1 {
        ctx.timers
            .set_earliest(Timer::Push(level - 1), now + GATHER);
    }
}

pub(crate) fn on_push_ack(ctx: &mut Ctx, now: Time, from: NodeId, got: &Got) {
    let Some(level) = ctx.tree.role_of_tag(got.tag) else {
        return;
    };
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let seat = post.view.roster.get(got.slot);
    if seat.is_none_or(|seat| seat.id() != from) {
        return;
    }
    let pushed = post.track.published.latest();
    let Some(child) = post.children.get_mut(&got.slot) else {
        return;
    };
    if got.pushed <= pushed && got.pushed > child.delivery.acked {
        child.delivery.acked = got.pushed;
        if got.pushed < pushed {
            // Not all records fitted into the push.
            child.delivery.push = None;
            ctx.timers.set_earliest(Timer::Push(level), now);
        }
    }
}

fn is_eager(keys: &Keys, key: KeyId) -> bool {
    keys.spec(key)
        .is_some_and(|spec| spec.urgency == Urgency::Eager)
}

/// Whether the tree's node counts differ only slightly from a recently published record.
fn few_came(now: Time, (told, at): (&Down, Time), record: &Record) -> bool {
    // Compare at wire precision.
    let rounded = |nodes| Up8::of(nodes).value();
    let few = |a: u64, b: u64| a.abs_diff(b) <= record.count / FEW;
    now.since(at) < MEMBERS_ALONE
        && few(told.count(), record.count)
        && few(told.missing(), rounded(record.missing))
        && few(told.double(), rounded(record.double))
}

fn patience(rtt: Duration) -> Duration {
    let rtt = if rtt.is_zero() { RTT_UNKNOWN } else { rtt };
    2 * rtt + PATIENCE
}
