//! The search for a parent, by a new, orphaned or evicted member.
//!
//! The first round tries the member that the departing parent suggested, the former ancestors from
//! the nearest up, and the root. Referrals from refusals go to the front of the queue. If delays
//! form a metric, an ancestor only shortens the path, so the branch stays within its bounds. That
//! round skips members whose measurement has failed or is overdue.
//!
//! Later rounds also try members from the view and the pool. The pause between rounds doubles from
//! 1 s to 8 s, and rises to 60 s after a quarter of an hour.
//!
//! In a tree that limits its senders, the loss of a parent makes the first rounds *urgent*. They
//! start with the backups of [`crate::failover`], wait for no busy member, and follow each other
//! closely. Their offers need no claim, so a loop can form until the new paths have spread.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{Backoff, Contact, NodeId, Time};
use rand::RngExt;

use crate::{
    Event, config,
    ctx::Ctx,
    discovery::{Discovery, FRESH_TICKS},
    local::Timer,
    punches::PunchPurpose,
    wire::{HINTS_MAX, Reason},
};

/// Maximum number of queued candidates. Overflow: the last are skipped in this round.
const QUEUE_MAX: usize = 32;

/// Maximum number of referrals followed in one round.
const REFERRALS_MAX: usize = 8 * HINTS_MAX;

/// Maximum number of retries at busy candidates in one round.
const BUSY_RETRIES_MAX: u8 = 5;

/// Number of members from the view, and from the pool, that each later round tries.
const OTHERS: usize = 8;

/// Rounds with a short maximum pause, about 15 minutes. A healed partition should be noticed soon,
/// and only the top member of a detached branch searches.
const ROUNDS_FAST: u32 = 90;

/// Failed rounds before [`Event::RootLost`].
const ROUNDS_LOST: u32 = 3;

/// Failed rounds before a member tries a root that it spares. A helper has taken it by then.
const ROUNDS_SPARED: u32 = 4;

/// An evicted member repeats its rounds this much faster than an orphan. Its parent is overloaded,
/// and the slots that it needs often open within a few round trips.
const EVICTED_SPEEDUP: u32 = 8;

/// Pauses after the urgent rounds, in milliseconds. The member's siblings search at the same time,
/// and bring their free slots along within a few round trips.
const URGENT_PAUSES_MS: [u64; 6] = [60, 60, 120, 120, 250, 500];

/// Time for which an orphan avoids the branch of its failed parent. That parent may have lost only
/// this connection, and its branch may be the whole tree.
const AVOID_FOR: Duration = Duration::from_secs(1);

/// A running search. The member calls its methods only while no parent switch is pending.
#[derive(Debug, Default)]
pub(crate) struct ParentSearch {
    queue: VecDeque<Contact>,
    tried: BTreeSet<NodeId>,
    /// The former ancestors, nearest first. Every round starts with them.
    ancestors: Vec<Contact>,
    /// The candidate whose measurement is outstanding.
    measuring: Option<Contact>,
    round: u32,
    referrals: usize,
    busy_retries: u8,
    /// Whether a member with a reduced capacity refused in this round.
    hit_limit: bool,
    /// Present during the urgent rounds, which `round` does not count.
    urgency: Option<Urgency>,
    /// The parent that starves the member. All rounds avoid its branch.
    starved_by: Option<NodeId>,
}

#[derive(Debug)]
struct Urgency {
    /// The parent that has failed. Its branch receives no frames either.
    failed: Option<NodeId>,
    since: Time,
    /// Connected candidates, which precede referrals.
    first: VecDeque<Contact>,
    round: usize,
}

/// The candidate that a search has reached.
#[derive(Debug)]
pub(crate) enum SearchStep {
    /// The search waits for a measurement of this candidate.
    Measuring(Contact),
    /// The member must send an offer to this candidate.
    Offer(Contact),
}

impl ParentSearch {
    /// The search of a member without a parent, which tries `suggested` first.
    pub(crate) fn for_orphan(
        suggested: Option<Contact>,
        ancestors: Vec<Contact>,
        root: Contact,
    ) -> Self {
        let queue = suggested.into_iter().chain(ancestors.iter().cloned());
        Self {
            queue: queue.chain([root]).take(QUEUE_MAX).collect(),
            ancestors,
            ..Self::default()
        }
    }

    /// The search of an evicted member. Its parent refuses it, and names siblings with free slots.
    pub(crate) fn for_evicted(parent: Contact, root: Contact) -> Self {
        let ancestors = vec![parent, root];
        Self {
            queue: ancestors.iter().cloned().collect(),
            ancestors,
            ..Self::default()
        }
    }

