//! The event queue, ordered by time and then by insertion.
//!
//! It is a hierarchical timing wheel with ten levels of 64 slots and one of 16. An entry's level is
//! the highest six-bit group in which its time differs from the last popped time. A pop finds the
//! first occupied slot of the lowest occupied level. Above level 0, that slot is first cascaded
//! into the lower levels. An entry one second ahead moves four times through sequential memory,
//! while a heap of 100,000 entries makes 17 random accesses.
//!
//! No sequence number is needed to keep ties in order. Entries with equal times always share a
//! slot, because the slot depends only on their time and the last popped time. A cascade moves a
//! whole slot into empty slots.

use std::mem;

use opus_core::Time;

const BITS: u32 = 6;
const SLOTS: usize = 1 << BITS;
/// Largest capacity that an empty slot keeps. Without a limit, every slot would eventually grow to
/// the peak size.
const KEPT: usize = 128;
/// Number of levels needed to cover a 64-bit time at six bits per level.
const LEVELS: usize = 64_usize.div_ceil(BITS as usize);

/// A priority queue of timed events that is stable for equal times.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    slots: Vec<Slot<T>>,
    /// Bitmap of the occupied slots of each level.
    used: [u64; LEVELS],
    /// The time of the last popped entry.
    last: u64,
    /// The entries of the current time, in reverse order.
    ready: Vec<T>,
}

#[derive(Debug)]
struct Slot<T> {
    earliest: u64,
    entries: Vec<(u64, T)>,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let slot = || Slot {
            earliest: u64::MAX,
            entries: Vec::new(),
        };
        Self {
            slots: (0..LEVELS * SLOTS).map(|_| slot()).collect(),
            used: [0; LEVELS],
            last: 0,
            ready: Vec::new(),
        }
    }

    /// Inserts an entry. Panics if `at` precedes the last popped time.
    pub(crate) fn push(&mut self, at: Time, what: T) {
        assert!(at.0 >= self.last, "time went backwards");
        self.place(at.0, what);
    }

    /// The time of the last popped entry, before which nothing can be inserted.
    pub(crate) const fn last_at(&self) -> Time {
        Time(self.last)
    }

    /// The time of the first entry.
    pub(crate) fn first_at(&self) -> Option<Time> {
        if !self.ready.is_empty() {
            return Some(Time(self.last));
        }
        let level = self.used.iter().position(|&used| used != 0)?;
        Some(Time(self.slots[self.first_slot(level)].earliest))
    }

    /// Removes and returns the first entry, unless it is later than `until`.
    pub(crate) fn pop(&mut self, until: Time) -> Option<(Time, T)> {
        self.pop_and_preview(until, |_| {})
    }

    /// Like [`Self::pop`]. Also passes most entries to `preview`, in groups and with their times,
    /// at most 64 microseconds before they are due.
    pub(crate) fn pop_and_preview(
        &mut self,
        until: Time,
        preview: impl Fn(&[(u64, T)]),
    ) -> Option<(Time, T)> {
        if self.ready.is_empty() {
            self.advance(until, preview)?;
        }
        if self.last > until.0 {
            return None;
        }
        let what = self.ready.pop()?;
        Some((Time(self.last), what))
    }

    /// Moves the earliest entries to `ready`, unless they are later than `until`.
    fn advance(&mut self, until: Time, preview: impl Fn(&[(u64, T)])) -> Option<()> {
        loop {
            let level = self.used.iter().position(|&used| used != 0)?;
            let index = self.first_slot(level);
            let min = self.slots[index].earliest;
            if min > until.0 {
                return None;
            }
            self.last = min;
            self.used[level] &= !(1 << (index % SLOTS));
            let slot = &mut self.slots[index];
            slot.earliest = u64::MAX;
            let mut entries = mem::take(&mut slot.entries);
            if level == 0 {
                let entries = entries.drain(..).rev();
                self.ready.extend(entries.map(|(_, what)| what));
            } else {
                if level == 1 {
                    preview(&entries);
                }
                for (at, what) in entries.drain(..) {
                    self.place(at, what);
                }
            }
            if entries.capacity() <= KEPT {
                self.slots[index].entries = entries;
            }
            if level == 0 {
                return Some(());
            }
        }
    }

    fn first_slot(&self, level: usize) -> usize {
        level * SLOTS + self.used[level].trailing_zeros() as usize
    }

    fn place(&mut self, at: u64, what: T) {
        let differs = at ^ self.last;
        let level = (differs | 1).ilog2() / BITS;
        let slot = slot_of(at >> (level * BITS));
        let level = level as usize;
        self.used[level] |= 1 << slot;
        let slot = &mut self.slots[level * SLOTS + slot];
        slot.earliest = slot.earliest.min(at);
        slot.entries.push((at, what));
    }
}

