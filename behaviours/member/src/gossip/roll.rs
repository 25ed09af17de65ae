//! The *roll call*, which finds the machines that are online.
//!
//! Each node that hears of a call adds itself to the call's set of present nodes, and merges that
//! set with its neighbours until none has news. All nodes thus end with the result, and callers
//! at the same time share one call.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{NodeId, Rng, Time};
use rand::RngExt;

use super::{
    link::RosterLink,
    wire::{CallId, Roll},
};

/// Maximum connected peers. Overflow: further ones are ignored.
pub(super) const PEERS_MAX: usize = 16_384;

/// A call is complete after this time, if no node is missing that was present before.
const WAIT_USUAL: Duration = Duration::from_secs(1);
/// Otherwise it waits for lost packets too.
const WAIT_LONG: Duration = Duration::from_millis(2_500);
/// Both waits grow with the network, whose public nodes then pause longer between messages.
const WAIT_PER_MEMBER: Duration = Duration::from_millis(5);
/// The least time between two calls, for each member. It bounds a server's traffic.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(33);
/// Earlier calls whose late messages start no new one.
const EARLIER_MAX: usize = 8;

/// The latest call at this node. Its sets are bounded by the roster and the connections.
#[derive(Debug, Default)]
pub(super) struct RollCall {
    id: CallId,
    /// `None` before the first call.
    joined: Option<Time>,
    earlier: VecDeque<CallId>,
    /// The machines that may answer.
    members: BTreeSet<NodeId>,
    present: BTreeSet<NodeId>,
    /// The nodes that were present at the previous call, or connected when this one began.
    expected: BTreeSet<NodeId>,
}

impl RollCall {
    pub(super) fn next_call(&self, rng: &mut Rng) -> CallId {
        CallId(self.id.0.wrapping_add(1), rng.random())
    }

    pub(super) fn join(&mut self, now: Time, call: CallId, members: BTreeSet<NodeId>) {
        // A call that another has displaced is no measure for the next one.
        if self.is_complete(now) {
            self.expected.clear();
        }
        self.expected.append(&mut self.present);

        self.remember(self.id);
        (self.id, self.joined, self.members) = (call, Some(now), members);
    }

    /// Returns whether `node` is new.
    pub(super) fn add(&mut self, node: NodeId) -> bool {
        // Without calls, the set would grow with every peer.
        self.present.len() < PEERS_MAX && self.present.insert(node)
    }

    pub(super) fn expect(&mut self, node: NodeId) {
        self.expected.insert(node);
    }

    /// Returns whether `call` comes from a node that has missed the latest calls, and so needs a
    /// new one.
    pub(super) fn is_new_request(&mut self, now: Time, call: CallId) -> bool {
        if call == self.id || self.earlier.contains(&call) {
            return false;
        }

        self.remember(call);
        self.joined.is_none_or(|joined| joined + WAIT_USUAL <= now)
    }

    /// Adds the nodes that `from` knows to be present. Returns whether any is new.
    pub(super) fn merge(
        &mut self,
        from: NodeId,
        link: &mut RosterLink,
        roll: &Roll,
        list: &[NodeId],
    ) -> bool {
        let before = self.present.len();
        self.add(from);

        if roll.call == self.id && roll.list == hash_of(list) {
            let is_set = |index: usize| {
                let byte = roll.present.get(index / 8);
                byte.is_some_and(|byte| byte >> (index % 8) & 1 == 1)
            };
            let theirs: Vec<_> = (0..list.len()).filter(|&index| is_set(index)).collect();
            self.present.extend(theirs.iter().map(|&index| list[index]));

            if theirs.len() == self.present.len() {
                link.roll_known = theirs.len();
            }
        }
        self.present.len() > before
    }

    pub(super) fn message(&self, list: &[NodeId]) -> Roll {
        let mut present = vec![0; list.len().div_ceil(8)];
        for (index, node) in list.iter().enumerate() {
            present[index / 8] |= u8::from(self.present.contains(node)) << (index % 8);
        }

        Roll {
            call: self.id,
            list: hash_of(list),
            present: present.into(),
        }
    }

    pub(super) fn is_outdated_by(&self, call: CallId) -> bool {
        let lead = call.0.wrapping_sub(self.id.0).cast_signed();
        self.joined.is_none() || lead > 0 || (lead == 0 && call.1 > self.id.1)
    }

    pub(super) fn is_due(&self, now: Time, age_max: Duration) -> bool {
        let interval = age_max.max(self.scaled(INTERVAL_PER_MEMBER));
        self.joined
            .is_none_or(|joined| joined + interval <= now && self.is_complete(now))
    }

    /// Whether other nodes may still wait for news of this call.
    pub(super) fn is_open(&self, now: Time) -> bool {
        self.has_lasted(now, WAIT_LONG) == Some(false)
    }

    pub(super) fn is_complete(&self, now: Time) -> bool {
        let mut missing = self.members.difference(&self.present).peekable();
        let wait = if missing.peek().is_none() {
            return self.joined.is_some();
        } else if missing.any(|node| self.expected.contains(node)) {
            WAIT_LONG
        } else {
            WAIT_USUAL
        };
        self.has_lasted(now, wait) == Some(true)
    }

    pub(super) fn is_online(&self, now: Time, node: NodeId) -> bool {
        self.present.contains(&node) || (self.expected.contains(&node) && self.is_open(now))
    }

    pub(super) fn has_news_for(&self, link: &RosterLink) -> bool {
        self.joined.is_some() && link.roll_known < self.present.len()
    }

    /// When the nodes state their last contact with missing ones: in time for the caller.
    pub(super) fn absences_at(&self) -> Time {
        self.joined.unwrap_or(Time::ZERO) + WAIT_USUAL / 2 + self.scaled(WAIT_PER_MEMBER)
    }

    pub(super) const fn present(&self) -> &BTreeSet<NodeId> {
        &self.present
    }

    fn has_lasted(&self, now: Time, wait: Duration) -> Option<bool> {
        Some(self.joined? + wait + self.scaled(WAIT_PER_MEMBER) <= now)
    }

    fn scaled(&self, per_member: Duration) -> Duration {
        per_member * u32::try_from(self.members.len()).expect("the roster is limited")
    }

    fn remember(&mut self, call: CallId) {
        self.earlier.push_front(call);
        self.earlier.truncate(EARLIER_MAX);
    }
}

/// The time for which news of a call waits for more, at a node with so many `peers`.
pub(super) fn batch_time(peers: usize) -> Duration {
    Duration::from_millis(30 + peers as u64)
}

fn hash_of(list: &[NodeId]) -> u64 {
    list.iter().fold(0, |hash, node| hash ^ node.folded())
}
