//! Per-slot history of when each link worked. Simultaneous outcomes form an empirical joint
//! distribution, so no model of failure causes is needed.
//!
//! Time is divided into globally numbered slots of 100 ms. Each link has one bit per slot, set if
//! its first frame or probe in that slot arrived. A node keeps the recent slots of its own links
//! ([`Slots`]) and reports 64 at a time ([`SlotWord`]). A planner keeps 4,096 to 65,536 slots of
//! every reported link ([`Ring`]). Slots without a send or a report are marked as unknown.
//!
//! Slot numbers come from system clocks, which agree to some tens of milliseconds. The links of one
//! node are always aligned with each other.

use std::time::Duration;

use opus_core::{FlatMap, NodeId};

/// Length of a slot.
pub const SLOT: Duration = Duration::from_micros(SLOT_US);

/// Length of a slot in microseconds.
pub(crate) const SLOT_US: u64 = 100_000;

/// Slots per report.
pub const WORD: u64 = 64;

/// Slots by which a reporter's clock may be ahead of the local one: 1 s.
const AHEAD_MAX: u64 = 10;

/// A directed link between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
}

/// Outcomes of a link in 64 slots. Bit `i` stands for the slot `i` before the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotWord {
    /// Slots with a send whose outcome is known.
    pub known: u64,
    /// Slots whose first send arrived; 0 for unknown slots.
    pub up: u64,
}

impl SlotWord {
    /// Clears the `up` bits of unknown slots.
    #[must_use]
    pub const fn clamped(self) -> Self {
        let Self { known, up } = self;
        Self {
            known,
            up: up & known,
        }
    }
}

/// The last 128 slots of a local link: one word, plus as much again for late outcomes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slots {
    newest: u64,
    /// Bit `i` stands for the slot `i` before the newest.
    known: u128,
    up: u128,
}

impl Slots {
    /// Records the outcome of a send in `slot`. Only the first outcome per slot counts, and slots
    /// older than the window are ignored.
    pub fn note(&mut self, slot: u64, up: bool) {
        self.advance(slot);
        let bit = u32::try_from(self.newest - slot);
        let Some(bit) = bit.ok().and_then(|bit| 1_u128.checked_shl(bit)) else {
            return;
        };
        if self.known & bit == 0 {
            self.known |= bit;
            self.up |= if up { bit } else { 0 };
        }
    }

    /// The 64 slots up to and including `newest`.
    pub fn word(&self, newest: u64) -> SlotWord {
        let part = |bits: u128| {
            let shifted = if newest >= self.newest {
                let by = u32::try_from(newest - self.newest).unwrap_or(u32::MAX);
                bits.checked_shl(by)
            } else {
                let by = u32::try_from(self.newest - newest).unwrap_or(u32::MAX);
                bits.checked_shr(by)
            };
            let low = shifted.unwrap_or(0) & u128::from(u64::MAX);
            u64::try_from(low).expect("the high half is cut off")
        };
        SlotWord {
            known: part(self.known),
            up: part(self.up),
        }
    }

    fn advance(&mut self, slot: u64) {
        if slot > self.newest {
            let by = u32::try_from(slot - self.newest).unwrap_or(u32::MAX);
            self.known = self.known.checked_shl(by).unwrap_or(0);
            self.up = self.up.checked_shl(by).unwrap_or(0);
            self.newest = slot;
        }
    }
}

/// The history of all reported links, as one row of bits per link.
///
/// Slots are recycled 64 at a time, so a row may hold up to 64 fewer than its capacity.
#[derive(Clone, Debug)]
pub struct Ring {
    /// Words per row; a power of two.
    words: usize,
    /// At most `links_max` rows. Overflow: new links are rejected.
    rows: FlatMap<LinkId, SlotRow>,
    links_max: usize,
}

/// One link's slots in ascending order from the lowest bit. Word `slot / 64` is stored at that
/// number modulo the row length.
#[derive(Clone, Debug)]
struct SlotRow {
    /// Number of the newest word.
    newest: u64,
    known: Box<[u64]>,
    up: Box<[u64]>,
}

