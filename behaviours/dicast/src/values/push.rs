//! Pushing the records of an agent's cluster and its ancestors to all members.

use std::time::Duration;

use opus_core::{
    FlatMap, NodeId, Time,
    pack::{Few, Pack, Writer},
};

use super::{
    pacing::{INTERVAL_ALONE, INTERVAL_PIGGYBACKED, is_current, is_value_current},
    siblings, widths,
};
use crate::{
    Message,
    aggregate::{KeyId, KeySpec, Origin, PushedRecord, Record, Up8, Urgency},
    collector::{Ages, Published, Uplink},
    ctx::Ctx,
    keys::Keys,
    timer::Timer,
    wire::{PUSH_MAX, Push, PushAck},
};

/// Time for which records from the parent are batched before they are forwarded.
const FORWARD_DELAY: Duration = Duration::from_millis(20);

/// Minimum interval between updates of the tree's member count.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);

/// Interval for a minor change of the member count when nothing else is pushed.
const COUNT_INTERVAL_ALONE: Duration = Duration::from_secs(10);

/// Minimum interval between updates of the root's other lazy keys.
const LAZY_INTERVAL: Duration = Duration::from_secs(1);

/// A change of at most one node in this many is minor; a large tree always has some churn.
const MINOR_CHANGE_DIVISOR: u64 = 256;

/// Maximum bytes of records in a push, so that it fits one datagram. A larger sketch travels alone.
const BYTES_MAX: usize = 1_060;

/// Transmissions of a push before further ones depend on the member's heartbeats.
const TRIES: u8 = 3;

/// Delay before records are pushed again to a member whose heartbeat shows a gap.
const RESEND_DELAY: Duration = Duration::from_secs(1);

/// Margin added to two round trips for the retransmission timeout.
const RETRANSMISSION_MARGIN: Duration = Duration::from_millis(50);

/// Round-trip time assumed before the first measurement.
const RTT_UNKNOWN: Duration = Duration::from_millis(300);

impl Uplink {
    /// Returns the retransmission timeout.
    pub(super) fn retransmission_timeout(&self) -> Duration {
        retransmission_timeout(self.rtt)
    }
}

