//! Compact storage for the records of sibling clusters.

use std::time::Duration;

use opus_core::{Time, cache::prefetch};

use super::{
    KeyId, Origin, PushedRecord, PushedValue, Up8, Up16, age_of, encoded_age, round16, round32,
};

/// Capacity: 24 siblings on each of two levels, for 42 keys. Overflow: new records are dropped.
const RECORDS_MAX: usize = 2_048;

/// Minimum growth step of the lists.
const GROWTH_MIN: usize = 8;

/// Number of recent timestamps searched for reuse, and of unused ones tolerated.
const MOMENTS: usize = 16;

/// Sibling records, sorted by level, slot and key. Each takes 14 bytes; a map of [`PushedRecord`]
/// would dominate a node's memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct SiblingRecords {
    records: Vec<Sibling>,
    /// Timestamps of the records. Records that were confirmed together share one.
    moments: Vec<Moment>,
}

/// Earliest sampling time of a record's values, in nanoseconds. Negative before the machine's time
/// origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Moment(i64);

impl Moment {
    /// Returns the time `age` before `now`.
    fn before(now: Time, age: Duration) -> Self {
        let age = i64::try_from(age.as_nanos()).unwrap_or(i64::MAX);
        Self(nanos(now).saturating_sub(age))
    }

    fn age(self, now: Time) -> Duration {
        let age = nanos(now).saturating_sub(self.0);
        Duration::from_nanos(u64::try_from(age).unwrap_or(0))
    }
}

fn nanos(time: Time) -> i64 {
    i64::try_from(time.as_micros().saturating_mul(1_000)).unwrap_or(i64::MAX)
}

/// Flag in the level byte: the value equals the count.
const COUNTED: u8 = 0x80;

#[derive(Clone, Copy, Debug)]
struct Sibling {
    /// A little-endian `u32`, stored as bytes to avoid padding. Larger counts saturate; no real
    /// sibling reaches them.
    count: [u8; 4],
    key: KeyId,
    /// Upper half of the value, unless it equals the count.
    value: u16,
    half: Up16,
    /// Index of the timestamp.
    moment: u16,
    /// With [`COUNTED`].
    level: u8,
    slot: u8,
    missing: Up8,
    double: Up8,
}

impl Sibling {
    /// Returns `None` unless the record is a number.
    fn of(down: &PushedRecord, moment: u16) -> Option<Self> {
        let PushedValue::Number(value) = down.body else {
            return None;
        };
        let count = u32::try_from(down.count).unwrap_or(u32::MAX);
        let counted = value.to_bits() == counted(count).to_bits();
        let value = round16(f64::from(value)).to_bits() >> 16;
        Some(Self {
            count: count.to_le_bytes(),
            key: down.key,
            value: u16::try_from(value).expect("16 bits are left"),
            half: down.half,
            moment,
            level: down.origin.level | if counted { COUNTED } else { 0 },
            slot: down.origin.slot,
            missing: down.missing,
            double: down.double,
        })
    }

    const fn key_and_origin(&self) -> (u8, u8, KeyId) {
        (self.level & !COUNTED, self.slot, self.key)
    }

    const fn count(&self) -> u32 {
        u32::from_le_bytes(self.count)
    }

    fn value(&self) -> f32 {
        if self.level & COUNTED != 0 {
            counted(self.count())
        } else {
            f32::from_bits(u32::from(self.value) << 16)
        }
    }

    /// Expands the record, with the given age.
    fn down(&self, age: Duration) -> PushedRecord {
        let (level, slot, key) = self.key_and_origin();
        let origin = Origin {
            level,
            slot,
            is_sibling: true,
        };
        let mut down = PushedRecord {
            key,
            origin,
            body: PushedValue::Number(self.value()),
            half: self.half,
            count: u64::from(self.count()),
            age: Up16::default(),
            missing: self.missing,
            double: self.double,
        };
        down.freshen(age);
        down
    }
}

/// Converts a count to a value.
fn counted(count: u32) -> f32 {
    round32(f64::from(count))
}

