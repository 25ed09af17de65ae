//! Chooses the piece to request from a partner: a rare one at random, with a lean to old ones.
//!
//! Rare pieces give a node something that its partners lack. Old ones let programs read on.

use std::ops::Range;

use opus_core::Rng;
use rand::RngExt;

use crate::{
    flow::CrowdFlow,
    parity::ParityGroup,
    rank::Stripe,
    set::{PieceSet, mask},
};

/// Degrees of rarity. The last one has all pieces with at least that many other holders.
const DEGREES: usize = 4;
/// An assistant could not pass on a piece with more holders often enough.
const RARE_DEGREES: usize = 3;
/// The choice within a degree is among this many of its oldest pieces.
const CHOICES: usize = 16;
/// A piece with one holder fewer may lie this many pieces further on.
const RARITY_PIECES: u64 = 96;
/// Maximum words with missing pieces that one choice examines.
const WORDS_MAX: usize = 16;

/// What a node knows when it chooses.
#[derive(Debug)]
pub(crate) struct Choice<'a> {
    pub(crate) flow: &'a CrowdFlow,
    /// The numbers to search, from `offers`.
    pub(crate) range: Range<u64>,
    pub(crate) offers: &'a PieceSet,
    /// The parity among them.
    pub(crate) groups: &'a [ParityGroup],
    /// Present while the node assists. It then takes only rare pieces of this stripe.
    pub(crate) stripe: Option<Stripe>,
    /// The offers of the other reliable partners.
    pub(crate) others: &'a [&'a PieceSet],
    /// Pieces in any of these sets are left to other partners.
    pub(crate) spared: &'a [&'a PieceSet],
    /// Pieces that this partner still owes, although they are overdue.
    pub(crate) overdue: &'a [u64],
}

