//! The reports that heartbeats carry from one sender to one receiver.
//!
//! A report confirms the keys that it omits: each was within its filter when the report was
//! composed. One report therefore refreshes all keys, and its age is that of the oldest value of
//! any key.
//!
//! Changes travel in numbered sets. A report repeats the still relevant changes of the previous two
//! sets, so it tolerates two consecutive losses. Its sequence number reveals a third loss. Changes
//! that do not fit stay due; such a report is marked partial and confirms nothing.

use std::{collections::VecDeque, time::Duration};

use opus_core::{
    FlatMap, Malformed, Time,
    cache::{prefetch, prefetch_queue},
    pack::{Few, Pack, Reader, Writer},
};

use super::{
    change::ValueChange,
    filter::Filter,
    key::{KeyId, KeySpec},
    record::Record,
    summary::{Sample, Summary},
};

/// Maximum number of keys in a tree.
pub const KEYS_MAX: usize = 64;
/// Sets in one report: the new one and two repeated.
const SETS_MAX: usize = 3;
/// Maximum bytes of changes in a report, so that a heartbeat fits a datagram of 1,100 bytes. A
/// larger sketch travels alone. Overflow: the remaining changes stay due.
const CHANGES_BYTES_MAX: usize = 1_060;
/// The limit for a full report, which is sent on request and may be larger.
const FULL_BYTES_MAX: usize = 6_000;

/// The aggregation data in a heartbeat.
///
/// Layout: one byte of flags and set count; `seq`, `round` and a non-zero age in milliseconds as
/// varints (about 2, 1 and 2 bytes); then each set as a counted list, newest first. Older sets are
/// omitted if all are empty. The report number (2 bytes) comes first unless the enclosing message
/// carries it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ValueReport {
    /// Report number, non-zero and increasing within a term. The reporter or the enclosing message
    /// assigns it.
    pub number: u32,
    /// Number of the last change set; 0 before the first.
    pub seq: u32,
    /// The last round of widths that is in force.
    pub round: u32,
    /// Maximum age of the confirmed values when the report was composed.
    pub age: Duration,
    /// Whether the newest set lists all keys and replaces the receiver's state.
    pub full: bool,
    /// Whether changes were deferred for lack of space.
    pub partial: bool,
    /// The last sets, newest first, numbered downward from `seq`.
    pub sets: Few<Few<ValueChange, KEYS_MAX>, SETS_MAX>,
}

/// Initial buffer size for measuring packed changes; most reports are smaller.
const PACKED_BYTES: usize = 128;

/// The origin of a reported value.
#[derive(Clone, Copy, Debug)]
pub enum ItemSource<'a> {
    /// A node's own value.
    Own(&'a Sample),
    /// A cluster's record, with its age.
    Cluster(&'a Record),
}

/// A key to report on.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    /// The key.
    pub key: KeyId,
    /// Its spec.
    pub spec: &'a KeySpec,
    /// Its value.
    pub source: ItemSource<'a>,
    /// Maximum delay of a change within the filter; zero means unlimited.
    pub wait: Duration,
}

/// The filters towards one receiver, and the change sets that it may still lack.
#[derive(Clone, Debug)]
pub struct Reporter {
    node: u64,
    number: u32,
    seq: u32,
    round: u32,
    filters: FlatMap<KeyId, Filter>,
    /// The last sets, newest first.
    recent: VecDeque<Box<[ValueChange]>>,
    full: bool,
    /// Key at which the last partial report stopped and the next one starts.
    resume: Option<KeyId>,
}

impl Reporter {
    /// Creates a reporter for the node whose id starts with these 8 bytes. The first report is
    /// full.
    pub fn new(node: u64) -> Self {
        Self {
            node,
            number: 0,
            seq: 0,
            round: 0,
            filters: FlatMap::new(),
            recent: VecDeque::new(),
            full: true,
            resume: None,
        }
    }

    /// Starts a term for a new receiver or epoch. Widths are 0 until granted again.
    pub fn begin_term(&mut self) {
        *self = Self::new(self.node);
    }

    /// Makes the next report a full one, at the receiver's request.
    pub fn on_asked(&mut self) {
        self.full = true;
    }

    /// Stops repeating the change sets up to `seq`, which the receiver has.
    pub fn on_delivered(&mut self, seq: u32) {
        self.recent.truncate(self.seq.saturating_sub(seq) as usize);
    }

