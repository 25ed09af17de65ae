//! Detects persistent differences between the slot counts of a region and a cell.
//!
//! The two counts differ briefly during each trade. A region therefore adopts the cell's count only
//! after some rounds without a change. Under heavy trading that never happens, but the number of
//! slots in transfer varies. A difference that stays constant for several rounds is an error.

use std::collections::BTreeMap;

use crate::{Bidder, Cell};

/// Rounds for which a difference must stay constant.
const ROUNDS: u64 = 3;
/// Tracked differences. Overflow: further ones are repaired only after a quiet period.
const MISMATCHES_MAX: usize = 4_096;

/// The current differences, by bidder and cell.
#[derive(Debug, Default)]
pub(crate) struct Mismatches(BTreeMap<(Bidder, Cell), Mismatch>);

/// A difference and the consecutive rounds in which it was observed.
#[derive(Clone, Copy, Debug)]
struct Mismatch {
    /// The region's count minus the cell's count.
    more: i64,
    first: u64,
    last: u64,
}

impl Mismatches {
    /// Records that the region counts `more` extra slots in `round`. Returns whether the difference
    /// is persistent.
    pub(crate) fn persists(&mut self, of: (Bidder, Cell), more: i64, round: u64) -> bool {
        let known = self.0.get(&of);
        let same = known.filter(|seen| seen.more == more && round <= seen.last + 1);
        let first = same.map_or(round, |seen| seen.first);
        if known.is_some() || self.0.len() < MISMATCHES_MAX {
            let last = round;
            self.0.insert(of, Mismatch { more, first, last });
        }
        round >= first + ROUNDS
    }

    /// Removes a difference that was repaired.
    pub(crate) fn remove(&mut self, of: (Bidder, Cell)) {
        self.0.remove(&of);
    }

    /// Removes differences last observed before `round`.
    pub(crate) fn forget(&mut self, round: u64) {
        self.0.retain(|_, seen| seen.last >= round);
    }
}

#[cfg(test)]
mod tests {
    use opus_core::OverlayId;

    use super::*;
    use crate::Region;

    #[test]
    fn only_a_constant_difference_persists() {
        let bidder = Bidder {
            region: Region::default(),
            app: OverlayId(1),
        };
        let mut mismatches = Mismatches::default();
        let mut persists = |more, round| mismatches.persists((bidder, Cell(7)), more, round);
        assert!(!persists(3, 1));
        assert_eq!(
            [2, 3, 3, 4, 5].map(|round| persists(2, round)),
            [false, false, false, false, true]
        );
        assert_eq!(
            [7, 8, 9, 10].map(|round| persists(2, round)),
            [false, false, false, true]
        );
        mismatches.remove((bidder, Cell(7)));
        assert!(
            !mismatches.persists((bidder, Cell(7)), 2, 11),
            "the count of rounds restarts"
        );
        mismatches.forget(12);
        assert!(mismatches.0.is_empty());
    }
}
