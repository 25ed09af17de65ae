//! The receiver's side of reports: the last record of each member for each key.
//!
//! A report replaces a slot's records and never adds to them. Reports are ordered by (incarnation,
//! epoch, number), so loss, duplication and reordering are harmless. The cluster's record is folded
//! from all slots each time, in slot order.
//!
//! Ages need no synchronised clocks: a slot's age is the age in its last report, plus the transit
//! time, plus the time since arrival. A report refreshes the slot only if all change sets up to its
//! last are known. Otherwise its values apply, the age keeps growing, and the caller requests a
//! full report. Those values may cover additional nodes and be older than the slot, so the larger
//! age counts.
//!
//! The nodes of a lost member count as missing for ten minutes.

use std::time::Duration;

use opus_core::{FlatMap, Time, cache::prefetch};

use self::column::Column;
pub use self::result::{Outcome, ReportResult};
use super::{
    key::{KeyId, KeySpec, NODES_MAX},
    record::{AGE_MAX, Fold, Record},
    report::{KEYS_MAX, ValueReport},
    summary::Summary,
};
use crate::cluster::SLOTS_MAX;

mod column;
mod result;

/// Limit of a slot's missing count, as a multiple of its node limit. Losses accumulate for ten
/// minutes.
const MISSING_SHARE: u64 = 64;

/// The scope in which a sender's reports are numbered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// Increases when the sender restarts, or when its cluster gets another agent.
    pub incarnation: u64,
    /// Increases when another agent takes over the receiving cluster.
    pub epoch: u32,
}

/// The occupant of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// A node, which counts as one member.
    Leaf,
    /// A cluster with this reported number of nodes.
    Cluster(u64),
}

/// How a slot became empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// Its nodes are counted elsewhere or have left permanently.
    Left,
    /// Its nodes may be alive.
    Lost,
}

/// All slots of one cluster.
#[derive(Clone, Debug)]
pub struct Slots {
    states: [Option<SlotState>; SLOTS_MAX],
    /// Maximum number of nodes that one slot can represent.
    nodes_max: u64,
    /// A slot with older values counts as missing.
    age_max: Duration,
    columns: FlatMap<KeyId, Column>,
}

#[derive(Clone, Copy, Debug)]
struct SlotState {
    node: u64,
    leaf: bool,
    term: Term,
    number: u32,
    /// All sets up to this one are known.
    seen: u32,
    /// Age of the oldest value at `at`, in microseconds, which compare faster than a `Duration`.
    age_us: u64,
    at: Time,
    /// Whether a report has ever refreshed the slot.
    known: bool,
    /// Whether a full report has arrived since the last key was added.
    answered: bool,
    /// Reported number of nodes.
    expected: u64,
    mode: CountMode,
}

/// How a slot contributes to the cluster's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CountMode {
    /// It counts, and this many of its nodes may also be counted in another slot.
    Twice(u64),
    /// Its nodes count as missing, because their previous cluster may still count them.
    Held,
}

impl Default for Slots {
    fn default() -> Self {
        Self::new()
    }
}

impl Slots {
    /// Creates empty slots that track only the member count.
    pub fn new() -> Self {
        let mut columns = FlatMap::new();
        columns.insert(KeyId::MEMBERS, Column::default());
        Self {
            states: [None; SLOTS_MAX],
            nodes_max: NODES_MAX,
            age_max: AGE_MAX,
            columns,
        }
    }

    /// Creates empty slots that reject reports of more than `nodes_max` nodes. A slot with values
    /// older than `age_max` counts as missing, because its nodes may be counted elsewhere by then.
    pub fn within(nodes_max: u64, age_max: Duration) -> Self {
        Self {
            nodes_max,
            age_max,
            ..Self::new()
        }
    }

    /// Assigns a slot to `node`, replacing any occupant. It counts as missing until its first full
    /// report, except in the member count of a leaf. Returns false and does nothing if `slot` is
    /// out of range.
    ///
    /// Reports of terms before `since` are ignored, because they used widths that this receiver
    /// does not know. A new agent passes its own epoch.
    pub fn occupy(
        &mut self,
        slot: u8,
        now: Time,
        node: u64,
        occupant: Occupant,
        since: Term,
    ) -> bool {
        if usize::from(slot) >= SLOTS_MAX {
            return false;
        }
        self.clear(slot);
        let leaf = occupant == Occupant::Leaf;
        let expected = match occupant {
            Occupant::Leaf => 1,
            Occupant::Cluster(nodes) => nodes,
        };
        self.states[usize::from(slot)] = Some(SlotState {
            node,
            leaf,
            term: since,
            number: 0,
            seen: 0,
            age_us: 0,
            at: now,
            known: false,
            answered: false,
            expected,
            mode: CountMode::Twice(0),
        });
        if leaf && let Some(column) = self.columns.get_mut(&KeyId::MEMBERS) {
            column.put(slot, 0, Record::of_one(Summary::Count), 0.0);
        }
        true
    }

