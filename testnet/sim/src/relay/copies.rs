//! Copies of a long flow through the window that tells them apart.

use opus_core::Seed;
use opus_relay::{Dedup, Seen};
use rand::{RngExt, seq::SliceRandom};
use serde::{Deserialize, Serialize};

use super::outcome::CopyCounts;

/// Frames come up to so many places too early or too late.
const REORDER: u64 = 512;
/// Bits of the window: for half a second at 10,000 frames a second.
const WINDOW: u64 = 8_192;
/// One frame in fifty comes again.
const COPIES: u32 = 50;
/// Frames between two starts of the source, which make sequences jump ahead. Whole blocks: a start
/// takes longer than a frame is worth anything.
const LIFE: u64 = 2_048 * REORDER;

/// The trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Copies {
    /// Frames of the flow.
    pub frames: u32,
}

impl Copies {
    pub(super) const fn check(self) -> Result<(), (&'static str, &'static str)> {
        if self.frames == 0 {
            return Err(("frames", "is zero"));
        }
        Ok(())
    }

    pub(super) fn run(self, seed: Seed) -> CopyCounts {
        let mut rng = seed.derive("copies", 0).rng();
        let mut window = Dedup::new(WINDOW);
        let mut counts = CopyCounts::default();
        let mut block: Vec<u64> = Vec::new();
        // Copies come within the next block, among its frames.
        let mut again: Vec<u64> = Vec::new();
        let mut next = 0;
        while next < u64::from(self.frames) {
            let until = (next + REORDER).min(self.frames.into());
            block.clear();
            block.extend((next..until).map(sequence));
            let first = block.len();
            block.append(&mut again);
            // Positions tell first copies from others after the shuffle.
            let mut order: Vec<usize> = (0..block.len()).collect();
            order.shuffle(&mut rng);
            for at in order {
                let (seq, is_first) = (block[at], at < first);
                let verdict = window.mark(seq);
                counts.copies += 1;
                counts.taken_twice += u64::from(!is_first && verdict == Seen::First);
                counts.dropped_in_time += u64::from(is_first && verdict != Seen::First);
                if is_first && rng.random_ratio(1, COPIES) {
                    again.push(seq);
                }
            }
            next = until;
        }
        counts.frames = next;
        counts.restarts = (next - 1) / LIFE;
        counts
    }
}

/// Of the frame with this number: the source starts anew after each life.
const fn sequence(number: u64) -> u64 {
    (number / LIFE + 1) << 40 | (number % LIFE + 1)
}
