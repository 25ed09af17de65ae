//! The ring buffer of a complete flow, which holds the frames that some sink may still need.
//!
//! It serves as dedup window, reorder buffer, send queue and retransmission buffer at once.
//! Sequence numbers are contiguous within a *segment*, and a restarted source begins a new one. A
//! ring has at most two segments. The `old` one is closed and has no gaps. Gaps in the current one
//! are filled from the parent. `position` is the first gap: all earlier frames were received.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use opus_core::Time;

use crate::{
    header::{BODY_BYTES, DelayBound, LEFT_UNIT_US, age_of, resealed},
    segments::{Segments, incarnation},
};

/// A frame in the ring.
#[derive(Clone, Debug)]
pub(crate) struct RingEntry {
    /// The frame without its length field, with the previous hop's fields.
    pub(crate) frame: Bytes,
    /// Arrival time.
    pub(crate) arrived: Time,
    /// Remaining time on arrival, in units of 10 us. Gives the frame's age; see [`age_of`].
    pub(crate) left: u32,
    /// Hop limit for outgoing copies.
    pub(crate) hop_limit: u8,
    /// Limits the part of its age that is estimated.
    pub(crate) delay_bound: DelayBound,
    /// Whether the frame filled a gap.
    pub(crate) repaired: bool,
    /// Whether its tag has been verified.
    pub(crate) authentic: bool,
    /// Whether `frame` is a slice that keeps a whole read buffer, or a source's batch, alive.
    pub(crate) is_slice: bool,
    pub(crate) storage: Storage,
}

/// Where the payload of a frame is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Memory,
    /// In memory, and on its way to the disk.
    Writing,
    /// In memory and on disk.
    Cached,
    /// The entry has only the header of a frame with this many bytes.
    Disk {
        bytes: u32,
    },
}

impl RingEntry {
    pub(crate) const fn is_resident(&self) -> bool {
        !matches!(self.storage, Storage::Disk { .. })
    }

    /// The size of the whole frame.
    pub(crate) fn bytes(&self) -> usize {
        match self.storage {
            Storage::Disk { bytes } => bytes as usize,
            Storage::Memory | Storage::Writing | Storage::Cached => self.frame.len(),
        }
    }

    /// Remaining time at `now`, in units of 10 us.
    pub(crate) fn left(&self, now: Time) -> u32 {
        let stay = now.0.saturating_sub(self.arrived.0) / LEFT_UNIT_US;
        self.left
            .saturating_sub(u32::try_from(stay).unwrap_or(u32::MAX))
    }

    /// Time since the source's `send`, summed from residence times and link delays.
    pub(crate) fn age(&self, now: Time) -> Duration {
        age_of(self.left) + (now - self.arrived)
    }

    /// The age that the frame has at least. Link delays are estimates, which busy processors raise
    /// far above the time that a frame really takes.
    pub(crate) fn age_min(&self, now: Time, hops_max: u8) -> Duration {
        let links = hops_max.saturating_sub(self.hop_limit);
        let estimated = self.delay_bound.duration() * links.into();
        age_of(self.left).saturating_sub(estimated) + (now - self.arrived)
    }
}

/// Result of [`Ring::insert`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Inserted {
    /// Stored in sequence.
    Next,
    /// Stored in a gap.
    Filled,
    /// Stored after a gap.
    Ahead,
    /// Received before.
    Duplicate,
    /// Too far ahead, or from another incarnation of the source.
    Beyond,
}

#[derive(Debug)]
struct Segment {
    first: u64,
    slots: VecDeque<Option<RingEntry>>,
}

impl Segment {
    fn new(first: u64) -> Self {
        Self {
            first,
            slots: VecDeque::new(),
        }
    }

    /// One past the last slot.
    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    fn index(&self, seq: u64) -> Option<usize> {
        let index = usize::try_from(seq.checked_sub(self.first)?).ok()?;
        (index < self.slots.len()).then_some(index)
    }

