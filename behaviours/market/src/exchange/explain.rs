//! Why a pair has what it has, and what one slot more would take: plain data for who asks.

use crate::{Cell, Money, Pair, exchange::Market};

/// A pair beside all cells in its reach, as its agent knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// Slots in all; those that were bought and are not handed over yet count.
    pub slots: u32,
    /// What the next slot is worth per second, delay not taken off; for a floor with its raise.
    pub next: Money,
    /// Every cell that the pair may use and that is known, rising by cell.
    pub offers: Vec<Offer>,
}

/// What a cell is to a pair. The pair buys there if `value` is above `ask`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// Which.
    pub cell: Cell,
    /// Slots that the pair holds there.
    pub held: u32,
    /// What a slot there loses by delay, per second.
    pub delay: Money,
    /// What a slot costs there by the last word of the cell; [`Money::NEVER`]: none is for sale.
    pub ask: Money,
    /// What the pair's next slot would bring there, less delay.
    pub value: Money,
    /// Who would make room, at that price: by moving, or by giving a slot up. `None`: a slot is
    /// free, or none is for sale. It may be the pair itself.
    pub displaced: Option<Pair>,
    /// Whether nothing was heard of the cell for [`crate::exchange::Config::silent_rounds`].
    pub silent: bool,
}

impl Market {
    /// Why `pair` has what it has. `None`: it is not known here. Nothing is changed.
    pub fn explain(&self, pair: Pair) -> Option<Standing> {
        let holding = &self.buyers.get(&pair)?.holding;
        let next = holding.marginal(holding.slots().saturating_add(1));
        let offers = self.views.along(holding.costs());
        let offers = offers.map(|(cell, delay, view)| Offer {
            cell,
            held: holding.held_in(cell),
            delay,
            ask: view.quote.asks.last(),
            value: next - delay,
            displaced: view.quote.leaves,
            silent: cell != self.local.cell && self.is_silent(cell),
        });
        Some(Standing {
            slots: holding.slots(),
            next,
            offers: offers.collect(),
        })
    }
}
