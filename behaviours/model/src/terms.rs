//! Floors and ceilings of an application, and the marginal values that result.
//!
//! The table of an application in a region holds the value of each further slot. Values never
//! increase, so an allocator only needs the next entry. Terms affect only this table. A floor adds
//! a premium to its slots that outbids all other slots, and a ceiling truncates the table. Both
//! preserve the order.
//!
//! Source: Opus 3.2. The premiums implement a lexicographic order: tier 0 first, then 1, and so on.

use crate::{
    money::{Micro, SLOT_MAX, micro},
    service::Service,
    utility::Curve,
};

/// Maximum entries of a table, which exceeds any realistic allotment in one region.
pub const TABLE_MAX: usize = 65_536;

/// The weakest tier. An open network grants tiers 2 and 3.
pub const TIER_MAX: u8 = 3;

/// Premium of a floor slot, by tier. Each is a hundred times the next, and the last equals a value
/// of 1,000.
const PREMIUM: [Micro; 4] = [
    1_000_000_000_000_000,
    10_000_000_000_000,
    100_000_000_000,
    1_000_000_000,
];

/// The tier of a specification that sets none.
pub const TIER_DEFAULT: u8 = 2;

/// An application's utility curve and service model.
#[derive(Clone, Debug, PartialEq)]
pub struct Worth {
    /// Value per second by the share of demand served in time.
    pub curve: Curve,
    /// Maps slots and demand to that share.
    pub service: Service,
}

/// An application's terms, for all its regions together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Terms {
    /// Slots granted before any are allocated by value.
    pub floor: u64,
    /// Priority of the floor, from 0 (strongest) to [`TIER_MAX`].
    pub tier: u8,
    /// Maximum number of slots, unless the floor is higher.
    pub ceiling: Option<u64>,
    /// Maximum value of a slot.
    pub price_max: Option<Micro>,
}

/// The part of one region in an application's terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// Slots of the floor.
    pub floor: u64,
    /// Slots of the ceiling.
    pub ceiling: Option<u64>,
}

/// The marginal value of each slot to an application in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    worth: Vec<Micro>,
    floor: usize,
    premium: Micro,
}

impl Worth {
    /// The marginal value of one more slot after `slots`, at the given `demand`. Matches a
    /// [`Table`] without terms.
    pub fn next(&self, slots: u64, demand: f64) -> Micro {
        if demand.is_nan() || demand <= 0.0 {
            return 0;
        }
        let value = |slots: f64| demand * self.curve.gain(self.service.share(slots, demand));
        let before = if slots == 0 { 0.0 } else { value(slots as f64) };
        micro(value(slots as f64 + 1.0) - before)
    }
}

impl Terms {
    /// Splits the floor and ceiling among the regions in proportion to their demand.
    ///
    /// `demand`: slots, 0 or more, one a region. A region without demand has no part.
    pub fn parts(&self, demand: &[f64]) -> Vec<Part> {
        let floors = split(self.floor, demand);
        let ceilings = self.ceiling.map(|slots| split(slots, demand));
        floors
            .into_iter()
            .enumerate()
            .map(|(region, floor)| Part {
                floor,
                ceiling: ceilings.as_ref().map(|of| of[region]),
            })
            .collect()
    }

    /// The premium of a floor slot.
    fn premium(&self) -> Micro {
        PREMIUM[usize::from(self.tier.min(TIER_MAX))]
    }
}

impl Table {
    /// The table of an application in a region that demands `demand` slots, 0 or more.
    ///
    /// Entry `n` is `V(n) - V(n - 1)` in [`Micro`], with `V(n) = demand * u(share of n)`. Entries
    /// never increase. Beyond the floor, the table ends before the first entry that does not exceed
    /// `reserve_min`, the lowest reserve price of all cells. It has at most [`TABLE_MAX`] entries.
    pub fn new(worth: &Worth, terms: &Terms, part: Part, demand: f64, reserve_min: Micro) -> Self {
        let mut table = Self {
            worth: Vec::new(),
            floor: at_most(part.floor, TABLE_MAX),
            premium: terms.premium(),
        };
        if demand.is_nan() || demand <= 0.0 {
            return Self::default();
        }
        let length = match part.ceiling {
            Some(ceiling) => at_most(ceiling.max(part.floor), TABLE_MAX),
            None => TABLE_MAX,
        };
        let mut bound = terms.price_max.unwrap_or(SLOT_MAX);
        let (mut slots, mut before) = (0.0, 0.0);
        while table.worth.len() < length {
            slots += 1.0;
            let value = demand * worth.curve.gain(worth.service.share(slots, demand));
            // Rounding can make a difference increase where the curve is nearly linear.
            bound = bound.min(micro(value - before));
            if bound <= reserve_min && table.worth.len() >= table.floor {
                break;
            }
            table.worth.push(bound);
            before = value;
        }
        table
    }

    /// Number of entries.
    pub const fn len(&self) -> usize {
        self.worth.len()
    }

    /// Whether the table has no entries.
    pub const fn is_empty(&self) -> bool {
        self.worth.is_empty()
    }

    /// The marginal value of each slot in order, without the floor's premium.
    pub fn worth(&self) -> &[Micro] {
        &self.worth
    }

    /// Number of leading entries that belong to the floor.
    pub fn floor(&self) -> usize {
        self.floor.min(self.worth.len())
    }

    /// The bid for the slot at `position`, from 0: its value, plus the premium within the floor.
    /// `None` past the end.
    pub fn bid(&self, position: usize) -> Option<Micro> {
        let worth = *self.worth.get(position)?;
        let is_floor = position < self.floor;
        Some(if is_floor {
            worth + self.premium
        } else {
            worth
        })
    }

    /// The bids for all slots, in non-increasing order.
    pub fn bids(&self) -> impl Iterator<Item = Micro> + '_ {
        (0..self.len()).map_while(|position| self.bid(position))
    }
}

/// Splits `total` in proportion to `demand` by the largest remainder method. Ties go to the first.
///
/// Without any demand, all parts are 0. Source: Hamilton's method of apportionment.
pub fn split(total: u64, demand: &[f64]) -> Vec<u64> {
    let sum: f64 = demand.iter().sum();
    if total == 0 || sum.is_nan() || sum <= 0.0 {
        return vec![0; demand.len()];
    }
    let shares: Vec<f64> = demand.iter().map(|d| total as f64 * d / sum).collect();
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is whole, not negative, and saturates"
    )]
    let mut parts: Vec<u64> = shares.iter().map(|share| share.floor() as u64).collect();
    let given = parts
        .iter()
        .fold(0, |sum: u64, part| sum.saturating_add(*part));
    let mut order: Vec<usize> = (0..demand.len()).collect();
    let rest = |at: usize| shares[at] - shares[at].floor();
    order.sort_by(|&a, &b| rest(b).total_cmp(&rest(a)).then(a.cmp(&b)));
    for &region in order
        .iter()
        .take(at_most(total.saturating_sub(given), demand.len()))
    {
        parts[region] += 1;
    }
    parts
}

fn at_most(slots: u64, limit: usize) -> usize {
    usize::try_from(slots).map_or(limit, |slots| slots.min(limit))
}

#[cfg(test)]
mod tests;