/// Updates the published records and the filter widths. Called once per heartbeat.
pub(crate) fn refresh_values(ctx: &mut Ctx, now: Time, level: u8) {
    if let Some(role) = ctx.tree.roles.get_mut(&level) {
        role.collector.sweep(now);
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
        .roles
        .get(&level)
        .map(|role| role.collector.published.latest())
    else {
        return false;
    };
    let mut current = publish_received(ctx, now, level);
    current.extend(publish_own(ctx, now, level, before));
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let Some(role) = roles.get_mut(&level) else {
        return false;
    };
    let known = |key| keys.spec(key).is_some();
    let keep = |at: &(KeyId, Origin)| current.contains(at) || at.1.is_sibling && known(at.0);
    role.collector.published.retain(keep);
    let piggybacked = role.collector.published.latest() != before;
    siblings::refresh_siblings(ctx, now, level, piggybacked);
    let pushed = ctx
        .tree
        .roles
        .get(&level)
        .map(|role| role.collector.published.latest());
    pushed.is_some_and(|pushed| pushed != before)
}

/// Publishes the records received from the parent, and returns their keys and origins.
fn publish_received(ctx: &mut Ctx, now: Time, level: u8) -> Vec<(KeyId, Origin)> {
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let mut current = Vec::new();
    let Some(role) = roles.get_mut(&level) else {
        return current;
    };
    for received in role.up.iter().flat_map(|up| up.uplink.inbox.iter()) {
        let at = received.key_and_origin();
        if at.1.level <= level || keys.spec(at.0).is_none() {
            continue;
        }
        current.push(at);
        let sent = role.collector.published.sent(at);
        if sent.is_none_or(|(sent, _)| !sent.agrees(&received.down)) {
            let mut down = received.down.clone();
            down.freshen(received.age(now));
            role.collector.published.publish(now, down);
        }
    }
    current
}

/// Publishes this cluster's own records where due, and returns their keys and origins. `before`
/// is the highest record number before this round.
fn publish_own(ctx: &mut Ctx, now: Time, level: u8, before: u32) -> Vec<(KeyId, Origin)> {
    let root = ctx.tree.is_root(level);
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let mut current = Vec::new();
    let Some(role) = roles.get_mut(&level) else {
        return current;
    };
    let slot = match &role.up {
        Some(up) => up.slot.saturating_add(1),
        // A cluster that seeks a parent is not the root.
        None => u8::from(!root),
    };
    let ours = Origin {
        level,
        slot,
        is_sibling: false,
    };
    // Non-root records are piggybacked on other pushes, or else sent rarely.
    let piggybacked = role.collector.published.latest() != before;
    let approximate = |spec: &KeySpec| spec.urgency == Urgency::Lazy && spec.is_approximate();
    // Approximate keys share one schedule, or each would cause its own push.
    let together = keys.iter().filter(|(_, spec)| approximate(spec));
    let together =
        together.filter_map(|(key, _)| Some(role.collector.published.sent((key, ours))?.1));
    let together = together.max();
    // The member count comes last, so that it can piggyback on the other keys.
    let others = keys.iter().filter(|(key, _)| *key != KeyId::MEMBERS);
    for (key, spec) in others.chain([(KeyId::MEMBERS, &KeySpec::MEMBERS)]) {
        let every = match (root, spec.urgency) {
            (false, _) if piggybacked => INTERVAL_PIGGYBACKED,
            (false, _) => INTERVAL_ALONE,
            (true, _) if key == KeyId::MEMBERS => COUNT_INTERVAL,
            (true, Urgency::Lazy) => LAZY_INTERVAL,
            (true, Urgency::Eager) => Duration::ZERO,
        };
        let sent = role.collector.published.sent((key, ours));
        let last = sent.map(|(_, at)| at);
        let last = last.map(|at| together.filter(|_| approximate(spec)).unwrap_or(at));
        if last.is_some_and(|at| now.since(at) < every) {
            current.push((key, ours));
            continue;
        }
        let record = role.record(now, root, key, spec);
        let Some(record) = record.filter(|record| record.count > 0) else {
            continue;
        };
        current.push((key, ours));
        let by_itself =
            root && key == KeyId::MEMBERS && role.collector.published.latest() == before;
        let can_wait = by_itself && sent.is_some_and(|sent| is_minor_change(now, sent, &record));
        let is_current = sent.is_some_and(|(sent, at)| {
            // Node counts change with every join, so that alone can wait.
            let recent = now.since(at) < COUNT_INTERVAL;
            is_current(sent, &record, spec) || recent && is_value_current(sent, &record, spec)
        });
        if !can_wait
            && !is_current
            && let Some(down) = PushedRecord::of(key, ours, &record, spec)
        {
            role.collector.published.publish(now, down);
        }
    }
    current
}

/// Returns the maximum value ages of the published records. A record that still represents the
/// newest one has that one's age; an outdated record keeps ageing.
pub(crate) fn published_ages(ctx: &Ctx, now: Time, level: u8) -> Ages {
    let mut ages = Ages::default();
    let Some(role) = ctx.tree.roles.get(&level) else {
        return ages;
    };
    let root = ctx.tree.is_root(level);
    for (sent, age) in role.collector.published.all_sent(now) {
        let (key, origin) = (sent.key(), sent.origin());
        if origin.is_sibling {
            if !sent.is_gone() {
                let age = siblings::sibling_age(ctx, now, role, sent, age);
                ages.siblings = ages.siblings.max(age);
            }
        } else if origin.level > level {
            let up = role.up.as_ref();
            let received = up.and_then(|up| up.uplink.inbox.received((key, origin)));
            let newest = received.filter(|received| received.down.agrees(sent));
            ages.above = ages
                .above
                .max(newest.map_or(age, |received| received.age(now)));
        } else {
            let spec = ctx.keys.spec(key);
            let record = spec.and_then(|spec| {
                let record = role.record(now, root, key, spec)?;
                is_current(sent, &record, spec).then_some(record.age)
            });
            ages.own = ages.own.max(record.unwrap_or(age));
        }
    }
    ages
}

/// Sends the due pushes to the members at `level`.
pub(crate) fn on_push_due(ctx: &mut Ctx, now: Time, level: u8) {
    refresh_published(ctx, now, level);
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let Some(role) = roles.get_mut(&level) else {
        return;
    };
    let urgent = role.collector.published.newest(|key| is_eager(keys, key));
    let mut pushes = Vec::new();
    let mut next: Option<Time> = None;
    let newest = role.collector.published.latest();
    for (slot, child) in role.children.iter_mut() {
        if child.delivery.acked >= newest {
            continue;
        }
        let (pushed_at, tries) = match child.delivery.push {
            Some((last, at, tries)) if last == newest => (Some(at), tries),
            Some(_) | None => (None, 0),
        };
        let due = pushed_at.map_or(now, |at| at + retransmission_timeout(child.delivery.rtt));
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
            let again = now + retransmission_timeout(child.delivery.rtt);
            next = Some(next.map_or(again, |next| next.min(again)));
        }
        pushes.push(slot);
    }
    if let Some(next) = next {
        ctx.timers.set_earliest(Timer::Push(level), next);
    }
    // Most members have acknowledged the same records, so they share one batch.
    let mut batches = FlatMap::new();
    for slot in pushes {
        send_push(ctx, now, (level, slot), urgent, &mut batches);
    }
}

