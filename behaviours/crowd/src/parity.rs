//! The parity of a stream: any one piece of a group follows from the others, so a member requests
//! one piece fewer.

use std::{
    collections::BTreeMap,
    ops::{Range, RangeInclusive},
};

use crate::set::PieceSet;

/// Maximum parity groups in an announcement. Overflow: the oldest are left out.
pub(crate) const GROUPS_MAX: usize = 8;

/// A piece of parity, and the data pieces just before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParityGroup {
    /// The number of the parity.
    pub parity: u64,
    /// The count of data pieces.
    pub count: u8,
}

impl ParityGroup {
    /// The numbers of the data pieces.
    pub const fn data(self) -> Range<u64> {
        self.parity.saturating_sub(self.count as u64)..self.parity
    }

    /// Whether piece `number` follows from the group's other pieces, given those that a node `has`.
    pub(crate) fn yields(self, number: u64, has: impl Fn(u64) -> bool) -> bool {
        let mut pieces = self.pieces();
        pieces.contains(&number) && pieces.all(|other| other == number || has(other))
    }

    const fn pieces(self) -> RangeInclusive<u64> {
        self.data().start..=self.parity
    }
}

/// The parity groups that a node knows of one stream. Bounded by its pieces and requests.
#[derive(Debug, Default)]
pub(crate) struct Parities {
    /// The groups whose parity is held, by its number.
    pub(crate) held: BTreeMap<u64, ParityGroup>,
    /// The groups whose parity is requested, as its supplier has stated them. Each counts only
    /// while that request is in time, so a false one does no more harm than a withheld piece.
    pub(crate) expected: Vec<ParityGroup>,
}

impl Parities {
    /// The group of piece `number`, if its parity is held.
    pub(crate) fn group_of(&self, number: u64) -> Option<ParityGroup> {
        let (_, &group) = self.held.range(number..).next()?;
        (group.data().start <= number).then_some(group)
    }

    /// The latest groups whose parity is among `offers`, and which a partner that `has` these
    /// pieces may still request.
    pub(crate) fn open_groups(
        &self,
        offers: &PieceSet,
        has: impl Fn(u64) -> bool,
    ) -> Vec<ParityGroup> {
        let is_open = |group: &ParityGroup| {
            let is_passed = has(group.parity + 1) && group.data().all(&has);
            offers.contains(group.parity) && !has(group.parity) && !is_passed
        };
        self.held
            .values()
            .rev()
            .copied()
            .filter(is_open)
            .take(GROUPS_MAX)
            .collect()
    }
}

/// How a partner has come by a piece, as far as its offers show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holding {
    Lacking,
    /// It has all data of the group, which it could get without this piece.
    Implied,
    Received,
}

impl Holding {
    pub(crate) fn of(
        number: u64,
        group: Option<ParityGroup>,
        offers: impl Fn(u64) -> bool,
    ) -> Self {
        let is_parity = group.is_some_and(|group| group.parity == number);
        let is_implied = group.is_some_and(|group| group.yields(number, &offers));

        // Members rebuild data, but never parity.
        if offers(number) && (is_parity || !is_implied) {
            Self::Received
        } else if is_implied {
            Self::Implied
        } else {
            Self::Lacking
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_yields_only_its_single_missing_piece() {
        let group = ParityGroup {
            parity: 13,
            count: 3,
        };

        for missing in 9..15 {
            let yields = group.yields(missing, |number| number != missing);
            assert_eq!(yields, (10..=13).contains(&missing), "{missing}");
        }
        assert!(!group.yields(12, |number| number < 12));
    }
}
