//! Sliding-window duplicate detection for a timed flow.
//!
//! The window covers the W sequence numbers up to the highest one seen, `top`. A number at or below
//! `top - W` is *old*. With W >= burst + rate x deadline, an old frame has missed its deadline, so
//! dropping it loses nothing.
//!
//! The window never resets or wraps: a restarted source continues at `boots << 40 | 1`, which is
//! far ahead. Sequence numbers are independent of plans, so a plan change needs no action here.

use std::time::Duration;

/// Minimum window size in bits.
const BITS_MIN: u64 = 1_024;

/// Result of [`Dedup::mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DedupResult {
    /// The first copy of the frame.
    First,
    /// A duplicate.
    Duplicate,
    /// Older than the window, and therefore past its deadline.
    Old,
}

/// The highest sequence number seen, and one bit for each of the W numbers up to it.
///
/// Takes 24 + W / 8 bytes. Source: Opus 3.4, "unique identifiers".
#[derive(Clone, Debug)]
pub struct Dedup {
    /// Highest sequence number seen; 0 before the first frame.
    top: u64,
    /// `W / 64` words. Sequence number s has bit `s mod W`; bits for numbers above `top` are zero.
    words: Box<[u64]>,
}

impl Dedup {
    /// Maximum window size in bits: 8 KiB per flow.
    pub(crate) const BITS_MAX: u64 = 65_536;

    /// A window of `bits`, rounded up to a power of two from 1,024 to 65,536.
    pub fn new(bits: u64) -> Self {
        let bits = bits.clamp(BITS_MIN, Self::BITS_MAX).next_power_of_two();
        Self {
            top: 0,
            words: vec![0; usize::try_from(bits / 64).expect("at most 1,024")].into_boxed_slice(),
        }
    }

    /// Window size for `deadline` at 10,000 frames/s, which exceeds any flow in practice.
    pub(crate) fn bits_for(deadline: Duration) -> u64 {
        u64::try_from(deadline.as_millis())
            .unwrap_or(u64::MAX)
            .saturating_mul(10)
    }

    /// The window size W.
    pub(crate) fn bits(&self) -> u64 {
        self.words.len() as u64 * 64
    }

    /// Highest sequence number seen; 0 before the first frame.
    pub fn top(&self) -> u64 {
        self.top
    }

    /// Whether marking `seq` would discard the whole window. That is a restart, or a forgery that
    /// would make all later frames old, so the caller verifies the tag first.
    pub(crate) fn is_jump(&self, seq: u64) -> bool {
        seq.saturating_sub(self.top) >= self.bits()
    }

    /// Bitmap of the 64 sequence numbers before `seq`, with `seq - 1` in the lowest bit. Returns 0
    /// if `seq` exceeds `top + 1`.
    pub(crate) fn before(&self, seq: u64) -> u64 {
        let oldest = self.top.saturating_add(1).saturating_sub(self.bits());
        let known = seq.saturating_sub(oldest).min(64);
        if known == 0 || seq > self.top.saturating_add(1) {
            return 0;
        }
        // The bits span two words. If they fit in one, `high` is shifted out entirely.
        let first = seq.wrapping_sub(64);
        let low = self.words[self.at(first).0] >> (first & 63);
        let high = self.words[self.at(seq - 1).0] << 1 << (63 - (first & 63));
        let unknown = 64 - known;
        ((low | high) >> unknown << unknown).reverse_bits()
    }

    /// Grows the window to at least `bits`, keeping its contents.
    pub(crate) fn widen(&mut self, bits: u64) {
        let mut wide = Self::new(bits);
        if wide.bits() <= self.bits() {
            return;
        }
        wide.top = self.top;
        for seq in self.top.saturating_sub(self.bits() - 1)..=self.top {
            let (word, bit) = self.at(seq);
            if self.words[word] & bit != 0 {
                wide.set(seq);
            }
        }
        *self = wide;
    }

