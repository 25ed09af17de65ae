//! Aggregation state at both ends of a membership.
//!
//! [`Uplink`] is the member's side: its reports and the records that it received. [`Collector`] is
//! the agent's side: the members' values and the rules for counting members that join, leave, split
//! or merge.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{ClusterRef, LEVELS_MAX, NodeId, Time, cache::prefetch};

use crate::{
    aggregate::{Departure, Grants, KeyId, KeySpec, Occupant, Record, Slots, SnapshotLog, Term},
    cluster::{MemberEntry, SLOTS_MAX, View, nodes_max},
    keys::Keys,
    slot_map::{SetBits, SlotMap},
};

mod adjustments;
mod inbox;
mod published;
mod transit;
mod uplink;

pub use self::transit::Echo;
pub(crate) use self::{
    inbox::{Ages, Inbox},
    published::Published,
    transit::SendTimes,
    uplink::Uplink,
};

/// How long a joining node may still be counted in its previous cluster: until it is evicted there
/// and all ancestors know.
pub(crate) const DOUBLE_JOINED: Duration = Duration::from_secs(15);

/// Assumed age of the members that a new agent inherits. It covers the old agent's eviction timeout
/// and its silence before the takeover.
const INHERITED_AGE: Duration = Duration::from_secs(15);

/// Time for which a member that moved within the tree counts as missing. It allows for a few lost
/// reports from its new cluster.
const DEPARTED_FOR: Duration = Duration::from_secs(6);

/// Time for which a merged cluster stays counted while the absorbing sibling has not reported its
/// members.
const ABSORBED_FOR: Duration = Duration::from_secs(10);

/// Delay between taking a role and the first plan.
const PLAN_FIRST: Duration = Duration::from_secs(3);

/// Age from which a slot counts as missing, by level. Its nodes may have rejoined elsewhere, where
/// they count after [`DOUBLE_JOINED`]. At level 1 this is about the term of a lease; on
/// higher levels it leaves a new agent time to report.
const STALE: [Duration; LEVELS_MAX as usize] = [
    Duration::from_secs(7),
    Duration::from_millis(11_500),
    Duration::from_secs(13),
    Duration::from_millis(13_500),
    Duration::from_secs(14),
    Duration::from_millis(14_500),
];

/// An agent's aggregation state: the members' values, their filter widths, and the records pushed
/// to them.
#[derive(Clone, Debug)]
pub(crate) struct Collector {
    pub(crate) slots: Slots,
    pub(crate) grants: Grants,
    /// The cluster to which the terms refer.
    of: ClusterRef,
    epoch: u32,
    occupants: SlotMap<Occupancy>,
    doubles: BTreeMap<u8, (Time, u64)>,
    /// Slots that count as missing until the given time.
    held: BTreeMap<u8, Time>,
    /// Possible duplicates inherited from the previous agent, and their expiry time.
    inherited: (u64, Time),
    absorbed: BTreeMap<u8, Time>,
    /// Nodes that moved within the tree, and until when they count as missing. At most one entry
    /// per slot. Overflow: they are added to the last entry.
    departed: VecDeque<(u64, Time)>,
    /// Pending splits and merges of child clusters.
    reshapes: Vec<PendingReshape>,
    /// The records that the members receive.
    pub(crate) published: Published,
    /// Snapshots of the members' values.
    pub(crate) snapshots: SnapshotLog,
    /// Time of the next width plan.
    pub(crate) plan_at: Time,
}

/// A split or merge of the child at `slot`. It completes when `agent` reports under `epoch`; until
/// then the counts of `sibling` are provisional.
#[derive(Clone, Copy, Debug)]
struct PendingReshape {
    slot: u8,
    epoch: u32,
    agent: NodeId,
    sibling: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Occupancy {
    node: NodeId,
    incarnation: u64,
    child: Option<u64>,
}

impl Occupancy {
    fn of(entry: &MemberEntry) -> Self {
        Self {
            // A child cluster is identified by its name, regardless of its agent.
            node: if entry.child().is_some() {
                NodeId([0; 32])
            } else {
                entry.id()
            },
            incarnation: if entry.child().is_some() {
                0
            } else {
                entry.incarnation
            },
            child: entry.child().map(|child| child.id),
        }
    }
}

impl Collector {
    /// Creates the state for a new agent role.
    pub(crate) fn new(now: Time, view: &View, keys: &Keys) -> Self {
        let mut collector = Self {
            slots: Slots::within(u64::from(nodes_max(view.level)), stale(view.level)),
            grants: Grants::default(),
            of: view.cluster,
            epoch: 1,
            occupants: SlotMap::default(),
            doubles: BTreeMap::new(),
            held: BTreeMap::new(),
            inherited: (0, now),
            absorbed: BTreeMap::new(),
            departed: VecDeque::new(),
            reshapes: Vec::new(),
            published: Published::default(),
            snapshots: SnapshotLog::default(),
            plan_at: now + PLAN_FIRST,
        };
        for (key, _) in keys.iter() {
            collector.slots.learn(key);
        }
        collector.sync(now, view);
        collector
    }

