//! Snapshots of the values of a cluster's members, which the agent sends to each member as deltas.
//!
//! A value is stored in half precision, relative to the key's maximum magnitude. It has 11
//! significant bits, down to 10^-9 of that magnitude. The integer codes ([`Code`]) preserve order,
//! and most change little between snapshots. A Rice code with one parameter per column then takes 4
//! to 7 bits per value instead of 16. A member that lacks the previous snapshot receives all
//! values.

use std::time::Duration;

use opus_core::{FlatMap, Time, pack::Few, packed};

use super::{
    answer::AggregateAnswer,
    bits::{BitReader, BitWriter},
    key::{Function, KeyId, KeySpec},
    report::KEYS_MAX,
};
use crate::{cluster::SLOTS_MAX, slot_map::SetBits};

mod observed;

pub(crate) use self::observed::{ObservedRanges, SumBounds};

/// Maximum size of a column: every value escaped, plus the presence bitmap.
const COLUMN_BYTES_MAX: usize = SLOTS_MAX * 4 + 16;

/// Number of one bits that escapes a delta too large for the Rice code; the raw delta follows.
const ESCAPE: u32 = 12;

/// Maximum Rice parameter; larger ones save nothing over raw values.
const RICE_MAX: u32 = 12;

/// A half-precision value as an order-preserving integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Code(i16);

/// Scaled value of the key's maximum magnitude. Half precision reaches twice as far.
const REACH: f64 = 32_768.0;
/// Mantissa bits of half precision, without the implicit one.
const MANTISSA: i32 = 10;
/// Exponent of the smallest step, which applies to all values below 2^-14.
const STEP_MIN: i32 = -24;
/// The code of [`REACH`].
const CODE_MAX: i32 = 30 << MANTISSA;

impl Code {
    /// Returns the code nearest to `x`, after clamping to the key's range.
    fn of(x: f64, spec: &KeySpec) -> Self {
        let x = x.clamp(spec.range.0, spec.range.1);
        let y = (x.abs() / spec.reach() * REACH).min(REACH);
        if y <= 0.0 {
            return Self(0);
        }
        let (_, above) = libm::frexp(y);
        let step = (above - 1 - MANTISSA).max(STEP_MIN);
        // The codes of each binary order of magnitude follow those of the order below.
        let steps = libm::rint(libm::scalbn(y, -step));
        let below = f64::from((step - STEP_MIN) << MANTISSA);
        #[expect(clippy::cast_possible_truncation, reason = "at most 30 << 10")]
        let code = (steps + below) as i16;
        Self(if x < 0.0 { -code } else { code })
    }

    /// Returns the value and its rounding error bound.
    fn value(self, spec: &KeySpec) -> (f64, f64) {
        let code = i32::from(self.0.unsigned_abs());
        let order = ((code >> MANTISSA) - 1).max(0);
        let steps = code - (order << MANTISSA);
        let step = libm::scalbn(spec.reach() / REACH, order + STEP_MIN);
        let value = f64::from(steps) * step;
        // The last term covers the rounding of this computation.
        let half = step / 2.0 + value * 1e-12;
        (if self.0 < 0 { -value } else { value }, half)
    }

    /// Validates a code received from a peer.
    fn from_wire(code: i32) -> Option<Self> {
        (code.abs() <= CODE_MAX).then_some(())?;
        i16::try_from(code).ok().map(Self)
    }
}

/// Whether snapshots include this key: its values are single numbers and exact within the cluster.
pub(crate) const fn is_in_snapshots(spec: &KeySpec) -> bool {
    let number = matches!(
        spec.function,
        Function::Sum | Function::Mean | Function::Min | Function::Max
    );
    number && spec.exact_in_cluster
}

/// The values of one key in slot order, with a bitmap of the slots that have one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Column {
    occupied: u64,
    codes: Vec<Code>,
}