    /// Makes the first rounds urgent. They try `first` before all others, and avoid `failed`.
    pub(crate) fn urgent(mut self, now: Time, failed: Option<NodeId>, first: Vec<Contact>) -> Self {
        self.urgency = Some(Urgency {
            failed,
            since: now,
            first: first.into(),
            round: 0,
        });
        self
    }

    /// Makes this the search of a member that `parent` starves.
    pub(crate) const fn starved(mut self, parent: NodeId) -> Self {
        self.starved_by = Some(parent);
        self
    }

    /// Moves on to the next candidate, or ends the round if the queue is empty.
    pub(crate) fn advance(&mut self, cx: &mut Ctx<'_>, known: &Discovery) -> Option<SearchStep> {
        self.measuring = None;
        if let Some(urgency) = &mut self.urgency
            && cx.tree.parent().is_none()
            && cx.local.now - urgency.since >= AVOID_FOR
        {
            urgency.failed = None;
        }
        while let Some(contact) = self.next_candidate() {
            if !self.tried.insert(contact.id) || self.skips(cx, known, contact.id) {
                continue;
            }
            let overlay = cx.tree.overlay();
            // A newcomer spends only its credit, because a helper will soon take it.
            let is_pressing = self.round >= ROUNDS_LOST
                || !self.ancestors.is_empty()
                || contact.id == cx.tree.root().id;
            let purpose = if is_pressing {
                PunchPurpose::Search
            } else {
                PunchPurpose::Explore
            };
            if !cx.local.may_reach(overlay, &contact, purpose) {
                continue;
            }

            let (now, id) = (cx.local.now, contact.id);
            let skips_probe = self.is_urgent() && cx.local.connections.connected(id);
            if skips_probe || cx.local.rtt(id).is_some() || cx.local.rtts.unreachable(now, id) {
                return Some(SearchStep::Offer(contact));
            }
            cx.local.measure_granted(overlay, &contact);
            self.measuring = Some(contact.clone());
            cx.set_timer(Timer::Search, now + config::MEASURE_TIMEOUT);
            return Some(SearchStep::Measuring(contact));
        }
        self.end_round(cx);
        None
    }

    /// Continues after `id` has refused. A busy candidate is retried after a short pause.
    pub(crate) fn on_refused(
        &mut self,
        cx: &mut Ctx<'_>,
        known: &Discovery,
        id: NodeId,
        reason: Reason,
    ) -> Option<SearchStep> {
        if reason != Reason::Busy || self.is_urgent() || self.busy_retries >= BUSY_RETRIES_MAX {
            return self.advance(cx, known);
        }
        self.busy_retries += 1;
        self.try_next(known.contact(id));
        let pause = Duration::from_millis(cx.local.rng.random_range(100..=400));
        cx.set_timer(Timer::Search, cx.local.now + pause);
        None
    }

    /// Continues after a pause, or without the measurement that was outstanding.
    pub(crate) fn on_timer(&mut self, cx: &mut Ctx<'_>, known: &Discovery) -> Option<SearchStep> {
        if let Some(contact) = self.measuring.take() {
            if self.round > 0 || cx.local.connections.connected(contact.id) {
                return Some(SearchStep::Offer(contact));
            }
        } else if self.queue.is_empty() {
            self.begin_round(cx, known);
        }
        self.advance(cx, known)
    }

    /// Continues if the search was waiting for the measurement of `peer`.
    pub(crate) fn on_measured(
        &mut self,
        cx: &mut Ctx<'_>,
        known: &Discovery,
        peer: NodeId,
        reached: bool,
    ) -> Option<SearchStep> {
        let contact = self.measuring.take_if(|contact| contact.id == peer)?;
        if reached {
            Some(SearchStep::Offer(contact))
        } else {
            self.advance(cx, known)
        }
    }

    /// Tries introduced members at once if the search is between two rounds.
    pub(crate) fn on_introduced(
        &mut self,
        cx: &mut Ctx<'_>,
        known: &Discovery,
        contacts: &[Contact],
    ) -> Option<SearchStep> {
        if !self.is_idle() {
            return None;
        }
        self.queue.extend(contacts.iter().take(QUEUE_MAX).cloned());
        self.advance(cx, known)
    }

    /// Starts the next round at once if the search is between two rounds.
    pub(crate) fn wake(&mut self, cx: &mut Ctx<'_>, known: &Discovery) -> Option<SearchStep> {
        if !self.is_idle() {
            return None;
        }
        self.begin_round(cx, known);
        self.advance(cx, known)
    }

    /// Queues the referrals of a refusal. `hit_limit`: the refusal was due to a reduced capacity.
    pub(crate) fn add_referrals(&mut self, referrals: &[Contact], hit_limit: bool) {
        for contact in referrals.iter().rev() {
            if self.referrals < REFERRALS_MAX && self.queue.len() < QUEUE_MAX {
                self.referrals += 1;
                self.queue.push_front(contact.clone());
            }
        }
        self.hit_limit |= hit_limit;
    }