impl Ring {
    /// Creates a ring for at most `links_max` links. `slots` is rounded up to a power of two from
    /// 4,096 (seven minutes) to 65,536 (about two hours).
    pub fn new(slots: usize, links_max: usize) -> Self {
        let slots = slots.clamp(4_096, 65_536).next_power_of_two();
        Self {
            words: slots / 64,
            rows: FlatMap::new(),
            links_max,
        }
    }

    /// Merges a report for `link` that ends with the slot `newest`; `now` is the local slot.
    ///
    /// Returns `false` if the report is older than the ring, more than a second ahead, or for a new
    /// link in a full ring.
    pub fn merge(&mut self, now: u64, link: LinkId, newest: u64, word: SlotWord) -> bool {
        let oldest_word = (now / 64 + 2).saturating_sub(self.words as u64);
        let first = newest.saturating_sub(WORD - 1);
        let valid = newest <= now.saturating_add(AHEAD_MAX) && first / 64 >= oldest_word;
        let is_full = self.rows.len() >= self.links_max && !self.rows.contains_key(&link);
        if !valid || is_full {
            return false;
        }
        let words = self.words;
        let row = self.rows.get_or_insert_with(link, || SlotRow::new(words));
        // Reverse the bits into ascending order, starting at `first`.
        let before_zero = (WORD - 1).saturating_sub(newest);
        let SlotWord { known, up } = word.clamped();
        let (known, up) = (
            known.reverse_bits() >> before_zero,
            up.reverse_bits() >> before_zero,
        );
        let (number, shift) = (first / 64, first % 64);
        row.advance(newest / 64);
        row.put(number, known << shift, up << shift);
        if shift > 0 {
            row.put(number + 1, known >> (64 - shift), up >> (64 - shift));
        }
        true
    }

    /// Keeps only the links that satisfy `keep`.
    pub fn retain(&mut self, mut keep: impl FnMut(LinkId) -> bool) {
        self.rows.retain(|&link, _| keep(link));
    }

    /// All links in ascending order.
    pub fn links(&self) -> impl Iterator<Item = LinkId> {
        self.rows.keys().copied()
    }

    /// All links in ascending order, each with its `known` and `up` words, oldest first. All rows
    /// have the same length, and the last word contains the slot `now`.
    pub fn rows(&self, now: u64) -> impl Iterator<Item = (LinkId, Vec<(u64, u64)>)> {
        self.newest(now, self.words)
    }

    /// Words of 64 slots in each row.
    pub(crate) const fn words(&self) -> usize {
        self.words
    }

    /// Like [`rows`](Self::rows), but limited to the newest `words` words.
    pub(crate) fn newest(
        &self,
        now: u64,
        words: usize,
    ) -> impl Iterator<Item = (LinkId, Vec<(u64, u64)>)> {
        let words = self.words.min(words) as u64;
        let last = now / 64;
        self.rows.iter().map(move |(&link, row)| {
            let numbers = (0..words).map(|at| (last + 1 + at).checked_sub(words));
            let reported = numbers.map(|number| number.and_then(|number| row.get(number)));
            (link, reported.map(Option::unwrap_or_default).collect())
        })
    }
}

impl SlotRow {
    fn new(words: usize) -> Self {
        let zeros = || vec![0; words].into_boxed_slice();
        Self {
            newest: 0,
            known: zeros(),
            up: zeros(),
        }
    }

    fn at(&self, number: u64) -> usize {
        // The row length is a power of two, so masking gives the remainder.
        let words = self.known.len() as u64;
        usize::try_from(number & (words - 1)).expect("a row is short")
    }

    /// The word with this number, if it is within the row.
    fn get(&self, number: u64) -> Option<(u64, u64)> {
        let reported = number <= self.newest && number + self.known.len() as u64 > self.newest;
        let at = self.at(number);
        reported.then(|| (self.known[at], self.up[at]))
    }