    /// Sets a slot's age. A new agent uses this to count members that have not reported to it yet.
    pub fn presume_age(&mut self, slot: u8, now: Time, age: Duration) {
        if let Some(Some(state)) = self.states.get_mut(usize::from(slot)) {
            let age_us = age.min(AGE_MAX).as_micros();
            state.age_us = u64::try_from(age_us).unwrap_or(u64::MAX);
            state.at = now;
        }
    }

    /// Empties a slot.
    pub fn vacate(&mut self, slot: u8, now: Time, how: Departure) {
        let Some(state) = self.state(slot).copied() else {
            return;
        };
        if how == Departure::Lost {
            for column in self.columns.values_mut() {
                let nodes = match column.get(slot) {
                    Some(held) => held.record.count + held.record.missing,
                    None if column.awaits(slot) || !state.known => state.expected,
                    None => 0,
                };
                column.on_gone(now, nodes);
            }
        }
        self.clear(slot);
        self.states[usize::from(slot)] = None;
    }

    /// Adds missing nodes that belong to no slot.
    pub fn miss(&mut self, now: Time, nodes: u64) {
        for column in self.columns.values_mut() {
            column.on_gone(now, nodes.min(NODES_MAX));
        }
    }

    /// Returns the number of missing nodes that belong to no slot.
    pub fn without_slot(&self, now: Time) -> u64 {
        let members = self.columns.get(&KeyId::MEMBERS);
        members.map_or(0, |column| column.missing(now))
    }

    /// Adds a key and awaits a full report from every occupied slot. Returns false if there are
    /// [`KEYS_MAX`] keys already.
    pub fn learn(&mut self, key: KeyId) -> bool {
        if self.columns.contains_key(&key) {
            return true;
        }
        if self.columns.len() >= KEYS_MAX {
            return false;
        }
        let mut awaited = 0;
        for (slot, state) in (0_u32..).zip(&mut self.states) {
            if let Some(state) = state {
                state.answered = false;
                awaited |= 1 << slot;
            }
        }
        self.columns.insert(key, Column::awaiting(awaited));
        true
    }

    /// Removes a key, except key 0.
    pub fn forget(&mut self, key: KeyId) {
        if key != KeyId::MEMBERS {
            self.columns.remove(&key);
        }
    }

    /// Marks up to `nodes` of the slot as possibly counted elsewhere in the tree too. The caller
    /// keeps the mark until all ancestors of the other slot may know that the nodes left.
    pub fn suspect_double(&mut self, slot: u8, nodes: u64) {
        if let Some(Some(state)) = self.states.get_mut(usize::from(slot))
            && state.mode != CountMode::Held
        {
            state.mode = CountMode::Twice(nodes);
        }
    }

    /// Holds or releases a slot. The nodes of a held slot count as missing, because they may be
    /// counted elsewhere. The caller holds it as long as it would mark possible duplicates.
    pub fn hold(&mut self, slot: u8, held: bool) {
        if let Some(Some(state)) = self.states.get_mut(usize::from(slot)) {
            match (state.mode, held) {
                (_, true) => state.mode = CountMode::Held,
                (CountMode::Held, false) => state.mode = CountMode::Twice(0),
                (CountMode::Twice(_), false) => {}
            }
        }
    }