/// The lowest six bits.
#[expect(clippy::cast_possible_truncation, reason = "six bits fit anywhere")]
const fn slot_of(word: u64) -> usize {
    (word % SLOTS as u64) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn equal_times_pop_in_insertion_order() {
        let mut queue = Queue::new();
        for number in 0..5 {
            queue.push(Time(1_000_000), number);
        }
        queue.push(Time(7), 100);
        assert_eq!(queue.first_at(), Some(Time(7)));
        assert_eq!(queue.pop(Time(6)), None);
        assert_eq!(queue.pop(Time::MAX), Some((Time(7), 100)));
        assert_eq!(queue.pop(Time(2_000_000)), Some((Time(1_000_000), 0)));
        // An entry pushed for the current time comes after all others of that time.
        queue.push(Time(1_000_000), 5);
        let rest: Vec<i32> = std::iter::from_fn(|| Some(queue.pop(Time::MAX)?.1)).collect();
        assert_eq!(rest, [1, 2, 3, 4, 5]);
        assert_eq!(queue.first_at(), None);
    }

    #[test]
    fn accepts_earlier_entries_after_an_empty_pop() {
        let mut queue = Queue::new();
        queue.push(Time(5_000_000), 'b');
        assert_eq!(queue.pop(Time(1_000_000)), None);
        queue.push(Time(1_000_001), 'a');
        assert_eq!(queue.pop(Time::MAX), Some((Time(1_000_001), 'a')));
        queue.push(Time::MAX, 'c');
        assert_eq!(queue.pop(Time::MAX), Some((Time(5_000_000), 'b')));
        assert_eq!(queue.pop(Time::MAX), Some((Time::MAX, 'c')));
    }

    #[test]
    #[should_panic(expected = "time went backwards")]
    fn panics_on_push_into_the_past() {
        let mut queue = Queue::new();
        queue.push(Time(10), ());
        queue.pop(Time::MAX);
        queue.push(Time(9), ());
    }

    proptest! {
        #[test]
        fn matches_a_sorted_set(
            steps in proptest::collection::vec((0_u64..4, 0_u64..300_000, 0_u64..200_000), 1..200)
        ) {
            let mut queue = Queue::new();
            let mut sorted = BTreeSet::new();
            let mut now = 0;
            for (number, (pushes, ahead, horizon)) in steps.into_iter().enumerate() {
                for push in 0..pushes {
                    let at = now + ahead * push * push;
                    queue.push(Time(at), (number, push));
                    sorted.insert((at, number, push));
                }
                let until = now + horizon;
                while let Some((at, what)) = queue.pop(Time(until)) {
                    let (expected_at, number, push) = sorted.pop_first().unwrap();
                    prop_assert_eq!((at.0, what), (expected_at, (number, push)));
                    prop_assert!(at.0 >= now && queue.first_at().is_none_or(|next| next >= at));
                }
                prop_assert!(sorted.first().is_none_or(|first| first.0 > until));
                now = until;
            }
        }
    }
}
