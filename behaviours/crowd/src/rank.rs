//! The order in which members are served during an overload.
//!
//! It is alike at all nodes, so the same members stay whole everywhere, instead of all losing a
//! part. Members with a faster line come first, since they feed the others.

use std::cmp::Reverse;

use opus_core::NodeId;

use crate::wire::{Feeding, Standing};

/// Among fewer rivals, no member makes way. The order alone keeps the first ones whole.
const RIVALS_MIN: u32 = 3;

/// A member's position among the partners that want the whole stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rank {
    pub(crate) ahead: u32,
    pub(crate) behind: u32,
    /// Whether a partner is pressed or tries to return.
    pub(crate) is_contested: bool,
}

impl Rank {
    pub(crate) fn among(
        member: NodeId,
        standing: Standing,
        partners: impl Iterator<Item = (NodeId, Standing)>,
    ) -> Self {
        let own = Place::of(member, standing);
        let mut rank = Self::default();
        for (peer, other) in partners.filter(|&(peer, _)| peer != member) {
            match other.feeding {
                Feeding::Fed | Feeding::Pressed if Place::of(peer, other) < own => rank.ahead += 1,
                Feeding::Fed | Feeding::Pressed => rank.behind += 1,
                Feeding::Assisting | Feeding::Returning => {}
            }
            rank.is_contested |= matches!(other.feeding, Feeding::Pressed | Feeding::Returning);
        }
        rank
    }

    pub(crate) const fn is_among_few(self) -> bool {
        self.ahead + self.behind < RIVALS_MIN
    }

    /// The share of the others that come later: 1 for the first member, and 0 for the last.
    pub(crate) fn lead(self) -> f64 {
        if self.ahead == 0 {
            return 1.0;
        }
        f64::from(self.behind) / f64::from(self.ahead + self.behind)
    }
}

/// The pieces that one assistant passes on. Without stripes, all would fetch the same new piece.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stripe {
    index: u64,
    count: u64,
}

impl Stripe {
    pub(crate) fn among(
        member: NodeId,
        partners: impl Iterator<Item = (NodeId, Standing)>,
    ) -> Self {
        let mut stripe = Self { index: 0, count: 1 };
        for (peer, _) in partners.filter(|(_, other)| other.feeding == Feeding::Assisting) {
            stripe.index += u64::from(peer < member);
            stripe.count += 1;
        }
        stripe
    }

    pub(crate) const fn contains(self, number: u64) -> bool {
        number % self.count == self.index
    }
}

/// Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// Whether the member serves nobody.
    is_idle: bool,
    grade: Reverse<u8>,
    lot: u64,
}

impl Place {
    fn of(member: NodeId, standing: Standing) -> Self {
        Self {
            is_idle: !standing.serves,
            grade: Reverse(standing.grade),
            lot: member.folded(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(index: u32, grade: u8, feeding: Feeding) -> (NodeId, Standing) {
        let standing = Standing {
            serves: true,
            feeding,
            grade,
            ..Standing::default()
        };
        (NodeId::from_index(index), standing)
    }

    #[test]
    fn faster_lines_come_first_and_idle_members_last() {
        let mut members = [
            member(1, 50, Feeding::Fed),
            member(2, 30, Feeding::Fed),
            member(3, 40, Feeding::Pressed),
            member(4, 60, Feeding::Assisting),
        ];
        members[0].1.serves = false;

        let ranks = members.map(|(id, standing)| Rank::among(id, standing, members.into_iter()));
        assert_eq!(ranks.map(|rank| rank.ahead)[..3], [2, 1, 0]);
        assert_eq!(
            ranks.map(|rank| rank.is_contested),
            [true, true, false, true]
        );
    }

    #[test]
    fn each_piece_has_one_assistant() {
        let members = [1, 2, 3].map(|index| member(index, 30, Feeding::Assisting));
        let stripes = members.map(|(id, _)| {
            Stripe::among(id, members.into_iter().filter(|&(other, _)| other != id))
        });

        for number in 0..6 {
            let holders = stripes.iter().filter(|stripe| stripe.contains(number));
            assert_eq!(holders.count(), 1, "piece {number}");
        }
    }
}