impl SiblingRecords {
    /// Stores a record, or removes the sibling if the record is a tombstone.
    pub(crate) fn take(&mut self, now: Time, down: &PushedRecord) {
        let origin = down.origin;
        let key_and_origin = (origin.level, origin.slot, down.key);
        let at = self
            .records
            .binary_search_by_key(&key_and_origin, Sibling::key_and_origin);
        match at {
            Ok(at) if down.is_gone() => {
                self.records.remove(at);
            }
            Err(_) if down.is_gone() || self.records.len() >= RECORDS_MAX => {}
            Ok(_) | Err(_) => {
                let moment = self.moment(Moment::before(now, down.age()));
                let Some(sibling) = Sibling::of(down, moment) else {
                    return;
                };
                match at {
                    Ok(at) => self.records[at] = sibling,
                    Err(at) => self.insert(at, sibling),
                }
            }
        }
    }

    fn insert(&mut self, at: usize, sibling: Sibling) {
        if self.records.len() == self.records.capacity() {
            self.records
                .reserve_exact(GROWTH_MIN.max(self.records.len() / GROWTH_MIN));
        }
        self.records.insert(at, sibling);
    }

    /// Returns the index of a timestamp, appending it unless it is among the recent ones.
    fn moment(&mut self, moment: Moment) -> u16 {
        if self.moments.len() >= 2 * self.records.len() + MOMENTS {
            self.tidy();
        }
        let place = place_among_last(&mut self.moments, moment);
        u16::try_from(place).expect("timestamps are bounded by the number of records")
    }

    /// Drops unused and duplicate timestamps.
    fn tidy(&mut self) {
        let before = std::mem::take(&mut self.moments);
        // Many records share a timestamp, so each is searched only once.
        let mut places = vec![None; before.len()];
        for sibling in &mut self.records {
            let at = usize::from(sibling.moment);
            let place =
                *places[at].get_or_insert_with(|| place_among_last(&mut self.moments, before[at]));
            sibling.moment = u16::try_from(place).expect("at most one timestamp per record");
        }
        self.moments.shrink_to_fit();
        self.records.shrink_to_fit();
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Drops the records of redefined keys.
    pub(crate) fn forget(&mut self, keys: &[KeyId]) {
        self.records.retain(|sibling| !keys.contains(&sibling.key));
    }

    /// Lowers the age of all records to `age` after the agent confirmed them.
    pub(crate) fn confirm(&mut self, now: Time, age: Duration) {
        let confirmed = encoded_age(age);
        let confirmed = Moment::before(now, age_of(confirmed));
        for moment in &mut self.moments {
            if age < moment.age(now) {
                *moment = confirmed;
            }
        }
        if self.moments.len() > MOMENTS {
            self.tidy();
        }
    }

    /// Returns a sibling's record with its current age.
    pub(crate) fn get(&self, now: Time, key: KeyId, origin: Origin) -> Option<PushedRecord> {
        let key_and_origin = (origin.level, origin.slot, key);
        let at = self
            .records
            .binary_search_by_key(&key_and_origin, Sibling::key_and_origin);
        at.ok().map(|at| self.down(now, &self.records[at]))
    }

    /// Iterates over all records with their current ages.
    pub(crate) fn iter(&self, now: Time) -> impl Iterator<Item = PushedRecord> {
        let records = self.records.iter();
        records.map(move |sibling| self.down(now, sibling))
    }

    fn down(&self, now: Time, sibling: &Sibling) -> PushedRecord {
        sibling.down(self.moments[usize::from(sibling.moment)].age(now))
    }

    pub(crate) fn prefetch(&self) {
        prefetch(self.records.as_slice());
        prefetch(self.moments.as_slice());
    }
}

/// Returns the index of `moment` among the recent timestamps, appending it if absent.
fn place_among_last(moments: &mut Vec<Moment>, moment: Moment) -> usize {
    let last = moments.len().saturating_sub(MOMENTS);
    let known = moments[last..].iter().rposition(|it| *it == moment);
    known.map_or_else(
        || {
            if moments.len() == moments.capacity() {
                moments.reserve_exact(GROWTH_MIN);
            }
            moments.push(moment);
            moments.len() - 1
        },
        |at| last + at,
    )
}
