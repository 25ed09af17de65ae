//! Value ranges observed over several snapshots, which audits compare with other statements.

use opus_core::Time;

use super::{Code, Column, ReceivedValues};
use crate::aggregate::{KeyId, KeySpec};

impl ReceivedValues {
    /// Earliest sampling time of the values in the latest snapshot, or `None` before the first.
    pub(crate) fn from(&self) -> Option<Time> {
        let age = u64::try_from(self.age.as_micros()).unwrap_or(u64::MAX);
        let from = self.at.as_micros().saturating_sub(age);
        (self.number != 0).then(|| Time::ZERO + std::time::Duration::from_micros(from))
    }

    /// When the latest snapshot arrived.
    pub(crate) const fn at(&self) -> Time {
        self.at
    }

    /// The keys in the snapshot.
    pub(crate) fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.values.columns.keys().copied()
    }

    /// Returns the value of the member at `slot` and its error bound.
    pub(crate) fn entry(&self, key: KeyId, slot: u8, spec: &KeySpec) -> Option<(f64, f64)> {
        let code = self.values.columns.get(&key)?.get(slot)?;
        Some(code.value(spec))
    }
}

/// The range of each slot's value of one key over several snapshots.
#[derive(Clone, Debug)]
pub(crate) struct ObservedRanges {
    pub(crate) key: KeyId,
    snapshots: u8,
    /// Slot, minimum, maximum and number of snapshots. Bounded by the size of a column.
    occupied: Vec<(u8, Code, Code, u8)>,
}

/// Bounds of the cluster's sum during the observed snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct SumBounds {
    pub(crate) lower: f64,
    pub(crate) upper: f64,
    /// Total variation of the members between snapshots.
    pub(crate) moved: f64,
    /// Members with a value in every snapshot.
    pub(crate) always: u64,
    /// Members with a value in only some snapshots.
    pub(crate) sometimes: u64,
}

impl ObservedRanges {
    pub(crate) const fn new(key: KeyId) -> Self {
        Self {
            key,
            snapshots: 0,
            occupied: Vec::new(),
        }
    }

    /// Adds a snapshot.
    pub(crate) fn take(&mut self, received: &ReceivedValues) {
        self.snapshots = self.snapshots.saturating_add(1);
        let column = received.values.columns.get(&self.key);
        for (slot, code) in column.into_iter().flat_map(entries) {
            match self.occupied.iter_mut().find(|it| it.0 == slot) {
                Some((_, lower, upper, times)) => {
                    (*lower, *upper) = ((*lower).min(code), (*upper).max(code));
                    *times = times.saturating_add(1);
                }
                None => self.occupied.push((slot, code, code, 1)),
            }
        }
    }

    /// Returns the minimum and maximum listed for the member at `slot`.
    pub(crate) fn of(&self, slot: u8, spec: &KeySpec) -> Option<[(f64, f64); 2]> {
        let (_, lower, upper, _) = self.occupied.iter().find(|it| it.0 == slot)?;
        Some([lower.value(spec), upper.value(spec)])
    }

    pub(crate) fn between(&self, spec: &KeySpec) -> SumBounds {
        let mut sum = SumBounds::default();
        for (_, lower, upper, times) in &self.occupied {
            let ((lower, below), (upper, above)) = (lower.value(spec), upper.value(spec));
            let (mut lo, mut hi) = (lower - below, upper + above);
            if *times == self.snapshots {
                sum.always += 1;
            } else {
                sum.sometimes += 1;
                (lo, hi) = (lo.min(0.0), hi.max(0.0));
            }
            sum.lower += lo;
            sum.upper += hi;
            sum.moved += upper - lower;
        }
        sum
    }
}

fn entries(column: &Column) -> impl Iterator<Item = (u8, Code)> {
    column.slots().zip(column.codes.iter().copied())
}

#[cfg(test)]
impl super::SnapshotLog {
    /// Returns the latest snapshot with all values inflated except that of slot `honest`.
    pub(crate) fn inflated_except(&self, now: Time, honest: u8) -> super::Snapshot {
        let mut values = self.last.clone();
        for column in values.columns.values_mut() {
            let slots: Vec<u8> = column.slots().collect();
            for (slot, code) in slots.into_iter().zip(&mut column.codes) {
                if slot != honest {
                    code.0 += 2_000;
                }
            }
        }
        super::Snapshot {
            columns: values.since(None),
            ..self.since(now, 0)
        }
    }
}
