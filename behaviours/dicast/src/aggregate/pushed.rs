//! The records of ancestors and siblings that agents push down the tree.
//!
//! Pushed records are never folded again, so a number travels in its final form: value and half
//! width.
//!
//! | bytes | |
//! |---|---|
//! | 1 | key and kind, as in a change: kind 0 a number, kind 3 a list or sketch |
//! | 2 | level and slot of the origin |
//! | 4 | kind 0: the value, `f32` |
//! | 2 | half width ([`Up16`]): error bound, duplicates and rounding of both numbers |
//! | 3 | count (varint, 3 bytes to two million) |
//! | 2 | age in milliseconds ([`Up16`]) |
//! | 2 | missing, double ([`Up8`]) |
//!
//! A number takes 16 bytes. A list or sketch replaces the value and is preceded by its kind.
//!
//! Sibling records are numerous and coarse, so they have a compact encoding of 6 to 10 bytes. They
//! are always numbers, and a count of zero marks a removed sibling. The fields are: key; level,
//! with [`IS_SIBLING`] and presence flags; slot; upper half of the value's `f32`, unless it equals
//! the count; half width, unless zero; count; age; missing and duplicate counts, unless both are
//! zero.

use std::time::Duration;

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

mod siblings;

pub(crate) use self::siblings::SiblingRecords;
use super::{
    answer::{AggregateAnswer, PointEstimate, Value, within},
    change::{pack_head, unpack_head},
    float::{Up8, Up16, round16, round32},
    key::{Function, KeyId, KeySpec, LEVELS_MAX, NODES_MAX},
    record::{AGE_MAX, Record},
    summary::Summary,
};
use crate::cluster::SLOTS_MAX;

/// The cluster that a pushed record describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Level of the cluster; leaves are 0.
    pub level: u8,
    /// Its slot in the parent cluster, counted from 1; 0 denotes the root.
    pub slot: u8,
    /// Whether it is a sibling instead of an ancestor of the receiver.
    pub is_sibling: bool,
}

/// Flags in the level byte: sibling record; has a value other than the count; has a half width; has
/// missing or duplicate counts.
const IS_SIBLING: u8 = 0x80;
const VALUE: u8 = 0x40;
const HALF: u8 = 0x20;
const NODES: u8 = 0x10;

impl Origin {
    /// Whether the record describes the whole tree.
    pub const fn is_root(self) -> bool {
        self.slot == 0
    }
}

/// Encodes an age in milliseconds.
fn encoded_age(age: Duration) -> Up16 {
    // The processor converts 64 bits to a float, but not 128.
    let age_us = u64::try_from(age.min(AGE_MAX).as_micros()).unwrap_or(u64::MAX);
    Up16::of(age_us as f64 / 1e3)
}

/// Decodes an age in milliseconds.
fn age_of(age: Up16) -> Duration {
    // From 4 ms on, every encoded age is a whole number of nanoseconds. That conversion is several
    // times as fast as rounding seconds.
    if (4.0..1e8).contains(&age.value()) {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a whole number from 4e6 to 1e14"
        )]
        return Duration::from_nanos((age.value() * 1e6) as u64);
    }
    Duration::from_secs_f64(age.value() / 1e3)
}

/// A record that an agent pushes to its members.
#[derive(Clone, Debug, PartialEq)]
pub struct PushedRecord {
    key: KeyId,
    origin: Origin,
    body: PushedValue,
    half: Up16,
    count: u64,
    age: Up16,
    missing: Up8,
    double: Up8,
}

#[derive(Clone, Debug, PartialEq)]
enum PushedValue {
    Number(f32),
    /// Boxed, because lists and sketches are rare and every member stores all records.
    Whole(Box<Summary>),
}

impl PushedRecord {
    /// Encodes the record of `origin` for `key`. Returns `None` if it covers no node, or if it is a
    /// sibling's list or sketch: sibling records carry only numbers.
    pub fn of(key: KeyId, origin: Origin, record: &Record, spec: &KeySpec) -> Option<Self> {
        let middle = PointEstimate::of(record, spec)?;
        let whole = matches!(record.summary, Summary::Quantiles(_) | Summary::Top(_));
        if whole && origin.is_sibling {
            return None;
        }
        let (body, half) = if whole {
            // The receiver accounts for duplicates.
            (
                PushedValue::Whole(Box::new(record.summary.clone())),
                record.error_bound,
            )
        } else {
            let value = if origin.is_sibling && record.summary != Summary::Count {
                round16(middle.number)
            } else {
                round32(middle.number)
            };
            let rounding = (f64::from(value) - middle.number).abs();
            (PushedValue::Number(value), middle.half + rounding)
        };
        Some(Self {
            key,
            origin,
            body,
            half: Up16::of(half),
            count: record.count,
            age: encoded_age(record.age),
            missing: Up8::of(record.missing),
            double: Up8::of(record.double.min(record.count)),
        })
    }

