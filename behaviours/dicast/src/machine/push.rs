//! Pushing the records of an agent's cluster and its ancestors to all members.

use std::time::Duration;

use opus_core::{
    NodeId, Time,
    pack::{Few, to_bytes},
};

use super::{
    Dicast, Timer,
    report::{PATIENCE, RTT_UNKNOWN},
    view::down_width,
};
use crate::{
    Message,
    aggregate::{Down, KeyId, KeySpec, Origin, Record, Up8, Urgency},
    keys::Keys,
    track::{Ages, Uplink},
    wire::{Got, PUSH_MAX, Push},
};

/// Time for which records from the parent are batched before they are forwarded.
const GATHER: Duration = Duration::from_millis(20);

/// Minimum interval between updates of a non-root cluster's record when nothing else is pushed.
pub(super) const SELDOM: Duration = Duration::from_secs(10);
pub(super) const ALONG: Duration = Duration::from_secs(6);
const MEMBERS: Duration = Duration::from_secs(2);
const MEMBERS_ALONE: Duration = Duration::from_secs(10);
const LAZY: Duration = Duration::from_secs(1);

/// A change of at most one node in this many is minor; a large tree always has some churn.
const FEW: u64 = 256;

/// Maximum bytes of records in a push, so that it fits one datagram. A larger sketch travels alone.
const BYTES_MAX: usize = 1_060;

/// Transmissions of a push before further ones depend on the member's heartbeats.
const TRIES: u8 = 3;

/// Delay before records are pushed again to a member whose heartbeat shows a gap.
const AGAIN: Duration = Duration::from_secs(1);

fn is_eager(keys: &Keys, key: KeyId) -> bool {
    keys.spec(key)
        .is_some_and(|spec| spec.urgency == Urgency::Eager)
}

impl Uplink {
    /// Returns the retransmission timeout.
    pub(super) fn patience(&self) -> Duration {
        patience(self.rtt)
    }
}

/// Whether the published record still represents `record` within its downward filter.
pub(super) fn stands(told: &Down, record: &Record, spec: &KeySpec) -> bool {
    told.strays(record, spec) <= down_width(told, spec)
}