impl Choice<'_> {
    /// Returns the next piece to request. Without `is_ordered`, old pieces have no advantage.
    pub(crate) fn pick(&self, is_ordered: bool, rng: &mut Rng) -> Option<u64> {
        let is_open = |&number: &u64| {
            self.offered(number / 64) >> (number % 64) & 1 == 1 && self.is_free(number)
        };
        if let Some(urgent) = self.flow.urgent.iter().copied().find(is_open) {
            return Some(urgent);
        }
        if self.range.is_empty() {
            return None;
        }

        let (first, end) = (self.range.start / 64, self.range.end.div_ceil(64));
        let start = if is_ordered {
            first
        } else {
            rng.random_range(first..end)
        };
        let degrees = self.by_rarity((start..end).chain(first..start));

        let useful = if self.stripe.is_some() {
            RARE_DEGREES
        } else {
            DEGREES
        };
        let drawn = (0..)
            .zip(&degrees[..useful])
            .filter_map(|(degree, pieces)| {
                let last = pieces.len().checked_sub(1)?;
                let number = pieces[rng.random_range(0..=last)];
                let position = if is_ordered { number } else { 0 };
                Some((position + degree * RARITY_PIECES, number))
            });
        drawn.min().map(|(_, number)| number)
    }

    /// The first free pieces of each degree in the words `indices`.
    fn by_rarity(&self, indices: impl Iterator<Item = u64>) -> [Vec<u64>; DEGREES] {
        let missing = indices.filter_map(|index| {
            let lacking = mask(index, &self.range) & !self.flow.held.word(index);
            let bits = self.offered(index) & lacking;
            (bits != 0).then_some((index, bits))
        });

        let mut degrees: [Vec<u64>; DEGREES] = Default::default();
        for (index, bits) in missing.take(WORDS_MAX) {
            let at_least = self.holders(index);
            for (degree, pieces) in degrees.iter_mut().enumerate() {
                let mut left = bits & at_least[degree] & !at_least.get(degree + 1).unwrap_or(&0);
                while left != 0 && pieces.len() < CHOICES {
                    let number = 64 * index + u64::from(left.trailing_zeros());
                    left &= left - 1;
                    if self.is_free(number) {
                        pieces.push(number);
                    }
                }
            }
        }
        degrees
    }

    /// The pieces of word `index` that may be requested from this partner.
    fn offered(&self, index: u64) -> u64 {
        let spared = self.spared.iter();
        spared.fold(self.offers.word(index), |bits, set| bits & !set.word(index))
    }

    /// For each count, the pieces of word `index` that at least so many other partners offer.
    fn holders(&self, index: u64) -> [u64; DEGREES] {
        let mut at_least = [0; DEGREES];
        at_least[0] = u64::MAX;
        for other in self.others {
            let word = other.word(index);
            for count in (1..DEGREES).rev() {
                at_least[count] |= at_least[count - 1] & word;
            }
        }
        at_least
    }

    fn is_free(&self, number: u64) -> bool {
        !self.flow.requested.contains(&number)
            && self.stripe.is_none_or(|stripe| stripe.contains(number))
            && !self.overdue.contains(&number)
            && !self.flow.will_rebuild(number, self.groups)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Seed, Time};

    use super::*;
    use crate::kind::Bulk;

    const GROUP: ParityGroup = ParityGroup {
        parity: 13,
        count: 3,
    };

    fn pick(flow: &CrowdFlow, offers: &[u64], other: &[u64]) -> Option<u64> {
        let choice = Choice {
            flow,
            range: flow.wanted.clone(),
            offers: &offers.iter().copied().collect(),
            others: &[&other.iter().copied().collect()],
            groups: &[GROUP],
            stripe: None,
            spared: &[],
            overdue: &[3],
        };
        choice.pick(true, &mut Seed::new(1).rng())
    }

    fn flow() -> CrowdFlow {
        let mut flow = CrowdFlow::new(Time::ZERO, Bulk::File, NodeId::from_index(0));
        flow.wanted = 1..500;
        flow
    }

    #[test]
    fn rare_piece_wins_unless_it_lies_far_ahead() {
        assert_eq!(pick(&flow(), &[5, 50], &[5]), Some(50));
        assert_eq!(pick(&flow(), &[5, 400], &[5]), Some(5));
    }

    #[test]
    fn skips_held_requested_overdue_and_unwanted_pieces() {
        let mut flow = flow();
        flow.held.insert(1);
        flow.requested.insert(2);
        assert_eq!(pick(&flow, &[0, 1, 2, 3, 500], &[]), None);
    }

    #[test]
    fn parity_replaces_the_last_request_of_its_group() {
        let mut flow = flow();
        flow.parities.held.insert(13, GROUP);
        flow.held.insert(13);
        flow.held.insert(10);
        assert_eq!(pick(&flow, &[12], &[]), Some(12));

        flow.requested.insert(11);
        assert_eq!(pick(&flow, &[12], &[]), None);
        assert_eq!(pick(&flow, &[9], &[]), Some(9));
    }

    #[test]
    fn parity_is_requested_only_for_an_incomplete_group() {
        let mut flow = flow();
        flow.requested.extend([10, 11]);
        assert_eq!(pick(&flow, &[13], &[]), Some(13));

        flow.requested.insert(12);
        assert_eq!(pick(&flow, &[13], &[]), None);
    }

    #[test]
    fn stated_parity_counts_only_while_its_request_is_open() {
        let mut flow = flow();
        flow.requested.extend([10, 11]);
        flow.on_requested(13, &[GROUP]);
        assert_eq!(pick(&flow, &[12], &[]), None);

        // It has arrived, and is no parity.
        flow.requested.remove(&13);
        flow.held.insert(13);
        assert_eq!(pick(&flow, &[12], &[]), Some(12));
    }

    #[test]
    fn urgent_piece_goes_first() {
        let mut flow = flow();
        flow.hasten(400);
        assert_eq!(pick(&flow, &[5, 400], &[400]), Some(400));
    }
}