    fn get(&self, seq: u64) -> Option<&RingEntry> {
        self.slots.get(self.index(seq)?)?.as_ref()
    }
}

/// Frames of one complete flow, indexed by sequence number.
#[derive(Debug, Default)]
pub(crate) struct Ring {
    old: Option<Segment>,
    current: Option<Segment>,
    position: u64,
    /// Highest position before a rewind.
    reached: u64,
    frames: usize,
    bytes: usize,
    /// Whether any frame may be a slice; see [`RingEntry::is_slice`].
    has_slices: bool,
}

impl Ring {
    /// Starts the empty ring at `first`. Must be called only once.
    pub(crate) fn open(&mut self, first: u64) {
        debug_assert!(self.current.is_none(), "a ring is opened once");
        self.current = Some(Segment::new(first));
        self.position = first;
    }

    /// First missing sequence number of the current segment; `None` before `open`.
    pub(crate) fn position(&self) -> Option<u64> {
        self.current.as_ref().map(|_| self.position)
    }

    /// The position, disregarding rewinds: where a receiver of new frames starts.
    pub(crate) fn head(&self) -> Option<u64> {
        Some(self.position()?.max(self.reached))
    }

    /// The first sequence of the current segment.
    pub(crate) fn current_first(&self) -> Option<u64> {
        self.current.as_ref().map(|current| current.first)
    }

    /// The first sequence that this ring may hold.
    pub(crate) fn first(&self) -> Option<u64> {
        let current = self.current.as_ref()?;
        Some(self.old.as_ref().map_or(current.first, |old| old.first))
    }

    /// One past the highest sequence held.
    pub(crate) fn end(&self) -> Option<u64> {
        self.current.as_ref().map(Segment::end)
    }