impl Column {
    fn get(&self, slot: u8) -> Option<Code> {
        let bit = 1_u64.checked_shl(u32::from(slot))?;
        let before = (self.occupied & (bit - 1)).count_ones() as usize;
        (self.occupied & bit != 0).then(|| self.codes.get(before).copied())?
    }

    fn slots(&self) -> impl Iterator<Item = u8> {
        SetBits(self.occupied)
    }

    /// Encodes the delta from `base` with the Rice parameter that gives the fewest bytes.
    fn pack(&self, base: &Self) -> Vec<u8> {
        let mut fixed = 1 + 4;
        if self.occupied != base.occupied {
            fixed += 7 + 64 - self.occupied.leading_zeros();
        }
        let mut bits = [0; RICE_MAX as usize + 1];
        for (slot, code) in self.slots().zip(&self.codes) {
            let Some(before) = base.get(slot) else {
                fixed += 16;
                continue;
            };
            let change = zigzag(i32::from(code.0) - i32::from(before.0));
            for (bits, rice) in bits.iter_mut().zip(0..) {
                let ones = change >> rice;
                *bits += if ones >= ESCAPE {
                    ESCAPE + 17
                } else {
                    ones + 1 + rice
                };
            }
        }
        let best = (0..=RICE_MAX).min_by_key(|&rice| (fixed + bits[rice as usize]).div_ceil(8));
        self.pack_with(base, best.unwrap_or(0))
    }

    fn pack_with(&self, base: &Self, rice: u32) -> Vec<u8> {
        let mut to = BitWriter::with_capacity(2 * self.codes.len() + 10);
        to.put(u32::from(self.occupied == base.occupied), 1);
        if self.occupied != base.occupied {
            let occupied = 64 - self.occupied.leading_zeros();
            to.put(occupied, 7);
            (0..occupied).for_each(|slot| to.put(u32::from(self.occupied >> slot & 1 != 0), 1));
        }
        to.put(rice, 4);
        for (slot, code) in self.slots().zip(&self.codes) {
            match base.get(slot) {
                Some(before) => {
                    let change = i32::from(code.0) - i32::from(before.0);
                    put_change(&mut to, zigzag(change), rice);
                }
                None => to.put(zigzag(i32::from(code.0)), 16),
            }
        }
        to.finish()
    }

    /// Returns `None` for a malformed column.
    fn unpack(bytes: &[u8], base: &Self) -> Option<Self> {
        let mut from = BitReader::new(bytes);
        let mut occupied = base.occupied;
        if from.take(1)? == 0 {
            let count = from.take(7)?;
            (count <= 64).then_some(())?;
            occupied = 0;
            for slot in 0..count {
                occupied |= u64::from(from.take(1)?) << slot;
            }
        }
        let rice = from.take(4)?;
        let mut column = Self {
            occupied,
            codes: Vec::with_capacity(occupied.count_ones() as usize),
        };
        for slot in SetBits(occupied) {
            let code = match base.get(slot) {
                Some(before) => i32::from(before.0) + unzigzag(take_change(&mut from, rice)?),
                None => unzigzag(from.take(16)?),
            };
            column.codes.push(Code::from_wire(code)?);
        }
        from.is_over().then_some(column)
    }
}

fn put_change(to: &mut BitWriter, change: u32, rice: u32) {
    let ones = change >> rice;
    if ones >= ESCAPE {
        to.put((1 << ESCAPE) - 1, ESCAPE);
        to.put(change, 17);
    } else {
        to.put((1 << ones) - 1, ones);
        to.put(0, 1);
        to.put(change & ((1 << rice) - 1), rice);
    }
}

fn take_change(from: &mut BitReader<'_>, rice: u32) -> Option<u32> {
    let mut ones = 0;
    while from.take(1)? == 1 {
        ones += 1;
        if ones == ESCAPE {
            return from.take(17);
        }
    }
    Some((ones << rice) + from.take(rice)?)
}