    /// Resets a slot and discards its earlier reports.
    pub(crate) fn restart(&mut self, now: Time, slot: u8, view: &View) {
        self.occupants.remove(slot);
        self.sync(now, view);
    }

    /// Returns the term of a report from this member.
    pub(crate) fn term(&self, entry: &MemberEntry) -> Term {
        let incarnation = entry
            .child()
            .map_or(entry.incarnation, |child| u64::from(child.epoch));
        Term {
            incarnation,
            epoch: self.epoch,
        }
    }

    /// Applies joins, departures and a new cluster name from the view.
    pub(crate) fn sync(&mut self, now: Time, view: &View) {
        if self.of != view.cluster {
            self.of = view.cluster;
            self.epoch += 1;
        }
        for slot in SetBits(self.occupants.taken() & !view.roster.taken()) {
            self.occupants.remove(slot);
            if !self.absorbed.contains_key(&slot) {
                self.vacate(now, slot, Departure::Left);
            }
        }
        for (slot, entry) in view.roster.iter() {
            let occupancy = Occupancy::of(entry);
            if self.occupants.get(slot) == Some(&occupancy) {
                continue;
            }
            self.occupants.insert(slot, occupancy);
            if self.absorbed.remove(&slot).is_some() {
                self.vacate(now, slot, Departure::Lost);
            }
            let occupant = match entry.child() {
                None => Occupant::Leaf,
                Some(_) => Occupant::Cluster(u64::from(entry.size)),
            };
            let since = Term {
                incarnation: 0,
                epoch: self.epoch,
            };
            self.slots
                .occupy(slot, now, first_8(entry.id()), occupant, since);
            self.slots.presume_age(slot, now, INHERITED_AGE);
            if let Some((_, nodes)) = self.doubles.get(&slot) {
                self.slots.suspect_double(slot, *nodes);
            }
            self.slots.hold(slot, self.held.contains_key(&slot));
            self.grants.on_new_term(slot);
        }
    }

    /// Takes over the previous agent's counts of missing and possibly duplicate nodes.
    pub(crate) fn inherit(&mut self, now: Time, missing: u64, double: u64) {
        self.slots.miss(now, missing);
        self.inherited = (double, now + DOUBLE_JOINED);
    }

    /// Marks the nodes of a new member as possible duplicates for the duration `long`.
    pub(crate) fn suspect(&mut self, now: Time, slot: u8, nodes: u32, long: Duration) {
        self.slots.presume_age(slot, now, Duration::ZERO);
        let nodes = u64::from(nodes.max(1));
        self.doubles.insert(slot, (now + long, nodes));
        self.slots.suspect_double(slot, nodes);
    }

    /// Counts a member that moved here as missing until its previous ancestors may know that it
    /// left.
    pub(crate) fn hold(&mut self, now: Time, slot: u8) {
        self.held.insert(slot, now + DOUBLE_JOINED);
        self.slots.hold(slot, true);
    }

    /// Counts the slot's nodes as missing, because they may be alive. Call before removing the
    /// member.
    pub(crate) fn lose(&mut self, now: Time, slot: u8) {
        if self.occupants.remove(slot).is_some() {
            self.vacate(now, slot, Departure::Lost);
        }
    }

    /// Counts a member that moves within the tree as missing for a while, because ancestors may
    /// learn of its departure before its arrival. Call before removing the member.
    pub(crate) fn depart(&mut self, now: Time, slot: u8) {
        let (key, spec) = (KeyId::MEMBERS, &KeySpec::MEMBERS);
        let record = self.slots.record_of(slot, key, now, spec, 0.0);
        let nodes = record.map_or(0, |record| record.count);
        if nodes == 0 {
            return;
        }
        let until = now + DEPARTED_FOR;
        let full = self.departed.len() >= SLOTS_MAX;
        match self.departed.back_mut().filter(|_| full) {
            Some(last) => *last = (last.0.saturating_add(nodes), until),
            None => self.departed.push_back((nodes, until)),
        }
    }

    /// Keeps counting a merged child until the absorbing sibling reports its nodes. Call before
    /// removing the member.
    pub(crate) fn mark_absorbed(&mut self, now: Time, slot: u8) {
        if self.occupants.get(slot).is_some() {
            // Only this slot counts them.
            self.doubles.remove(&slot);
            self.slots.suspect_double(slot, 0);
            self.absorbed.insert(slot, now + ABSORBED_FOR);
        }
    }

    /// Whether the slot still counts the nodes of a merged child.
    pub(crate) fn is_absorbed(&self, slot: u8) -> bool {
        self.absorbed.contains_key(&slot)
    }