    /// Advances to word `number`, clearing the recycled words.
    fn advance(&mut self, number: u64) {
        let from = (self.newest + 1).max(number.saturating_sub(self.known.len() as u64 - 1));
        for stale in from..=number {
            let at = self.at(stale);
            (self.known[at], self.up[at]) = (0, 0);
        }
        self.newest = self.newest.max(number);
    }

    fn put(&mut self, number: u64, known: u64, up: u64) {
        if self.get(number).is_some() {
            let at = self.at(number);
            self.known[at] |= known;
            self.up[at] = (self.up[at] & !known) | up;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn link(index: u32) -> LinkId {
        LinkId {
            from: NodeId::from_index(index),
            to: NodeId::from_index(99),
        }
    }

    #[test]
    fn records_first_outcome_per_slot_even_when_late() {
        let mut slots = Slots::default();
        slots.note(200, true);
        slots.note(200, false);
        slots.note(197, false);
        slots.note(40, true);
        let word = slots.word(200);
        assert_eq!((word.known, word.up), (0b1001, 0b0001));
        assert_eq!(slots.word(198).known, 0b10);
        assert_eq!(slots.word(201).known, 0b10010);
        assert_eq!(
            (slots.word(900), slots.word(10)),
            (SlotWord::default(), SlotWord::default())
        );
    }

    proptest! {
        #[test]
        fn ring_matches_reports_and_marks_unknown_slots(
            start in 0_u64..9_000,
            reported in proptest::collection::vec((0_u64..300, any::<u64>(), any::<u64>()), 1..60),
        ) {
            let mut ring = Ring::new(4_096, 1);
            let mut right = BTreeMap::new();
            let mut now = start;
            for (later, known, truth) in reported {
                now += later;
                let word = SlotWord { known, up: truth & known };
                // A slot's outcome never changes, so overlapping reports must agree.
                let mut valid = word;
                for bit in 0..64 {
                    let Some(slot) = now.checked_sub(bit) else {
                        continue;
                    };
                    if known >> bit & 1 == 1 {
                        let up = *right.entry(slot).or_insert(truth >> bit & 1 == 1);
                        valid.up = valid.up & !(1 << bit) | u64::from(up) << bit;
                    }
                }
                prop_assert!(ring.merge(now, link(1), now, valid));
            }
            let first = (now / 64 + 1) * 64;
            let (_, row) = ring.rows(now).next().unwrap();
            for (at, (known, up)) in (0..).zip(row) {
                for bit in 0..64 {
                    let slot = (first + at * 64 + bit).checked_sub(4_096);
                    let reported = slot.and_then(|slot| right.get(&slot)).copied();
                    let held = (known >> bit & 1 == 1).then_some(up >> bit & 1 == 1);
                    prop_assert_eq!(held, reported, "slot {:?} at {}", slot, now);
                }
            }
        }

        #[test]
        fn arbitrary_reports_keep_the_ring_consistent(
            reported in proptest::collection::vec(any::<(u64, u32, u64, u64, u64)>(), 0..40),
        ) {
            let mut ring = Ring::new(0, 3);
            let mut now = 0;
            for (later, from, newest, known, up) in reported {
                now += later % 10_000;
                let newest = if up % 3 == 0 { newest } else { now.saturating_sub(newest % 9_000) };
                ring.merge(now, link(from % 5), newest, SlotWord { known, up });
                prop_assert!(ring.links().count() <= 3);
                for (_, row) in ring.rows(now) {
                    prop_assert!(row.iter().all(|(known, up)| up & !known == 0));
                }
            }
        }
    }

    #[test]
    fn rejects_reports_from_the_future_or_distant_past() {
        let mut ring = Ring::new(4_096, 2);
        let word = SlotWord { known: 1, up: 1 };
        assert!(ring.merge(5_000, link(1), 5_000, word));
        assert!(!ring.merge(5_000, link(1), 5_011, word));
        assert!(
            !ring.merge(5_000, link(1), 900, word),
            "older than the ring"
        );
        let (_, row) = ring.rows(5_000).next().unwrap();
        let known = row.iter().map(|(known, _)| known.count_ones());
        assert_eq!(known.sum::<u32>(), 1);
    }
}