/// Maps small signed numbers to small unsigned ones.
const fn zigzag(x: i32) -> u32 {
    ((x << 1) ^ (x >> 31)).cast_unsigned()
}

const fn unzigzag(x: u32) -> i32 {
    (x >> 1).cast_signed() ^ -((x & 1).cast_signed())
}

/// A snapshot of the members' values, sent with an agent heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Snapshot number; never 0.
    pub number: u8,
    /// Number of the snapshot that this one is a delta of, or 0 for a complete one. Omitted values
    /// are unchanged.
    pub base: u8,
    /// Digest of the key table that defines the values.
    pub keys: u16,
    /// Maximum age of the values.
    pub age: Duration,
    /// Encoded columns, by key.
    pub columns: Few<(KeyId, Few<u8, COLUMN_BYTES_MAX>), KEYS_MAX>,
}

packed!(Snapshot {
    number,
    base,
    keys,
    age,
    columns
});

/// The values of all members at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberValues {
    columns: FlatMap<KeyId, Column>,
}

impl MemberValues {
    /// Adds a member's value. Callers add members in slot order.
    pub(crate) fn put(&mut self, key: KeyId, slot: u8, x: f64, spec: &KeySpec) {
        let Some(bit) = 1_u64.checked_shl(u32::from(slot)) else {
            return;
        };
        let column = self.columns.get_or_insert_with(key, Column::default);
        column.occupied |= bit;
        column.codes.push(Code::of(x, spec));
    }

    /// Encodes the delta from `base`, or all values without a base.
    fn since(&self, base: Option<&Self>) -> Few<(KeyId, Few<u8, COLUMN_BYTES_MAX>), KEYS_MAX> {
        let nothing = Column::default();
        let before = |key: KeyId| base.and_then(|base| base.columns.get(&key));
        let of_base = base.into_iter().flat_map(|base| base.columns.keys());
        let gone = of_base.filter(|key| !self.columns.contains_key(key));
        let gone = gone.map(|key| (*key, &nothing));
        let all = self.columns.iter().map(|(key, column)| (*key, column));
        let changed = all
            .chain(gone)
            .filter(|(key, column)| before(*key) != Some(*column));
        let packed = changed.map(|(key, column)| {
            let packed = column.pack(before(key).unwrap_or(&nothing));
            (key, Few(packed))
        });
        Few(packed.take(KEYS_MAX).collect())
    }
}

/// The agent's last two snapshots.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotLog {
    number: u8,
    last: MemberValues,
    before: MemberValues,
    keys: u16,
    taken: Time,
    age: Duration,
}

impl SnapshotLog {
    /// Stores a new snapshot. `keys` is the digest of the key table, and `age` the maximum age of
    /// the values.
    pub(crate) fn take(&mut self, now: Time, values: MemberValues, keys: u16, age: Duration) {
        self.number = after(self.number);
        self.before = std::mem::replace(&mut self.last, values);
        (self.keys, self.taken, self.age) = (keys, now, age);
    }

    /// Discards the snapshots, so that the next one is complete. Skipping a number ensures that it
    /// follows no snapshot that a member holds.
    pub(crate) fn restart(&mut self) {
        *self = Self {
            number: after(self.number),
            ..Self::default()
        };
    }

    /// Number of the latest snapshot; 0 before the first.
    pub(crate) const fn number(&self) -> u8 {
        self.number
    }

    /// Whether both snapshots are empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.last.columns.is_empty() && self.before.columns.is_empty()
    }

    /// Encodes the latest snapshot for a member that holds snapshot `has`, or none if `has` is 0.
    pub(crate) fn since(&self, now: Time, has: u8) -> Snapshot {
        let before = self.number.checked_sub(1).filter(|number| *number > 0);
        let base = before.filter(|before| *before == has);
        Snapshot {
            number: self.number,
            base: base.unwrap_or(0),
            keys: self.keys,
            age: self.age.saturating_add(now.since(self.taken)),
            columns: self.last.since(base.map(|_| &self.before)),
        }
    }
}

