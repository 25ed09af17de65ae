//! Explains why an application has or lacks slots in a cell.
//!
//! The explanation compares the marginal value of the next slot with the cell's price. It needs
//! only prices and no allotment, so it also works for an application that is not running yet.
//!
//! Source: Opus 3.2: in equilibrium, the common marginal utility is the price.

use std::fmt;

use crate::{
    money::Micro,
    terms::{Part, Terms, Worth},
};

/// An application's demand and holdings in a region.
#[derive(Clone, Copy, Debug)]
pub struct Want<'a> {
    /// Its utility curve and service model.
    pub worth: &'a Worth,
    /// Its terms.
    pub terms: &'a Terms,
    /// The region's part of them.
    pub part: Part,
    /// Slots' worth of requests, 0 or more.
    pub demand: f64,
    /// Slots that it has for the region, in all cells.
    pub slots: u64,
}

/// A cell from the perspective of an application's region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellOffer {
    /// Slots that the application holds there.
    pub held: u64,
    /// Delay cost per slot; `None` if the cell is down or cannot serve the region.
    pub delay_cost: Option<Micro>,
    /// Price of a slot, including the reserve.
    pub price: Micro,
}

/// The kind of explanation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Why {
    /// It has slots there.
    Held,
    /// The next slot is not worth more than it costs.
    BelowPrice,
    /// The next slot is worth its price, but the application's ceiling forbids it.
    Ceiling,
    /// The region has no demand for the application.
    NoDemand,
    /// The cell is down or too far away.
    NoCell,
}

/// An explanation with its figures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason {
    /// The kind of explanation.
    pub why: Why,
    /// Marginal value of one more slot, minus the delay cost; `None` without a cell.
    pub value: Option<Micro>,
    /// Price of that slot.
    pub price: Option<Micro>,
}

impl Reason {
    /// The explanation if no cell can serve any region.
    pub const NO_CELL: Self = Self {
        why: Why::NoCell,
        value: None,
        price: None,
    };

    /// Explains the situation of `want` in the cell `cell`.
    pub fn new(want: &Want<'_>, cell: &CellOffer) -> Self {
        let Some(delay_cost) = cell.delay_cost else {
            return Self::NO_CELL;
        };
        let worth = want.worth.next(want.slots, want.demand);
        let allowed = worth.min(want.terms.price_max.unwrap_or(Micro::MAX));
        let is_full = want.part.ceiling.is_some_and(|slots| want.slots >= slots);
        let buys = |worth: Micro| worth - delay_cost > cell.price;
        let why = if cell.held > 0 {
            Why::Held
        } else if want.demand <= 0.0 {
            Why::NoDemand
        } else if buys(worth) && (is_full || !buys(allowed)) {
            Why::Ceiling
        } else {
            Why::BelowPrice
        };
        Self {
            why,
            value: Some(worth - delay_cost),
            price: Some(cell.price),
        }
    }

    /// The amount by which the price exceeds the marginal value, or 0.
    pub fn short_by(&self) -> Option<Micro> {
        Some((self.price? - self.value?).max(0))
    }

    /// Picks one explanation for all regions: a region that holds slots, or else the smallest
    /// shortfall.
    pub fn of_all(reasons: impl IntoIterator<Item = Self>) -> Option<Self> {
        let order = |reason: &Self| (reason.why, reason.short_by().unwrap_or(Micro::MAX));
        reasons.into_iter().min_by_key(order)
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Held => "held",
            Self::BelowPrice => "below-price",
            Self::Ceiling => "ceiling",
            Self::NoDemand => "no-demand",
            Self::NoCell => "no-cell",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        service::Service,
        utility::{Curve, Shape},
    };

    fn worth() -> Worth {
        let points = Shape::Pwl(vec![(0.0, 0.0), (0.5, 0.8), (1.0, 1.0)]);
        Worth {
            curve: Curve {
                shape: points,
                scale: 1.0,
                cap: 1.0,
            },
            service: Service::Linear,
        }
    }

    fn reason(terms: &Terms, slots: u64, cell: CellOffer) -> Reason {
        let worth = worth();
        let want = Want {
            worth: &worth,
            terms,
            part: terms.parts(&[4.0])[0],
            demand: 4.0,
            slots,
        };
        Reason::new(&want, &cell)
    }

    const CELL: CellOffer = CellOffer {
        held: 0,
        delay_cost: Some(100_000),
        price: 500_000,
    };

    #[test]
    fn reports_the_gap_between_value_and_price() {
        let terms = Terms::default();
        // The third slot adds 0.4, less 0.1 for the delay.
        let short = reason(&terms, 2, CELL);
        let values = (short.why, short.value, short.short_by());
        assert_eq!(values, (Why::BelowPrice, Some(300_000), Some(200_000)));
        let held = reason(&terms, 2, CellOffer { held: 1, ..CELL });
        assert_eq!((held.why, held.short_by()), (Why::Held, Some(200_000)));
        assert_eq!(Reason::of_all([short, held]), Some(held));
    }

    #[test]
    fn a_ceiling_is_named_where_a_slot_would_pay() {
        let mut terms = Terms {
            ceiling: Some(1),
            ..Terms::default()
        };
        assert_eq!(reason(&terms, 1, CELL).why, Why::Ceiling);
        assert_eq!(reason(&terms, 2, CELL).why, Why::BelowPrice);
        (terms.ceiling, terms.price_max) = (None, Some(550_000));
        assert_eq!(reason(&terms, 1, CELL).why, Why::Ceiling);
    }

    #[test]
    fn without_a_cell_there_is_no_price() {
        let cell = CellOffer {
            delay_cost: None,
            ..CELL
        };
        let reason = reason(&Terms::default(), 0, cell);
        assert_eq!((reason.why, reason.short_by()), (Why::NoCell, None));
    }
}