/// The records of one push, and the number up to which they are complete.
type Batch = (Vec<PushedRecord>, u32);

/// Sends a member as many of its unacknowledged records as fit. `urgent` is the highest number of
/// an eager record, and `batches` holds the batches composed at `now`, by their base.
fn send_push(
    ctx: &mut Ctx,
    now: Time,
    (level, slot): (u8, u8),
    urgent: u32,
    batches: &mut FlatMap<u32, Batch>,
) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let entry = role.view.roster.get(slot);
    let (Some(entry), Some(child)) = (entry, role.children.get_mut(slot)) else {
        return;
    };
    let published = &role.collector.published;
    let base = published.base(child.delivery.acked);
    let (records, last) = batches.get_or_insert_with(base, || batch(published, now, base));
    let push = Push {
        tag: role.view.cluster.tag(),
        number: child.delivery.send_times.record_send(now),
        echo: child.echo(now),
        urgent: urgent > base,
        base,
        last: *last,
        records: Few(records.clone()),
    };
    let to = entry.contact.clone();
    ctx.send_to(now, &to, Message::Push(push));
}

/// Selects as many of the records after `base` as fit one push.
fn batch(published: &Published, now: Time, base: u32) -> Batch {
    let mut fitting = published.since(now, base);
    let due = fitting.len();
    let mut packed = Writer::with_capacity(BYTES_MAX / 2);
    let mut fits = |(_, down): &(u32, PushedRecord)| {
        let first = packed.is_empty();
        down.pack(&mut packed);
        first || packed.len() <= BYTES_MAX
    };
    let fit = fitting
        .iter()
        .take(PUSH_MAX)
        .take_while(|it| fits(it))
        .count();
    fitting.truncate(fit);
    let last = fitting.last().filter(|_| fit < due);
    let last = last.map_or(published.latest(), |(number, _)| *number);
    (fitting.into_iter().map(|(_, down)| down).collect(), last)
}

/// Schedules a push if a member's heartbeat shows that it lacks records.
pub(crate) fn resend_if_behind(ctx: &mut Ctx, now: Time, level: u8, slot: u8) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let pushed = role.collector.published.latest();
    let Some(child) = role.children.get_mut(slot) else {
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
            .is_none_or(|(_, at, _)| now.since(at) >= RESEND_DELAY)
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
    membership.on_agent_message(now);
    let uplink = &mut membership.uplink;
    uplink.sync(&membership.view);
    let transit = uplink.on_agent_message(now, push.number, push.echo, ctx.health.backlog(now));
    let Few(records) = push.records;
    uplink
        .inbox
        .take(now, (push.base, push.last), records, transit);
    if !push.urgent {
        forward(ctx, now, level);
        return;
    }
    let ack = PushAck {
        tag: push.tag,
        slot: membership.slot,
        pushed: uplink.inbox.pushed,
    };
    ctx.send(now, from, Message::PushAck(ack));
    forward(ctx, now, level);
}

/// Schedules forwarding the records received at `level` to the members one level down.
fn forward(ctx: &mut Ctx, now: Time, level: u8) {
    if level > 1 {
        ctx.timers
            .set_earliest(Timer::Push(level - 1), now + FORWARD_DELAY);
    }
}

pub(crate) fn on_push_ack(ctx: &mut Ctx, now: Time, from: NodeId, ack: &PushAck) {
    let Some(level) = ctx.tree.role_of_tag(ack.tag, from) else {
        return;
    };
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let entry = role.view.roster.get(ack.slot);
    if entry.is_none_or(|entry| entry.id() != from) {
        return;
    }
    let pushed = role.collector.published.latest();
    let Some(child) = role.children.get_mut(ack.slot) else {
        return;
    };
    if ack.pushed <= pushed && ack.pushed > child.delivery.acked {
        child.delivery.acked = ack.pushed;
        if ack.pushed < pushed {
            // The push carried only some of the records.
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
fn is_minor_change(now: Time, (sent, at): (&PushedRecord, Time), record: &Record) -> bool {
    // Compare at wire precision.
    let rounded = |nodes| Up8::of(nodes).value();
    let few = |a: u64, b: u64| a.abs_diff(b) <= record.count / MINOR_CHANGE_DIVISOR;
    now.since(at) < COUNT_INTERVAL_ALONE
        && few(sent.count(), record.count)
        && few(sent.missing(), rounded(record.missing))
        && few(sent.double(), rounded(record.double))
}

fn retransmission_timeout(rtt: Duration) -> Duration {
    let rtt = if rtt.is_zero() { RTT_UNKNOWN } else { rtt };
    2 * rtt + RETRANSMISSION_MARGIN
}