    /// Whether the receiver has all changes so far.
    pub fn is_settled(&self) -> bool {
        self.recent.is_empty() && !self.full && self.resume.is_none()
    }

    /// Applies granted widths, in the unit of the error bound. Older rounds are ignored.
    pub fn on_granted(&mut self, round: u32, widths: &[(KeyId, f32)]) {
        if round <= self.round {
            return;
        }
        self.round = round;
        for (key, width) in widths {
            if let Some(filter) = self.filters.get_mut(key) {
                filter.set_width(*width);
            }
        }
    }

    /// The filter of a key that was reported.
    pub fn filter(&self, key: KeyId) -> Option<&Filter> {
        self.filters.get(&key)
    }

    /// Whether a report would carry a change of `item`. Eager keys use this to report before the
    /// next heartbeat.
    pub fn is_due(&self, now: Time, item: &Item<'_>) -> bool {
        let Some(current) = item.record(self.node) else {
            return false;
        };
        let filter = self.filters.get(&item.key);
        filter.is_none_or(|filter| filter.due(now, &current, item.spec, item.wait))
    }

    /// Composes the next report. `items` lists all keys with a value in ascending order; items
    /// beyond [`KEYS_MAX`] are ignored. A previously reported key that is absent is withdrawn.
    pub fn compose(&mut self, now: Time, items: &[Item<'_>]) -> ValueReport {
        let items = &items[..items.len().min(KEYS_MAX)];
        self.number = self.number.saturating_add(1);
        let full = std::mem::take(&mut self.full);
        if full {
            self.recent.clear();
            self.resume = None;
            // The receiver drops its records, so keys that do not fit must be due immediately.
            self.filters.values_mut().for_each(Filter::forget_sent);
        }
        let (changes, partial) = self.changes(now, items, full);
        let new = full || !changes.is_empty();
        if new {
            self.seq = self.seq.saturating_add(1);
            for change in &changes {
                self.note_sent(now, change, items);
            }
            self.recent.truncate(SETS_MAX - 1);
            self.recent.reserve_exact(1);
            self.recent.push_front(changes.into());
        }
        let ages = items.iter().map(|item| match item.source {
            ItemSource::Own(_) => Duration::ZERO,
            ItemSource::Cluster(record) => record.age,
        });
        ValueReport {
            number: self.number,
            seq: self.seq,
            round: self.round,
            age: ages.max().unwrap_or_default(),
            full,
            partial,
            sets: self.sets_to_send(new),
        }
    }

    /// Returns the new change set, and whether a due change was deferred.
    fn changes(&mut self, now: Time, items: &[Item<'_>], full: bool) -> (Vec<ValueChange>, bool) {
        let gone: Vec<KeyId> = self
            .filters
            .keys()
            .filter(|key| items.iter().all(|item| item.key != **key))
            .copied()
            .collect();
        let mut changes = Vec::new();
        for key in gone {
            self.filters.remove(&key);
            changes.push(ValueChange::Withdrawn(key));
        }
        let from = self.resume.take();
        let at = items.partition_point(|item| Some(item.key) < from);
        let limit = if full {
            FULL_BYTES_MAX
        } else {
            CHANGES_BYTES_MAX
        };
        let mut packed = Writer::with_capacity(PACKED_BYTES);
        for change in &changes {
            change.pack(&mut packed);
        }
        for item in items[at..].iter().chain(&items[..at]) {
            if !full && !self.is_due(now, item) {
                continue;
            }
            let Some(change) = item.change() else {
                continue;
            };
            change.pack(&mut packed);
            if changes.len() == KEYS_MAX || packed.len() > limit && !changes.is_empty() {
                self.resume = Some(item.key);
                return (changes, true);
            }
            changes.push(change);
        }
        (changes, false)
    }

    fn note_sent(&mut self, now: Time, change: &ValueChange, items: &[Item<'_>]) {
        let Some(item) = items.iter().find(|item| item.key == change.key()) else {
            return;
        };
        if let Some(record) = change.record(self.node, item.spec) {
            let filter = self.filters.get_or_insert_with(item.key, Filter::default);
            filter.on_sent(now, record);
        }
    }

    /// Returns the new set regardless of size, followed by as many earlier sets as fit, without
    /// superseded changes.
    fn sets_to_send(&self, new: bool) -> Few<Few<ValueChange, KEYS_MAX>, SETS_MAX> {
        let mut sets: Vec<Few<ValueChange, KEYS_MAX>> = Vec::new();
        let mut packed = Writer::with_capacity(PACKED_BYTES);
        for (place, set) in self.recent.iter().enumerate() {
            let replaced = |change: &&ValueChange| {
                let mut newer = sets.iter().flat_map(|set| &set.0);
                newer.any(|other| other.key() == change.key())
            };
            let set: Vec<ValueChange> = set.iter().filter(|it| !replaced(it)).cloned().collect();
            for change in &set {
                change.pack(&mut packed);
            }
            if packed.len() > CHANGES_BYTES_MAX && !(new && place == 0) {
                break;
            }
            sets.push(Few(set));
        }
        Few(sets)
    }

    /// Starts loading the filters and the list of recent sets.
    pub(crate) fn prefetch(&self) {
        self.filters.prefetch();
        prefetch_queue(&self.recent);
    }

    /// Starts loading the recent sets, one depth after [`Self::prefetch`].
    pub(crate) fn prefetch_sets(&self) {
        for set in &self.recent {
            prefetch(&**set);
        }
    }
}

impl Item<'_> {
    /// Returns the value as a record, or `None` if the sample does not match the key's function.
    fn record(&self, node: u64) -> Option<Record> {
        match self.source {
            ItemSource::Own(sample) => Summary::of(sample, node, self.spec).map(Record::of_one),
            ItemSource::Cluster(record) => Some(record.clone()),
        }
    }

    fn change(&self) -> Option<ValueChange> {
        match self.source {
            ItemSource::Own(sample) => ValueChange::of_sample(self.key, sample, self.spec),
            ItemSource::Cluster(record) => Some(ValueChange::of_record(self.key, record)),
        }
    }
}

/// Bits of the flag byte; two further bits hold the number of sets.
const FULL: u8 = 1;
const PARTIAL: u8 = 2;
const AGED: u8 = 4;
/// The older sets still contain changes.
const HAS_OLDER: u8 = 8;
const SETS: u32 = 4;

impl ValueReport {
    /// Packs the report without its number.
    pub(crate) fn pack_body(&self, to: &mut Writer) {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let has_older = self.sets.0.iter().skip(1).any(|set| !set.0.is_empty());
        let aged = !self.age.is_zero();
        let sets = u8::try_from(self.sets.0.len()).unwrap_or(u8::MAX) << SETS;
        let flags = bit(self.full, FULL) | bit(self.partial, PARTIAL);
        (sets | flags | bit(aged, AGED) | bit(has_older, HAS_OLDER)).pack(to);
        self.seq.pack(to);
        self.round.pack(to);
        if aged {
            self.age.pack(to);
        }
        let encoded_sets = if has_older { self.sets.0.len() } else { 1 };
        self.sets
            .0
            .iter()
            .take(encoded_sets)
            .for_each(|set| set.pack(to));
    }

    /// Unpacks a report whose number is `number`. Errors: [`Malformed`].
    pub(crate) fn unpack_body(number: u32, from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let flags = from.byte()?;
        let has = |part: u8| flags & part != 0;
        let count = usize::from(flags >> SETS);
        let (seq, round) = <(u32, u32)>::unpack(from)?;
        let age = if has(AGED) {
            Duration::unpack(from)?
        } else {
            Duration::ZERO
        };
        if number == 0 || count > SETS_MAX || count as u64 > u64::from(seq) {
            return Err(Malformed::Invalid("invalid report number or set count"));
        }
        if has(FULL) && count != 1 {
            return Err(Malformed::Invalid("full report must have exactly one set"));
        }
        let encoded_sets = if has(HAS_OLDER) { count } else { count.min(1) };
        let mut sets = Vec::with_capacity(count);
        for _ in 0..encoded_sets {
            sets.push(Few::unpack(from)?);
        }
        sets.resize_with(count, Few::default);
        Ok(Self {
            number,
            seq,
            round,
            age,
            full: has(FULL),
            partial: has(PARTIAL),
            sets: Few(sets),
        })
    }
}

impl Pack for ValueReport {
    fn pack(&self, to: &mut Writer) {
        self.number.pack(to);
        self.pack_body(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let number = u32::unpack(from)?;
        Self::unpack_body(number, from)
    }
}

#[cfg(test)]
mod tests;
