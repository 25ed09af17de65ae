//! Tests the deduplication window with a long flow of reordered and duplicated frames.

use opus_core::Seed;
use opus_relay::{Dedup, DedupResult};
use rand::{RngExt, seq::SliceRandom};
use serde::{Deserialize, Serialize};

use super::outcome::CopyCounts;
use crate::kind::{ScenarioError, ensure};

/// Maximum reordering distance in frames.
const REORDER: u64 = 512;
/// Window size in bits, which covers half a second at 10,000 frames per second.
const WINDOW: u64 = 8_192;
/// One frame in this many is duplicated.
const COPIES: u32 = 50;
/// Frames between source restarts, which make the sequence jump ahead. It is a whole number of
/// blocks, because a restart takes longer than any frame stays useful.
const FRAMES_PER_INCARNATION: u64 = 2_048 * REORDER;

/// Settings of the deduplication trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Copies {
    /// Frames of the flow.
    pub frames: u32,
}

impl Copies {
    pub(super) fn check(self) -> Result<(), ScenarioError> {
        ensure(self.frames > 0, "frames", "must be at least 1")
    }

    pub(super) fn run(self, seed: Seed) -> CopyCounts {
        let mut rng = seed.derive("copies", 0).rng();
        let mut window = Dedup::new(WINDOW);
        let mut counts = CopyCounts::default();
        let mut block: Vec<u64> = Vec::new();
        // Duplicates are mixed into the next block.
        let mut duplicates: Vec<u64> = Vec::new();
        let mut next = 0;
        while next < u64::from(self.frames) {
            let until = (next + REORDER).min(self.frames.into());
            block.clear();
            block.extend((next..until).map(sequence));
            let first = block.len();
            block.append(&mut duplicates);
            // Shuffle indices, so that first copies can still be distinguished from duplicates.
            let mut order: Vec<usize> = (0..block.len()).collect();
            order.shuffle(&mut rng);
            for at in order {
                let (seq, is_first) = (block[at], at < first);
                let result = window.mark(seq);
                counts.copies += 1;
                counts.taken_twice += u64::from(!is_first && result == DedupResult::First);
                counts.dropped_in_time += u64::from(is_first && result != DedupResult::First);
                if is_first && rng.random_ratio(1, COPIES) {
                    duplicates.push(seq);
                }
            }
            next = until;
        }
        counts.frames = next;
        counts.restarts = (next - 1) / FRAMES_PER_INCARNATION;
        counts
    }
}

/// Returns the sequence of frame `number`, taking source restarts into account.
const fn sequence(number: u64) -> u64 {
    (number / FRAMES_PER_INCARNATION + 1) << 40 | (number % FRAMES_PER_INCARNATION + 1)
}