    /// Applies a report. `transit` is an upper bound of its transit time. `spec_of` returns the
    /// specs of the known keys; changes of other keys are ignored.
    pub fn apply<'s>(
        &mut self,
        slot: u8,
        now: Time,
        term: Term,
        report: &ValueReport,
        transit: Duration,
        spec_of: impl Fn(KeyId) -> Option<&'s KeySpec>,
    ) -> Outcome {
        let mut outcome = Outcome {
            result: ReportResult::Ignored,
            new_term: false,
            changed: Vec::new(),
        };
        let Some(mut state) = self.state(slot).copied() else {
            return outcome;
        };
        // A member that rejoins without a `Join` may restart its report numbers below the last one.
        // After this much silence, a lower number means that, and not reordering.
        if report.number <= state.number && now.since(state.at) > self.age_max {
            state.number = 0;
        }
        if term < state.term || term == state.term && report.number <= state.number {
            return outcome;
        }
        if (term > state.term || state.number == 0) && !report.full {
            outcome.result = ReportResult::Gap;
            return outcome;
        }
        outcome.new_term = term > state.term;
        state.term = term;
        state.number = report.number;
        if report.full {
            self.empty(slot, state.leaf, &mut outcome.changed);
            state.answered = true;
            // The single set of a full report replaces all earlier ones.
            state.seen = report.seq.saturating_sub(1);
        }
        let valid = self.take_sets(slot, &mut state, report, spec_of, &mut outcome.changed);
        outcome.changed.sort_unstable();
        outcome.changed.dedup();
        outcome.result = match (valid, state.seen < report.seq, report.partial) {
            (false, ..) => ReportResult::Refused,
            (true, true, _) => ReportResult::Gap,
            (true, false, true) => ReportResult::Partial,
            (true, false, false) => ReportResult::Fresh,
        };
        let age = report.age.saturating_add(transit).min(AGE_MAX);
        let age_us = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        let fresh = outcome.result == ReportResult::Fresh;
        let known_us = if fresh { 0 } else { state.age_us(now) };
        (state.age_us, state.at) = (age_us.max(known_us), now);
        if fresh {
            state.known = true;
            if state.answered {
                for column in self.columns.values_mut() {
                    column.awaited &= !(1 << slot);
                }
            }
        }
        self.states[usize::from(slot)] = Some(state);
        outcome
    }

    /// Folds all slots into the cluster's record of a key. `widths` lists the widest filter that
    /// each sender may be using, from slot 0 on, and defaults to 0. Returns `None` for an unknown
    /// key.
    pub fn record(
        &self,
        key: KeyId,
        now: Time,
        spec: &KeySpec,
        widths: impl IntoIterator<Item = f32>,
    ) -> Option<Record> {
        let column = self.columns.get(&key)?;
        let mut fold = Fold::new(spec);
        let mut widths = widths.into_iter();
        let mut oldest_us = 0;
        let stale_us = u64::try_from(self.age_max.as_micros()).unwrap_or(u64::MAX);
        for (slot, state) in (0_u8..).zip(&self.states) {
            let width = widths.next().unwrap_or(0.0);
            let Some(state) = state else {
                continue;
            };
            let age_us = state.age_us(now);
            match (column.get(slot), state.mode) {
                (Some(held), CountMode::Twice(nodes)) if age_us <= stale_us => {
                    fold.add_value(&held.record, f64::from(width));
                    fold.add_double(nodes.min(held.record.count));
                    if held.record.count > 0 {
                        oldest_us = age_us.max(oldest_us);
                    }
                }
                (Some(held), CountMode::Held | CountMode::Twice(_)) => {
                    fold.add_missing(held.record.count + held.record.missing);
                }
                (None, _) if !state.known || column.awaits(slot) => {
                    fold.add_missing(state.expected);
                }
                (None, _) => {}
            }
        }
        fold.add_missing(column.missing(now));
        fold.add_age(Duration::from_micros(oldest_us));
        Some(fold.finish())
    }

    /// Returns one slot's contribution to the cluster's record, given the widest filter that its
    /// sender may be using. Returns `None` for an unknown key or an empty slot.
    pub fn record_of(
        &self,
        slot: u8,
        key: KeyId,
        now: Time,
        spec: &KeySpec,
        width: f32,
    ) -> Option<Record> {
        let (column, state) = (self.columns.get(&key)?, self.state(slot)?);
        let held = column.get(slot)?;
        let mut fold = Fold::new(spec);
        match state.mode {
            CountMode::Held => fold.add_missing(held.record.count + held.record.missing),
            CountMode::Twice(nodes) => {
                let age = Duration::from_micros(state.age_us(now));
                fold.add(&held.record, f64::from(width), age);
                fold.add_double(nodes.min(held.record.count));
            }
        }
        Some(fold.finish())
    }

    /// Returns the last reported record of a key; its age is [`Slots::age`].
    pub fn held(&self, slot: u8, key: KeyId) -> Option<&Record> {
        let column = self.columns.get(&key)?;
        column.get(slot).map(|held| &held.record)
    }

    /// Whether the slot's sender still owes a full report.
    pub fn is_awaited(&self, slot: u8) -> bool {
        self.state(slot).is_some_and(|state| !state.answered)
    }

    /// The term of a slot's sender. Widths are granted per term, and a child ignores those of other
    /// terms.
    #[cfg(test)]
    pub(crate) fn term(&self, slot: u8) -> Option<Term> {
        self.state(slot).map(|state| state.term)
    }

    /// The age of a slot's oldest value.
    pub fn age(&self, slot: u8, now: Time) -> Option<Duration> {
        let state = self.state(slot)?;
        Some(Duration::from_micros(state.age_us(now)))
    }

    /// Returns each slot's root-mean-square change per heartbeat over the last `heartbeats`
    /// intervals, and resets the measurement. The budget split uses this.
    pub fn steps(&mut self, key: KeyId, heartbeats: u32) -> Vec<(u8, f32)> {
        let Some(column) = self.columns.get_mut(&key) else {
            return Vec::new();
        };
        let heartbeats = f64::from(heartbeats.max(1));
        let held = (0..).zip(&mut column.held);
        held.filter_map(|(slot, held)| {
            let moved = std::mem::take(&mut held.as_mut()?.moved);
            Some((slot, super::float::round32(libm::sqrt(moved / heartbeats))))
        })
        .collect()
    }

    fn state(&self, slot: u8) -> Option<&SlotState> {
        self.states.get(usize::from(slot))?.as_ref()
    }

    /// Applies the new change sets, oldest first. Returns false at the first change that is invalid
    /// for its key.
    fn take_sets<'s>(
        &mut self,
        slot: u8,
        state: &mut SlotState,
        report: &ValueReport,
        spec_of: impl Fn(KeyId) -> Option<&'s KeySpec>,
        changed: &mut Vec<KeyId>,
    ) -> bool {
        let nodes_max = self.nodes_max;
        for (back, set) in report.sets.0.iter().enumerate().rev() {
            let back = u32::try_from(back).unwrap_or(u32::MAX);
            let seq = report.seq.saturating_sub(back);
            if seq <= state.seen {
                continue;
            }
            for change in &set.0 {
                let key = change.key();
                let column = self.columns.get_mut(&key);
                let (Some(column), Some(spec)) = (column, spec_of(key)) else {
                    continue;
                };
                if key == KeyId::MEMBERS && state.leaf {
                    continue;
                }
                let record = change.record(state.node, spec);
                let Some(record) = record.filter(|record| state.is_plausible(record, nodes_max))
                else {
                    return false;
                };
                if column.take(slot, seq, record, spec) {
                    changed.push(key);
                }
            }
            if seq == state.seen + 1 {
                state.seen = seq;
            }
        }
        if let Some(members) = self.held(slot, KeyId::MEMBERS) {
            state.expected = members.count;
        }
        true
    }

    /// Drops all records of a slot, except the member count of a leaf.
    fn empty(&mut self, slot: u8, leaf: bool, changed: &mut Vec<KeyId>) {
        for (key, column) in self.columns.iter_mut() {
            if (*key != KeyId::MEMBERS || !leaf) && column.remove(slot) {
                changed.push(*key);
            }
        }
    }

    fn clear(&mut self, slot: u8) {
        for column in self.columns.values_mut() {
            column.remove(slot);
            column.awaited &= !(1 << slot);
        }
    }

    /// Starts loading the fields that a report for `slot` needs.
    pub(crate) fn prefetch_slot(&self, slot: u8) {
        self.states
            .get(usize::from(slot))
            .inspect(|it| prefetch(*it));
        self.columns.prefetch();
    }

    /// Starts loading the records of `slot`, one depth after [`Self::prefetch_slot`].
    pub(crate) fn prefetch_records(&self, slot: u8) {
        for column in self.columns.values() {
            column
                .held
                .get(usize::from(slot))
                .inspect(|it| prefetch(*it));
        }
    }
}

impl SlotState {
    /// Whether `record` is plausible. A leaf reports exactly one node, without error.
    const fn is_plausible(&self, record: &Record, nodes_max: u64) -> bool {
        if self.leaf {
            record.count <= 1
                && record.missing == 0
                && record.double == 0
                && record.error_bound <= 0.0
        } else {
            record.count <= nodes_max && record.missing <= nodes_max.saturating_mul(MISSING_SHARE)
        }
    }

    fn age_us(&self, now: Time) -> u64 {
        let since = now.as_micros().saturating_sub(self.at.as_micros());
        self.age_us.saturating_add(since)
    }
}

#[cfg(test)]
mod tests;
