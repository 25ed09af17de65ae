//! Counts of a region and a cell that stay apart by as much.
//!
//! While slots change hands the two differ for a moment, and nobody is wrong. So a count is taken
//! over only once nothing has changed for some rounds. In a crisis that never comes, but what is on
//! its way is another number each time: *a difference that is the same round after round is an
//! error*.

use std::collections::BTreeMap;

use crate::{Cell, Pair};

/// Rounds for which a difference must have been the same.
const ROUNDS: u64 = 3;
/// Differences remembered. Overflow: further ones wait until nothing changes.
const APART_MAX: usize = 4_096;

/// What is known by pair and cell.
#[derive(Debug, Default)]
pub(crate) struct Apart(BTreeMap<(Pair, Cell), Seen>);

/// A difference, and in which rounds it was seen without a gap.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// How many slots more the region counts.
    more: i64,
    first: u64,
    last: u64,
}

impl Apart {
    /// Notes that the region counts so many slots `more` in `round`. Whether that has been so for
    /// long enough.
    pub(crate) fn lasts(&mut self, of: (Pair, Cell), more: i64, round: u64) -> bool {
        let known = self.0.get(&of);
        let same = known.filter(|seen| seen.more == more && round <= seen.last + 1);
        let first = same.map_or(round, |seen| seen.first);
        if known.is_some() || self.0.len() < APART_MAX {
            let last = round;
            self.0.insert(of, Seen { more, first, last });
        }
        round >= first + ROUNDS
    }

    /// The region takes over what the cell says.
    pub(crate) fn end(&mut self, of: (Pair, Cell)) {
        self.0.remove(&of);
    }

    /// Forgets what was not seen since `round`.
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
    fn only_a_difference_that_is_the_same_round_after_round_lasts() {
        let pair = Pair {
            region: Region::default(),
            app: OverlayId(1),
        };
        let mut apart = Apart::default();
        let mut lasts = |more, round| apart.lasts((pair, Cell(7)), more, round);
        assert!(!lasts(3, 1));
        assert_eq!(
            [2, 3, 3, 4, 5].map(|round| lasts(2, round)),
            [false, false, false, false, true]
        );
        assert_eq!(
            [7, 8, 9, 10].map(|round| lasts(2, round)),
            [false, false, false, true]
        );
        apart.end((pair, Cell(7)));
        assert!(!apart.lasts((pair, Cell(7)), 2, 11), "it begins anew");
        apart.forget(12);
        assert!(apart.0.is_empty());
    }
}