    /// Makes `contact` the next candidate, even if it has been tried in this round.
    pub(crate) fn try_next(&mut self, contact: Contact) {
        self.measuring = None;
        self.tried.remove(&contact.id);
        self.queue.push_front(contact);
    }

    pub(crate) const fn is_urgent(&self) -> bool {
        self.urgency.is_some()
    }

    /// The failed parent, whose branch the search avoids.
    pub(crate) fn avoided(&self) -> Option<NodeId> {
        self.starved_by.or_else(|| self.urgency.as_ref()?.failed)
    }

    pub(crate) const fn starved_by(&self) -> Option<NodeId> {
        self.starved_by
    }

    fn next_candidate(&mut self) -> Option<Contact> {
        let first = self.urgency.as_mut().and_then(|it| it.first.pop_front());
        first.or_else(|| self.queue.pop_front())
    }

    fn is_idle(&self) -> bool {
        self.measuring.is_none() && self.queue.is_empty()
    }

    /// Whether an offer to `id` would be pointless.
    fn skips(&self, cx: &Ctx<'_>, known: &Discovery, id: NodeId) -> bool {
        let (local, tree) = (&*cx.local, &*cx.tree);
        let is_related = id == local.id || tree.child(id).is_some() || self.avoided() == Some(id);
        let is_overdue = id != tree.root().id
            && local
                .rtts
                .is_overdue(local.now, id, config::MEASURE_TIMEOUT);
        let is_unreachable =
            self.round == 0 && (is_overdue || local.rtts.unreachable(local.now, id));
        let reported = known.peer(id).and_then(|peer| peer.reported);
        let fresh = config::TICK * FRESH_TICKS;
        let is_leaf = reported.is_some_and(|it| it.leaf && it.at + fresh > local.now);
        let is_last_resort = tree.parent().is_none() && self.round > 0;
        let is_avoided = tree.avoids(local.now, id) && !is_last_resort;
        is_related
            || is_unreachable
            || is_avoided
            || (cx.spares(id) && self.round < ROUNDS_SPARED)
            || (is_leaf && id != tree.root().id && tree.parent().is_none())
    }

    fn begin_round(&mut self, cx: &mut Ctx<'_>, known: &Discovery) {
        self.tried.clear();
        self.referrals = 0;
        self.busy_retries = 0;
        let ranked = known.ranked(cx);
        let near = ranked.iter().filter_map(|ranked| known.peer(ranked.id));
        let near = near.take(OTHERS).map(|peer| &peer.contact);
        let random = (0..OTHERS).filter_map(|_| known.draw(&mut cx.local.rng));
        let all = self
            .ancestors
            .iter()
            .chain([cx.tree.root()])
            .chain(near)
            .chain(random);
        self.queue = all.cloned().collect();
        self.queue.truncate(QUEUE_MAX);
    }

    fn end_round(&mut self, cx: &mut Ctx<'_>) {
        if let Some(urgency) = &mut self.urgency {
            if let Some(&pause_ms) = URGENT_PAUSES_MS.get(urgency.round) {
                urgency.round += 1;
                let at = cx.local.now + cx.local.jittered(Duration::from_millis(pause_ms));
                cx.set_timer(Timer::Search, at);
                return;
            }
            self.urgency = None;
        }
        self.round = self.round.saturating_add(1);
        let hit_limit = std::mem::take(&mut self.hit_limit);
        let is_evicted = cx.tree.parent().is_some();

        let pause_min = if is_evicted {
            config::SEARCH_WAIT_MIN / EVICTED_SPEEDUP
        } else {
            config::SEARCH_WAIT_MIN
        };
        let pause_max = if self.round < ROUNDS_FAST {
            config::SEARCH_WAIT_MAX
        } else {
            config::SEARCH_WAIT_LOST
        };
        let pause = Backoff::new(pause_min, pause_max).nth(self.round - 1);
        let at = cx.local.now + cx.local.jittered(pause);
        cx.set_timer(Timer::Search, at);
        if is_evicted {
            return;
        }

        let overlay = cx.tree.overlay();
        let rounds_lost = if cx.tree.spares_root(cx.local) {
            ROUNDS_SPARED + 1
        } else {
            ROUNDS_LOST
        };
        if hit_limit {
            // A member with a path to the root has answered, so the root is not lost.
            cx.local.event(Event::NoRoom { overlay });
        } else if self.round == rounds_lost {
            cx.local.event(Event::RootLost { overlay });
        }
    }
}