    pub(crate) fn frames(&self) -> usize {
        self.frames
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Bytes without headers.
    pub(crate) fn payload(&self) -> usize {
        self.bytes.saturating_sub(self.frames * BODY_BYTES)
    }

    /// Frames and gaps.
    pub(crate) fn slots(&self) -> usize {
        let segments = self.old.iter().chain(&self.current);
        segments.map(|segment| segment.slots.len()).sum()
    }

    /// The first frame held after the position, or the head if that comes first.
    pub(crate) fn after_gap(&self) -> Option<u64> {
        let frame = (self.position..self.end()?).find(|&seq| self.get(seq).is_some());
        let head = self.head().filter(|&head| head > self.position);
        frame.into_iter().chain(head).min()
    }

    /// Whether the ring holds frames after a gap.
    pub(crate) fn has_gap(&self) -> bool {
        self.end().is_some_and(|end| end > self.position)
    }

    pub(crate) fn get(&self, seq: u64) -> Option<&RingEntry> {
        let current = self.current.as_ref()?;
        if seq >= current.first {
            return current.get(seq);
        }
        self.old.as_ref()?.get(seq)
    }

    /// The first sequence at or after `seq` that this ring may hold: `seq` itself, unless it lies
    /// before the ring or between two segments.
    pub(crate) fn available_from(&self, seq: u64) -> u64 {
        let Some(current) = &self.current else {
            return seq;
        };
        if seq >= current.first {
            return seq;
        }
        match &self.old {
            Some(old) if seq < old.end() => seq.max(old.first),
            Some(_) | None => current.first,
        }
    }

    /// The ranges that this ring can serve to children.
    pub(crate) fn segments(&self) -> Segments {
        let mut segments = Segments::default();
        if let Some(old) = &self.old {
            segments.push(old.first, old.end());
        }
        if let Some(current) = &self.current {
            segments.push(current.first, self.position);
        }
        segments
    }

    /// Whether `seq` lies `slots_max` or more beyond the start of the current segment.
    pub(crate) fn is_beyond(&self, seq: u64, slots_max: usize) -> bool {
        let first = self
            .current
            .as_ref()
            .map_or(u64::MAX, |current| current.first);
        seq.saturating_sub(first) >= slots_max as u64
    }

    /// Stores a frame. The current segment spans at most `slots_max` sequence numbers.
    pub(crate) fn insert(&mut self, seq: u64, mut entry: RingEntry, slots_max: usize) -> Inserted {
        let position = self.position;
        let Some(current) = &mut self.current else {
            return Inserted::Beyond;
        };
        if seq < current.first {
            return Inserted::Duplicate;
        }
        let index = usize::try_from(seq - current.first).unwrap_or(usize::MAX);
        if index >= slots_max {
            return Inserted::Beyond;
        }
        let len = current.slots.len();
        let what = match index.cmp(&len) {
            std::cmp::Ordering::Less if current.slots[index].is_some() => {
                return Inserted::Duplicate;
            }
            std::cmp::Ordering::Less => {
                entry.repaired = true;
                Inserted::Filled
            }
            std::cmp::Ordering::Equal if seq == position => Inserted::Next,
            std::cmp::Ordering::Equal | std::cmp::Ordering::Greater => Inserted::Ahead,
        };
        self.frames += 1;
        self.bytes += entry.frame.len();
        self.has_slices |= entry.is_slice;
        if index < len {
            current.slots[index] = Some(entry);
        } else {
            current.slots.extend((len..index).map(|_| None));
            current.slots.push_back(Some(entry));
        }
        self.advance();
        what
    }

    /// Advances the position past all contiguous frames.
    fn advance(&mut self) {
        let Some(current) = &self.current else { return };
        while current.get(self.position).is_some() {
            self.position += 1;
        }
    }

    /// Extends the ring back to `seq`, for a child that needs frames which this node never had.
    /// Fails if the ring would exceed `slots_max` or span two incarnations.
    pub(crate) fn rewind(&mut self, seq: u64, slots_max: usize) -> bool {
        let Some(current) = &mut self.current else {
            return false;
        };
        let Some(back) = current.first.checked_sub(seq) else {
            return false;
        };
        let fits = usize::try_from(back).is_ok_and(|back| back + current.slots.len() <= slots_max);
        if !fits || self.old.is_some() || incarnation(seq) != incarnation(current.first) {
            return false;
        }
        for _ in 0..back {
            current.slots.push_front(None);
        }
        current.first = seq;
        self.reached = self.reached.max(self.position);
        self.position = seq;
        true
    }

    /// Skips all frames before `seq`, which lies in the current segment or begins a new one.
    pub(crate) fn jump(&mut self, seq: u64) {
        let Some(current) = &mut self.current else {
            return;
        };
        if incarnation(seq) == incarnation(current.first) && seq <= current.end() {
            self.drop_before(seq);
            self.position = self.position.max(seq);
            self.advance();
            return;
        }
        // The closed segment keeps only the frames before its first gap.
        let keep = usize::try_from(self.position.saturating_sub(current.first)).unwrap_or(0);
        for entry in current
            .slots
            .drain(keep.min(current.slots.len())..)
            .flatten()
        {
            self.frames -= 1;
            self.bytes -= entry.frame.len();
        }
        let closed = self.current.replace(Segment::new(seq));
        self.position = seq;
        let closed = closed.filter(|segment| !segment.slots.is_empty());
        if let Some(dropped) = std::mem::replace(&mut self.old, closed) {
            for entry in dropped.slots.into_iter().flatten() {
                self.frames -= 1;
                self.bytes -= entry.frame.len();
            }
        }
    }

    /// Copies the frames that arrived by `before` out of the transport's buffers, and frees unused
    /// slots. Frames that are kept for long then occupy no more memory than they count for.
    pub(crate) fn compact(&mut self, before: Time) {
        let has_slices = std::mem::take(&mut self.has_slices);
        for segment in self.old.iter_mut().chain(&mut self.current) {
            if segment.slots.capacity() > 4 * segment.slots.len().max(16) {
                segment.slots.shrink_to(2 * segment.slots.len());
            }
            if !has_slices {
                continue;
            }
            for entry in segment.slots.iter_mut().flatten() {
                if entry.is_slice && entry.arrived <= before {
                    entry.frame = Bytes::copy_from_slice(&entry.frame);
                    entry.is_slice = false;
                }
                self.has_slices |= entry.is_slice;
            }
        }
    }

    /// Moves the tags of all frames from one key to another.
    pub(crate) fn reseal(&mut self, from: &[u8; 32], to: &[u8; 32]) {
        let segments = self.old.iter_mut().chain(&mut self.current);
        for entry in segments.flat_map(|segment| segment.slots.iter_mut().flatten()) {
            if let Some(frame) = resealed(from, to, &entry.frame) {
                entry.frame = frame;
            }
        }
    }

    /// The sequence numbers of the frames from `seq` on, in the current segment.
    pub(crate) fn held_from(&self, seq: u64) -> impl Iterator<Item = u64> {
        let first = self.current_first().unwrap_or(0).max(seq);
        (first..self.end().unwrap_or(0)).filter(|&seq| self.get(seq).is_some())
    }

    /// Records where frame `seq` is, and replaces its bytes with `frame` if given.
    pub(crate) fn set_storage(&mut self, seq: u64, storage: Storage, frame: Option<Bytes>) {
        let Some(entry) = self.slot(seq).and_then(Option::as_mut) else {
            return;
        };
        entry.storage = storage;

        if let Some(frame) = frame {
            let added = frame.len();
            entry.is_slice = false;
            let removed = std::mem::replace(&mut entry.frame, frame).len();
            self.bytes = self.bytes + added - removed;
        }
    }

    /// Records that frame `seq` is no repair, although it has filled a gap.
    pub(crate) fn clear_repaired(&mut self, seq: u64) {
        if let Some(entry) = self.slot(seq).and_then(Option::as_mut) {
            entry.repaired = false;
        }
    }

    /// Makes frame `seq` of the current segment a gap again.
    pub(crate) fn remove(&mut self, seq: u64) {
        let gone = self.slot(seq).and_then(Option::take);
        self.account(gone);
        self.reached = self.reached.max(self.position);
        self.position = self.position.min(seq);
    }

    /// Drops the frames from `seq` on, which must lie beyond the position.
    pub(crate) fn drop_from(&mut self, seq: u64) {
        while let Some(current) = self.current.as_mut().filter(|current| current.end() > seq) {
            let gone = current.slots.pop_back();
            self.account(gone.flatten());
        }
    }

    fn slot(&mut self, seq: u64) -> Option<&mut Option<RingEntry>> {
        let mut segments = self.old.iter_mut().chain(&mut self.current);
        segments.find_map(|segment| {
            let index = segment.index(seq)?;
            segment.slots.get_mut(index)
        })
    }

    /// Drops all frames before `seq`.
    pub(crate) fn drop_before(&mut self, seq: u64) {
        while self.first().is_some_and(|first| first < seq) && self.pop_front() {}
    }

    /// Number of sequence numbers after `stable`.
    pub(crate) fn outstanding(&self, stable: u64) -> usize {
        let count = |segment: &Segment| {
            let from = segment.first.max(stable.saturating_add(1));
            usize::try_from(segment.end().saturating_sub(from)).unwrap_or(usize::MAX)
        };
        self.old.as_ref().map_or(0, count) + self.current.as_ref().map_or(0, count)
    }

    /// Drops the first slot. Returns `false` if the ring is empty.
    pub(crate) fn pop_front(&mut self) -> bool {
        if let Some(old) = &mut self.old {
            let entry = old.slots.pop_front();
            old.first += 1;
            let empty = old.slots.is_empty();
            self.account(entry.flatten());
            if empty {
                self.old = None;
            }
            return true;
        }
        let Some(current) = &mut self.current else {
            return false;
        };
        let Some(slot) = current.slots.pop_front() else {
            return false;
        };
        current.first += 1;
        self.position = self.position.max(current.first);
        self.account(slot);
        true
    }

    fn account(&mut self, gone: Option<RingEntry>) {
        if let Some(entry) = gone {
            self.frames -= 1;
            self.bytes -= entry.frame.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::LEFT_MAX;

    const E1: u64 = 1 << 40;
    const E2: u64 = 2 << 40;

    fn entry(len: usize) -> RingEntry {
        RingEntry {
            frame: Bytes::from(vec![0; len]),
            arrived: Time(0),
            left: LEFT_MAX,
            hop_limit: 9,
            delay_bound: DelayBound::default(),
            repaired: false,
            authentic: true,
            is_slice: false,
            storage: Storage::Memory,
        }
    }

    fn ring(seqs: &[u64]) -> Ring {
        let mut ring = Ring::default();
        ring.open(E1 + 1);
        for seq in seqs {
            ring.insert(E1 + seq, entry(10), 100);
        }
        ring
    }

    #[test]
    fn position_is_the_first_gap() {
        let mut ring = ring(&[1, 2, 5]);
        assert_eq!(ring.position(), Some(E1 + 3));
        assert!(ring.has_gap());
        assert_eq!(ring.insert(E1 + 3, entry(10), 100), Inserted::Filled);
        assert_eq!(ring.insert(E1 + 3, entry(10), 100), Inserted::Duplicate);
        assert_eq!(ring.insert(E1 + 4, entry(10), 100), Inserted::Filled);
        assert_eq!(ring.position(), Some(E1 + 6));
        assert_eq!(ring.insert(E1 + 6, entry(10), 100), Inserted::Next);
        assert_eq!(ring.insert(E1 + 101, entry(10), 100), Inserted::Beyond);
        assert!(ring.get(E1 + 3).unwrap().repaired);
        assert_eq!((ring.frames(), ring.bytes()), (6, 60));
    }

    #[test]
    fn keeps_previous_incarnation_until_it_is_stable() {
        let mut ring = ring(&[1, 2, 4]);
        ring.jump(E2 + 1);
        assert_eq!(ring.insert(E2 + 1, entry(10), 100), Inserted::Next);
        assert_eq!(ring.first(), Some(E1 + 1));
        assert!(
            ring.get(E1 + 4).is_none(),
            "follows a gap that cannot be filled"
        );
        assert_eq!(ring.available_from(E1 + 2), E1 + 2);
        assert_eq!(ring.available_from(E1 + 3), E2 + 1);
        assert_eq!(ring.outstanding(E1 + 1), 2);
        ring.drop_before(E1 + 3);
        assert_eq!(ring.first(), Some(E2 + 1));
        assert_eq!((ring.frames(), ring.bytes()), (1, 10));
    }

    #[test]
    fn jump_within_an_incarnation_drops_earlier_frames() {
        let mut ring = ring(&[1, 4, 5]);
        ring.jump(E1 + 4);
        assert_eq!(
            (ring.first(), ring.position()),
            (Some(E1 + 4), Some(E1 + 6))
        );
        assert_eq!(ring.frames(), 2);
    }

    #[test]
    fn rewind_opens_a_gap_before_the_stored_frames() {
        let mut ring = Ring::default();
        ring.open(E1 + 50);
        ring.insert(E1 + 50, entry(10), 100);
        assert!(!ring.rewind(E1 - 1, 100), "another incarnation");
        assert!(ring.rewind(E1 + 40, 100));
        assert_eq!(ring.position(), Some(E1 + 40));
        assert_eq!(
            (ring.head(), ring.after_gap()),
            (Some(E1 + 51), Some(E1 + 50))
        );
        assert!(!ring.rewind(E1 + 1, 20), "exceeds the ring's capacity");
    }
}