    /// Builds a tombstone for a sibling that was removed or has no known value.
    pub(crate) fn gone(key: KeyId, origin: Origin) -> Self {
        Self {
            key,
            origin,
            body: PushedValue::Number(0.0),
            half: Up16::default(),
            count: 0,
            age: Up16::default(),
            missing: Up8::default(),
            double: Up8::default(),
        }
    }

    /// Whether this is a tombstone.
    pub(crate) const fn is_gone(&self) -> bool {
        self.count == 0
    }

    /// The key.
    pub fn key(&self) -> KeyId {
        self.key
    }

    /// The cluster that the record describes.
    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// Age of the oldest value when the record was composed or last refreshed.
    pub fn age(&self) -> Duration {
        age_of(self.age)
    }

    /// Number of nodes covered.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Maximum number of known nodes that are missing.
    pub fn missing(&self) -> u64 {
        self.missing.value()
    }

    /// Maximum number of nodes counted twice.
    pub fn double(&self) -> u64 {
        self.double.value()
    }

    /// The numeric value, or `None` for a list or sketch.
    pub fn number(&self) -> Option<f64> {
        match self.body {
            PushedValue::Number(value) => Some(f64::from(value)),
            PushedValue::Whole(_) => None,
        }
    }

    /// Whether both records are equal apart from their age.
    pub fn agrees(&self, other: &Self) -> bool {
        let rest = |it: &Self| (it.key, it.origin, it.half, it.count, it.missing, it.double);
        rest(self) == rest(other) && self.body == other.body
    }

    /// Sets the age after the sender confirmed that the record is still within its filter.
    pub fn freshen(&mut self, age: Duration) {
        self.age = encoded_age(age);
    }

    /// Evaluates the record after `held` in transit and storage. `width` is the sender's maximum
    /// filter width, in the unit of the value (ranks for a distribution). Returns `None` if the
    /// record is invalid for the key.
    pub fn answer(&self, held: Duration, width: f64, spec: &KeySpec) -> Option<AggregateAnswer> {
        let age = self.age().saturating_add(held);
        let mut record = Record {
            summary: Summary::Nothing,
            count: self.count,
            error_bound: self.half.value(),
            age,
            missing: self.missing.value(),
            double: self.double.value(),
        };
        let half = record.error_bound + width;
        match &self.body {
            PushedValue::Whole(summary) => {
                record.summary = Summary::clone(summary);
                AggregateAnswer::of(&record.admitted(spec)?, width, spec)
            }
            PushedValue::Number(value) => {
                if matches!(spec.function, Function::TopK(_) | Function::Quantiles) {
                    return None;
                }
                let double = record.double.min(record.count);
                let (lo, hi) = within(f64::from(*value), half, record.count, double, spec);
                let number = Value::Number(f64::from(*value).clamp(lo, hi));
                let record = Record { double, ..record };
                let answer = AggregateAnswer::with_bounds(number, (lo, hi), &record, spec);
                Some(AggregateAnswer { half, ..answer })
            }
        }
    }

    /// Returns the filter width that this record needs to represent the newer `record`, or infinity
    /// if none suffices. The unit is that of `width` in [`PushedRecord::answer`].
    pub fn deviation(&self, record: &Record, spec: &KeySpec) -> f64 {
        let Some(newer) = Self::of(self.key, self.origin, record, spec) else {
            return f64::INFINITY;
        };
        if (newer.count, newer.missing, newer.double) != (self.count, self.missing, self.double) {
            return f64::INFINITY;
        }
        self.value_deviation(record, spec)
    }

    /// Like [`PushedRecord::deviation`], but ignores the node counts.
    pub fn value_deviation(&self, record: &Record, spec: &KeySpec) -> f64 {
        let Some(newer) = Self::of(self.key, self.origin, record, spec) else {
            return f64::INFINITY;
        };
        let gone = match (&newer.body, &self.body) {
            (PushedValue::Number(a), PushedValue::Number(b)) => {
                (f64::from(*a) - f64::from(*b)).abs()
            }
            (PushedValue::Whole(a), PushedValue::Whole(b)) => a.distance(b, spec),
            (PushedValue::Number(_), PushedValue::Whole(_))
            | (PushedValue::Whole(_), PushedValue::Number(_)) => f64::INFINITY,
        };
        (gone + newer.half.value() - self.half.value()).max(0.0)
    }
}