/// Like [`stands`], but ignores the node counts.
pub(super) fn stands_in_value(told: &Down, record: &Record, spec: &KeySpec) -> bool {
    told.strays_in_value(record, spec) <= down_width(told, spec)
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

impl Dicast {
    /// Updates the published records and the filter widths. Called once per heartbeat.
    pub(super) fn look_at_values(&mut self, now: Time, level: u8) {
        if let Some(post) = self.posts.get_mut(&level) {
            post.track.sweep(now);
        }
        self.plan_widths(now, level);
        if self.refresh_told(now, level) {
            self.timers.set_earliest(Timer::Push(level), now);
        }
    }

    /// Updates the published records. Returns whether any changed.
    fn refresh_told(&mut self, now: Time, level: u8) -> bool {
        let Some(before) = self.posts.get(&level).map(|post| post.track.pushed) else {
            return false;
        };
        let mut lawful = self.pass_on(now, level);
        lawful.extend(self.tell_ours(now, level, before));
        let Self { posts, keys, .. } = self;
        let Some(post) = posts.get_mut(&level) else {
            return false;
        };
        let known = |key| keys.spec(key).is_some();
        let keep = |at: &(KeyId, Origin)| lawful.contains(at) || at.1.beside && known(at.0);
        post.track.retain(keep);
        let along = post.track.pushed != before;
        self.refresh_beside(now, level, along);
        let pushed = self.posts.get(&level).map(|post| post.track.pushed);
        pushed.is_some_and(|pushed| pushed != before)
    }

    /// Publishes the records received from the parent, and returns their keys and origins.
    fn pass_on(&mut self, now: Time, level: u8) -> Vec<(KeyId, Origin)> {
        let Self { posts, keys, .. } = self;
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
            let told = post.track.told(at);
            if told.is_none_or(|(told, _)| !told.agrees(&held.down)) {
                let mut down = held.down.clone();
                down.freshen(held.age(now));
                post.track.tell(now, down);
            }
        }
        lawful
    }

    /// Publishes this cluster's own records where due, and returns their keys and origins. `before`
    /// is the highest record number before this round.
    fn tell_ours(&mut self, now: Time, level: u8, before: u32) -> Vec<(KeyId, Origin)> {
        let root = self.is_root(level);
        let Self { posts, keys, .. } = self;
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
        let along = post.track.pushed != before;
        let approximate = |spec: &KeySpec| spec.urgency == Urgency::Lazy && spec.is_approximate();
        // Approximate keys share one schedule, or each would cause its own push.
        let together = keys.iter().filter(|(_, spec)| approximate(spec));
        let together = together.filter_map(|(key, _)| Some(post.track.told((key, ours))?.1));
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
            let told = post.track.told((key, ours));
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
            let by_itself = root && key == KeyId::MEMBERS && post.track.pushed == before;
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
                post.track.tell(now, down);
            }
        }
        lawful
    }

    /// Returns the maximum value ages of the published records. A record that still represents the
    /// newest one has that one's age; an outdated record keeps ageing.
    pub(super) fn oldest_told(&self, now: Time, level: u8) -> Ages {
        let mut ages = Ages::default();
        let Some(post) = self.posts.get(&level) else {
            return ages;
        };
        let root = self.is_root(level);
        for (told, age) in post.track.all_told(now) {
            let (key, origin) = (told.key(), told.origin());
            if origin.beside {
                if !told.is_gone() {
                    let age = self.age_beside(now, post, told, age);
                    ages.beside = ages.beside.max(age);
                }
            } else if origin.level > level {
                let up = post.up.as_ref();
                let held = up.and_then(|up| up.link.inbox.held((key, origin)));
                let newest = held.filter(|held| held.down.agrees(told));
                ages.above = ages.above.max(newest.map_or(age, |held| held.age(now)));
            } else {
                let spec = self.keys.spec(key);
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
    pub(super) fn on_push_due(&mut self, now: Time, level: u8) {
        self.refresh_told(now, level);
        let Self { posts, keys, .. } = self;
        let Some(post) = posts.get_mut(&level) else {
            return;
        };
        let urgent = post.track.newest(|key| is_eager(keys, key));
        let mut pushes = Vec::new();
        let mut next: Option<Time> = None;
        let newest = post.track.pushed;
        for (&slot, child) in &mut post.children {
            if child.acked >= newest {
                continue;
            }
            let (said, tries) = match child.push {
                Some((last, at, tries)) if last == newest => (Some(at), tries),
                Some(_) | None => (None, 0),
            };
            let due = said.map_or(now, |at| at + patience(child.rtt));
            // Heartbeats acknowledge pushes that are not urgent.
            if tries >= TRIES || (tries > 0 && child.acked >= urgent) {
                continue;
            }
            if due > now {
                next = Some(next.map_or(due, |next| next.min(due)));
                continue;
            }
            child.push = Some((newest, now, tries + 1));
            if child.acked < urgent {
                let again = now + patience(child.rtt);
                next = Some(next.map_or(again, |next| next.min(again)));
            }
            pushes.push(slot);
        }
        if let Some(next) = next {
            self.timers.set_earliest(Timer::Push(level), next);
        }
        for slot in pushes {
            self.push(now, level, slot);
        }
    }

    /// Sends a member as many of its unacknowledged records as fit.
    fn push(&mut self, now: Time, level: u8, slot: u8) {
        let Self { posts, keys, .. } = self;
        let Some(post) = posts.get_mut(&level) else {
            return;
        };
        let seat = post.view.roster.get(slot);
        let (Some(seat), Some(child)) = (seat, post.children.get_mut(&slot)) else {
            return;
        };
        let (to, base) = (seat.contact.clone(), post.track.base(child.acked));
        let urgent = post.track.newest(|key| is_eager(keys, key)) > base;
        let mut fitting = post.track.since(now, base);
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
            .map_or(post.track.pushed, |(number, _)| *number);
        let push = Push {
            tag: post.view.cluster.tag(),
            number: child.words.say(now),
            echo: child.echo(now),
            urgent,
            base,
            last,
            records: Few(fitting.into_iter().map(|(_, down)| down).collect()),
        };
        self.send_to(now, &to, Message::Push(push));
    }

    /// Schedules a push if a member's heartbeat shows that it lacks records.
    pub(super) fn look_at_push(&mut self, now: Time, level: u8, slot: u8) {
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let pushed = post.track.pushed;
        let Some(child) = post.children.get_mut(&slot) else {
            return;
        };
        if child.acked > pushed {
            // The acknowledgement belongs to an earlier term.
            child.acked = 0;
        }
        let lacks = child.acked < pushed;
        if lacks && child.push.is_none_or(|(_, at, _)| now.since(at) >= AGAIN) {
            child.push = None;
            self.timers.set_earliest(Timer::Push(level), now);
        }
    }

    pub(super) fn on_push(&mut self, now: Time, from: NodeId, push: Push) {
        let Some(level) = self.level_of_tag(push.tag, from) else {
            return;
        };
        let Some(membership) = self.membership_mut(level) else {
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
            self.forward(now, level);
            return;
        }
        let got = Got {
            tag: push.tag,
            slot: membership.slot,
            pushed: link.inbox.pushed,
        };
        self.send(now, from, Message::Got(got));
        self.forward(now, level);
    }

    /// Schedules forwarding the records received at `level` to the members one level down.
    fn forward(&mut self, now: Time, level: u8) {
        if level > 1 {
            self.timers
                .set_earliest(Timer::Push(level - 1), now + GATHER);
        }
    }

    pub(super) fn on_got(&mut self, now: Time, from: NodeId, got: &Got) {
        let Some(level) = self.post_of_tag(got.tag) else {
            return;
        };
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let seat = post.view.roster.get(got.slot);
        if seat.is_none_or(|seat| seat.id() != from) {
            return;
        }
        let pushed = post.track.pushed;
        let Some(child) = post.children.get_mut(&got.slot) else {
            return;
        };
        if got.pushed <= pushed && got.pushed > child.acked {
            child.acked = got.pushed;
            if got.pushed < pushed {
                // Not all records fitted into the push.
                child.push = None;
                self.timers.set_earliest(Timer::Push(level), now);
            }
        }
    }
}
