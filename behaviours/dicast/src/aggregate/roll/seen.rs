//! Value ranges observed over several snapshots, which audits compare with other statements.

use opus_core::Time;

use super::{Code, Column, Told};
use crate::aggregate::{KeyId, KeySpec};

impl Told {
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
pub(crate) struct Seen {
    pub(crate) key: KeyId,
    rolls: u8,
    /// Slot, minimum, maximum and number of snapshots. Bounded by the size of a column.
    seats: Vec<(u8, Code, Code, u8)>,
}

/// Bounds of the cluster's sum during the observed snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Between {
    pub(crate) least: f64,
    pub(crate) most: f64,
    /// Total variation of the members between snapshots.
    pub(crate) moved: f64,
    /// Members with a value in every snapshot.
    pub(crate) always: u64,
    /// Members with a value in only some snapshots.
    pub(crate) sometimes: u64,
}

impl Seen {
    pub(crate) const fn new(key: KeyId) -> Self {
        Self {
            key,
            rolls: 0,
            seats: Vec::new(),
        }
    }

    /// Adds a snapshot.
    pub(crate) fn take(&mut self, told: &Told) {
        self.rolls = self.rolls.saturating_add(1);
        let column = told.values.columns.get(&self.key);
        for (slot, code) in column.into_iter().flat_map(entries) {
            match self.seats.iter_mut().find(|it| it.0 == slot) {
                Some((_, least, most, times)) => {
                    (*least, *most) = ((*least).min(code), (*most).max(code));
                    *times = times.saturating_add(1);
                }
                None => self.seats.push((slot, code, code, 1)),
            }
        }
    }

    /// Returns the minimum and maximum listed for the member at `slot`.
    pub(crate) fn of(&self, slot: u8, spec: &KeySpec) -> Option<[(f64, f64); 2]> {
        let (_, least, most, _) = self.seats.iter().find(|it| it.0 == slot)?;
        Some([least.value(spec), most.value(spec)])
    }

    pub(crate) fn between(&self, spec: &KeySpec) -> Between {
        let mut sum = Between::default();
        for (_, least, most, times) in &self.seats {
            let ((least, below), (most, above)) = (least.value(spec), most.value(spec));
            let (mut lo, mut hi) = (least - below, most + above);
            if *times == self.rolls {
                sum.always += 1;
            } else {
                sum.sometimes += 1;
                (lo, hi) = (lo.min(0.0), hi.max(0.0));
            }
            sum.least += lo;
            sum.most += hi;
            sum.moved += most - least;
        }
        sum
    }
}

fn entries(column: &Column) -> impl Iterator<Item = (u8, Code)> {
    column.slots().zip(column.codes.iter().copied())
}

#[cfg(test)]
impl super::Rolls {
    /// Returns the latest snapshot with all values inflated except that of slot `honest`.
    pub(crate) fn lying_but_of(&self, now: Time, honest: u8) -> super::Roll {
        let mut values = self.last.clone();
        for column in values.columns.values_mut() {
            let slots: Vec<u8> = column.slots().collect();
            for (slot, code) in slots.into_iter().zip(&mut column.codes) {
                if slot != honest {
                    code.0 += 2_000;
                }
            }
        }
        super::Roll {
            columns: values.since(None),
            ..self.since(now, 0)
        }
    }
}