impl PushedRecord {
    /// Packs a sibling record, without its key.
    fn pack_sibling(&self, to: &mut Writer) {
        let counted = round32(self.count as f64).to_bits();
        let value = self.number().map(round32);
        let value = value.filter(|value| value.to_bits() != counted);
        let nodes = self.missing.value() > 0 || self.double.value() > 0;
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let half = self.half.value() > 0.0;
        let there = bit(value.is_some(), VALUE) | bit(half, HALF) | bit(nodes, NODES);
        (self.origin.level | IS_SIBLING | there).pack(to);
        self.origin.slot.pack(to);
        if let Some(value) = value {
            to.raw(&round16(f64::from(value)).to_le_bytes()[2..]);
        }
        if half {
            self.half.pack(to);
        }
        to.varint(self.count);
        self.age.pack(to);
        if nodes {
            (self.missing, self.double).pack(to);
        }
    }

    /// `level` is the raw byte, including flags.
    fn unpack_sibling(key: KeyId, level: u8, from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let has = |part: u8| level & part != 0;
        let origin = Origin {
            level: level & !(IS_SIBLING | VALUE | HALF | NODES),
            slot: from.byte()?,
            is_sibling: true,
        };
        let value = if has(VALUE) {
            let [low, high] = Pack::unpack(from)?;
            Some(f32::from_le_bytes([0, 0, low, high]))
        } else {
            None
        };
        let half = if has(HALF) {
            Up16::unpack(from)?
        } else {
            Up16::default()
        };
        let count = from.varint(NODES_MAX)?;
        let age = Up16::unpack(from)?;
        let (missing, double) = if has(NODES) {
            <(Up8, Up8)>::unpack(from)?
        } else {
            <(Up8, Up8)>::default()
        };
        let value = value.unwrap_or_else(|| round32(count as f64));
        let entry = (1..=LEVELS_MAX).contains(&usize::from(origin.level))
            && (1..=SLOTS_MAX).contains(&usize::from(origin.slot));
        let old = age.value() > AGE_MAX.as_millis() as f64 * 1.01;
        if !entry || old || !value.is_finite() {
            return Err(Malformed::Invalid(
                "sibling record has an invalid slot, value or age",
            ));
        }
        Ok(Self {
            key,
            origin,
            body: PushedValue::Number(value),
            half,
            count,
            age,
            missing,
            double,
        })
    }
}

impl Pack for PushedRecord {
    fn pack(&self, to: &mut Writer) {
        let kind = match self.body {
            PushedValue::Number(_) => 0,
            PushedValue::Whole(_) => 3,
        };
        pack_head(self.key, kind, to);
        if self.origin.is_sibling {
            return self.pack_sibling(to);
        }
        self.origin.level.pack(to);
        self.origin.slot.pack(to);
        match &self.body {
            PushedValue::Number(value) => value.pack(to),
            PushedValue::Whole(summary) => summary.pack(to),
        }
        self.half.pack(to);
        to.varint(self.count);
        self.age.pack(to);
        self.missing.pack(to);
        self.double.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (key, kind) = unpack_head(from)?;
        let level = from.byte()?;
        let siblings = level & IS_SIBLING != 0;
        if siblings && kind == 0 {
            return Self::unpack_sibling(key, level, from);
        }
        if siblings || usize::from(level) > LEVELS_MAX {
            return Err(Malformed::Invalid("invalid level"));
        }
        let origin = Origin {
            level,
            slot: from.byte()?,
            is_sibling: false,
        };
        let body = match kind {
            0 => PushedValue::Number(f32::unpack(from)?),
            3 => PushedValue::Whole(Pack::unpack(from)?),
            _ => return Err(Malformed::Invalid("unknown record kind")),
        };
        let down = Self {
            key,
            origin,
            body,
            half: Up16::unpack(from)?,
            count: from.varint(NODES_MAX)?,
            age: Up16::unpack(from)?,
            missing: Up8::unpack(from)?,
            double: Up8::unpack(from)?,
        };
        if down.count == 0 || down.age.value() > AGE_MAX.as_millis() as f64 * 1.01 {
            return Err(Malformed::Invalid("record is empty or older than a day"));
        }
        Ok(down)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::from_bytes;

    use super::*;

    #[test]
    fn every_age_decodes_to_the_nearest_nanosecond() {
        let ages = (0..=u16::MAX).filter_map(|bits| from_bytes::<Up16>(&bits.to_le_bytes()).ok());
        for age in ages.filter(|age| age.value() < 1e9) {
            assert_eq!(age_of(age), Duration::from_secs_f64(age.value() / 1e3));
        }
    }
}