    /// Whether [`Self::mark`] would find a first copy.
    pub(crate) fn is_new(&self, seq: u64) -> bool {
        let (word, bit) = self.at(seq);
        seq > self.top || (self.top - seq < self.bits() && self.words[word] & bit == 0)
    }

    /// Marks `seq` as seen.
    pub fn mark(&mut self, seq: u64) -> DedupResult {
        if seq > self.top {
            self.advance(seq);
            self.set(seq);
            return DedupResult::First;
        }
        if self.top - seq >= self.bits() {
            return DedupResult::Old;
        }
        let (word, bit) = self.at(seq);
        if self.words[word] & bit != 0 {
            return DedupResult::Duplicate;
        }
        self.set(seq);
        DedupResult::First
    }

    /// Moves `top` up to `seq` and clears the bits in between.
    fn advance(&mut self, seq: u64) {
        if self.is_jump(seq) {
            self.words.fill(0);
        } else {
            let next = self.top + 1;
            let below_next = (1 << (next & 63)) - 1;
            let above_seq = u64::MAX << (seq & 63) << 1;
            let (first, last) = (next >> 6, seq >> 6);
            if first == last {
                self.keep(first, below_next | above_seq);
            } else {
                self.keep(first, below_next);
                (first + 1..last).for_each(|word| self.keep(word, 0));
                self.keep(last, above_seq);
            }
        }
        self.top = seq;
    }

    /// Masks the word that starts at sequence number `64 * word` with `bits`.
    fn keep(&mut self, word: u64, bits: u64) {
        let (word, _) = self.at(word << 6);
        self.words[word] &= bits;
    }

    fn set(&mut self, seq: u64) {
        let (word, bit) = self.at(seq);
        self.words[word] |= bit;
    }