/// Returns the next snapshot number, skipping 0.
fn after(number: u8) -> u8 {
    number.checked_add(1).unwrap_or(1)
}

/// The latest snapshot that a member received.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReceivedValues {
    number: u8,
    values: MemberValues,
    at: Time,
    age: Duration,
    /// Slots whose occupant changed, each with the number of snapshots that may still describe the
    /// previous occupant.
    changed: Vec<(u8, u8)>,
}

/// The snapshot that is current when an occupant changes, plus one that may be in transit.
const OUTDATED: u8 = 2;

impl ReceivedValues {
    /// Number of the stored snapshot; 0 if there is none.
    pub(crate) const fn number(&self) -> u8 {
        self.number
    }

    /// Applies a snapshot that spent at most `transit` in transit. Returns false if it is malformed
    /// or its base is missing; the agent must then send a complete one.
    pub(crate) fn take(&mut self, now: Time, snapshot: &Snapshot, transit: Duration) -> bool {
        let known = snapshot.base == 0 || snapshot.base == self.number;
        let values = known.then(|| self.unpacked(snapshot)).flatten();
        let Some(values) = values.filter(|_| snapshot.number != 0) else {
            self.miss();
            return false;
        };
        if snapshot.number != self.number {
            self.changed.retain_mut(|(_, snapshots)| {
                *snapshots -= 1;
                *snapshots > 0
            });
        }
        (self.number, self.values) = (snapshot.number, values);
        (self.at, self.age) = (now, snapshot.age.saturating_add(transit));
        true
    }

    /// Notes a missed snapshot, so that the next must be complete. The stored values remain and
    /// age.
    pub(crate) const fn miss(&mut self) {
        self.number = 0;
    }

    fn unpacked(&self, snapshot: &Snapshot) -> Option<MemberValues> {
        let nothing = Column::default();
        let mut values = MemberValues::default();
        if snapshot.base != 0 {
            values.columns.clone_from(&self.values.columns);
        }
        for (key, Few(bytes)) in &snapshot.columns.0 {
            let base = values.columns.get(key).unwrap_or(&nothing);
            let column = Column::unpack(bytes, base)?;
            if column.occupied == 0 {
                values.columns.remove(key);
            } else if values.columns.len() < KEYS_MAX || values.columns.contains_key(key) {
                values.columns.insert(*key, column);
            }
        }
        Some(values)
    }

    /// Notes that a slot has a new occupant or is empty.
    pub(crate) fn on_changed(&mut self, slot: u8) {
        self.changed.retain(|(it, _)| *it != slot);
        self.changed.push((slot, OUTDATED));
    }

    /// Drops redefined keys. The agent restarts its snapshots too.
    pub(crate) fn forget(&mut self, keys: &[KeyId]) {
        self.miss();
        self.values.columns.retain(|key, _| !keys.contains(key));
    }

    /// Returns the value of `key` for the member at `slot`.
    pub(crate) fn answer(
        &self,
        now: Time,
        key: KeyId,
        slot: u8,
        spec: &KeySpec,
    ) -> Option<AggregateAnswer> {
        if !is_in_snapshots(spec) || self.changed.iter().any(|(it, _)| *it == slot) {
            return None;
        }
        let code = self.values.columns.get(&key)?.get(slot)?;
        let age = self.age.saturating_add(now.since(self.at));
        Some(AggregateAnswer::of_member(code.value(spec), age, spec))
    }

    /// Iterates over the slots with a known value of `key`.
    pub(crate) fn slots(&self, key: KeyId) -> impl Iterator<Item = u8> {
        self.values
            .columns
            .get(&key)
            .into_iter()
            .flat_map(Column::slots)
    }

    pub(crate) fn prefetch(&self) {
        self.values.columns.prefetch();
    }
}

#[cfg(test)]
mod tests;