    /// Notes that the child at `slot` got a new epoch by absorbing or splitting off `sibling`. Its
    /// first report under that epoch makes the counts of both exact.
    pub(crate) fn until_reported(&mut self, slot: u8, view: &View, sibling: u8) {
        let Some(entry) = view.roster.get(slot) else {
            return;
        };
        if let Some(child) = entry.child().filter(|_| self.reshapes.len() < SLOTS_MAX) {
            self.reshapes.push(PendingReshape {
                slot,
                epoch: child.epoch,
                agent: entry.id(),
                sibling,
            });
        }
    }

    /// Handles a complete report by `agent` at `slot` under this term.
    pub(crate) fn on_reported(&mut self, now: Time, slot: u8, agent: NodeId, term: Term) {
        let completed =
            |it: &mut PendingReshape| it.slot == slot && term.incarnation >= u64::from(it.epoch);
        let completed: Vec<PendingReshape> = self.reshapes.extract_if(.., completed).collect();
        for PendingReshape {
            agent: meant,
            sibling,
            ..
        } in completed
        {
            let is_absorbed = self.absorbed.contains_key(&sibling);
            match (meant == agent, is_absorbed) {
                (true, true) => {
                    self.absorbed.remove(&sibling);
                    self.vacate(now, sibling, Departure::Left);
                }
                (true, false) => {
                    self.doubles.remove(&sibling);
                    self.slots.suspect_double(sibling, 0);
                }
                // A successor may have missed the change, so the timeout decides.
                (false, true) => {
                    let until = self.absorbed.get(&sibling).copied().unwrap_or(now);
                    self.doubles.insert(sibling, (until, u64::MAX));
                    self.slots.suspect_double(sibling, u64::MAX);
                }
                (false, false) => {}
            }
        }
    }

    fn vacate(&mut self, now: Time, slot: u8, how: Departure) {
        self.doubles.remove(&slot);
        self.held.remove(&slot);
        self.reshapes
            .retain(|it| it.slot != slot && it.sibling != slot);
        self.slots.vacate(slot, now, how);
        self.grants.on_new_term(slot);
    }

    /// Expires duplicate marks, holds and merged children.
    pub(crate) fn sweep(&mut self, now: Time) {
        self.departed.retain(|(_, until)| now < *until);
        for slot in due(&mut self.doubles, |(until, _)| *until <= now) {
            self.slots.suspect_double(slot, 0);
        }
        for slot in due(&mut self.held, |until| *until <= now) {
            self.slots.hold(slot, false);
            if let Some((_, nodes)) = self.doubles.get(&slot) {
                self.slots.suspect_double(slot, *nodes);
            }
        }
        for slot in due(&mut self.absorbed, |until| *until <= now) {
            // The absorbing sibling never reported these nodes.
            self.vacate(now, slot, Departure::Lost);
        }
    }

    /// Handles a new, redefined or removed key.
    pub(crate) fn change_key(&mut self, key: KeyId, known: bool) {
        self.slots.forget(key);
        if known {
            self.slots.learn(key);
        }
        if !known {
            self.grants.forget(key);
        }
        // Grants survive a redefinition, because members use their widths until they confirm new
        // ones.
        self.snapshots.restart();
    }

    /// The cluster's record of a key.
    pub(crate) fn record(&self, now: Time, key: KeyId, spec: &KeySpec) -> Option<Record> {
        let widths = self.grants.all_assumed(key);
        let mut record = self.slots.record(key, now, spec, widths)?;
        let (double, until) = self.inherited;
        if now < until {
            record.double = record.double.saturating_add(double).min(record.count);
        }
        let departed = self.departed.iter().filter(|(_, until)| now < *until);
        record.missing =
            departed.fold(record.missing, |sum, (nodes, _)| sum.saturating_add(*nodes));
        Some(record)
    }

    /// Starts loading the state that a report for `slot` needs.
    pub(crate) fn prefetch_slot(&self, slot: u8) {
        self.slots.prefetch_slot(slot);
        self.occupants.get(slot).inspect(|it| prefetch(*it));
    }
}

/// Returns the entry of [`STALE`] for `level`.
fn stale(level: u8) -> Duration {
    let levels = usize::from(level.clamp(1, LEVELS_MAX));
    STALE[levels - 1]
}

/// Removes the expired entries and returns their slots.
fn due<T>(times: &mut BTreeMap<u8, T>, is_over: impl Fn(&T) -> bool) -> Vec<u8> {
    let over: Vec<u8> = times
        .iter()
        .filter(|(_, it)| is_over(it))
        .map(|(slot, _)| *slot)
        .collect();
    times.retain(|_, it| !is_over(it));
    over
}

/// Returns the short node identifier used in top-k lists.
pub(crate) fn first_8(node: NodeId) -> u64 {
    let first: [u8; 8] = node.0[..8].try_into().expect("a node id has 32 bytes");
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests;