    /// Word index and bit mask of `seq`. W is a power of two, so no division is needed.
    fn at(&self, seq: u64) -> (usize, u64) {
        let word = (seq >> 6) as usize & (self.words.len() - 1);
        (word, 1 << (seq & 63))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use opus_core::Seed;
    use proptest::prelude::*;
    use rand::RngExt;

    use super::*;

    #[test]
    #[ignore = "slow"]
    fn accepts_each_frame_once_despite_reordering_and_duplicates() {
        let mut rng = Seed::new(opus_core::testing::test_seed(9))
            .derive("dedup", 0)
            .rng();
        let base = 5 << 40;
        let mut arrivals: Vec<(u64, u64)> = Vec::new();
        for seq in 1..=1_000_000_u64 {
            arrivals.push((seq * 2 + rng.random_range(0..1_024), base + seq));
            if rng.random_bool(0.02) {
                arrivals.push((seq * 2 + rng.random_range(0..1_024), base + seq));
            }
        }
        arrivals.sort_unstable();
        let copies = arrivals.len();
        let mut window = Dedup::new(1_024);
        let mut first = vec![0_u8; 1_000_001];
        let mut again = 0;
        for (_, seq) in arrivals {
            match window.mark(seq) {
                DedupResult::First => first[usize::try_from(seq - base).unwrap()] += 1,
                DedupResult::Duplicate => again += 1,
                DedupResult::Old => panic!("frame {seq} is in time but classified as old"),
            }
        }
        assert!(first[1..].iter().all(|&n| n == 1));
        assert_eq!(again, copies - 1_000_000);
    }

    #[test]
    fn widening_preserves_seen_frames() {
        let mut window = Dedup::new(1_024);
        let first = 5 << 40;
        (first..first + 3_000).step_by(3).for_each(|seq| {
            window.mark(seq);
        });
        window.widen(4_000);
        assert_eq!(window.bits(), 4_096);
        assert_eq!(window.before(first + 2_997), 0x4924_9249_2492_4924);
        for seq in first + 2_000..first + 2_998 {
            let expected = if (seq - first) % 3 == 0 {
                DedupResult::Duplicate
            } else {
                DedupResult::First
            };
            assert_eq!(window.mark(seq), expected);
        }
        assert_eq!(Dedup::new(1_024).before(5), 0);
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn preceding_bitmap_matches_a_reference_set(
            start in prop::sample::select(vec![0, 1, 60, 1_000, 1 << 40 | 1]),
            steps in prop::collection::vec(1_u64..40, 1..200),
        ) {
            let mut window = Dedup::new(1_024);
            let (mut seen, mut top) = (BTreeSet::new(), start);
            for step in steps {
                top += step;
                window.mark(top);
                seen.insert(top);
            }
            for seq in top.saturating_sub(1_200)..top + 3 {
                let is_here = |back: &u64| {
                    let other = seq.checked_sub(*back);
                    let is_known = |other: &u64| top - other < 1_024 && seen.contains(other);
                    seq <= top + 1 && other.as_ref().is_some_and(is_known)
                };
                let here = (1..=64).filter(is_here);
                let expected = here.fold(0, |bits, back| bits | 1 << (back - 1));
                prop_assert_eq!(window.before(seq), expected, "{}", seq);
            }
        }

        /// Takes small and large steps in both directions, including jumps past the window.
        #[test]
        fn window_matches_a_reference_set(
            start in prop::sample::select(vec![0, 1, 63, 1 << 40 | 1, u64::MAX - 9_000]),
            steps in prop::collection::vec(
                prop_oneof![-3_i64..70, -1_100_i64..1_100, 900_i64..1_200], 1..200
            ),
        ) {
            let mut window = Dedup::new(1_024);
            let (mut seen, mut top, mut seq) = (BTreeSet::new(), 0_u64, start);
            for step in steps {
                seq = seq.saturating_add_signed(step);
                let expected = if top.saturating_sub(seq) >= 1_024 {
                    DedupResult::Old
                } else if seen.insert(seq) {
                    DedupResult::First
                } else {
                    DedupResult::Duplicate
                };
                prop_assert_eq!(window.mark(seq), expected, "{}", seq);
                top = top.max(seq);
            }
        }
    }

    #[test]
    fn windows_of_65_536_flows_fit_in_16_megabytes() {
        let window = Dedup::new(1_024);
        // The allocator adds 16 bytes per allocation.
        let bytes = size_of::<Dedup>() + window.words.len() * 8 + 16;
        assert!(65_536 * bytes <= 16_000_000, "{bytes} bytes each");
    }

    #[test]
    fn restart_makes_earlier_frames_old() {
        let mut window = Dedup::new(1_024);
        assert_eq!(window.mark(1 << 40 | 1), DedupResult::First);
        assert!(window.is_jump(2 << 40 | 1));
        assert_eq!(window.mark(2 << 40 | 1), DedupResult::First);
        assert_eq!(window.mark(1 << 40 | 1), DedupResult::Old);
        assert_eq!(window.mark(2 << 40 | 1), DedupResult::Duplicate);
    }

    #[test]
    fn window_boundary_is_exact() {
        let mut window = Dedup::new(1_024);
        assert_eq!(window.mark(5_000), DedupResult::First);
        assert_eq!(window.mark(5_000 - 1_023), DedupResult::First);
        assert_eq!(window.mark(5_000 - 1_024), DedupResult::Old);
        assert_eq!(window.mark(u64::MAX), DedupResult::First);
        assert_eq!(window.mark(u64::MAX), DedupResult::Duplicate);
    }

    #[test]
    fn size_is_a_clamped_power_of_two() {
        assert_eq!(Dedup::new(1).bits(), 1_024);
        assert_eq!(Dedup::new(4_000).bits(), 4_096);
        assert_eq!(Dedup::new(u64::MAX).bits(), 65_536);
        assert_eq!(Dedup::bits_for(Duration::from_millis(400)), 4_000);
    }
}
