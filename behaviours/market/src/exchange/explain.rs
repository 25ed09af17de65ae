//! Explains a bidder's allocation and the price of one more slot.

use crate::{Bidder, Cell, Money};

/// A bidder's position in all cells that it can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// Total slots, including purchases that are not handed over yet.
    pub slots: u32,
    /// The value per second of the next slot before delay costs, including the raise for a floor.
    pub next: Money,
    /// All known cells that the bidder may use, sorted by cell.
    pub offers: Vec<CellOption>,
}

/// One cell from the perspective of a bidder, which buys there if `value` exceeds `ask`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellOption {
    /// The cell.
    pub cell: Cell,
    /// Slots held in the cell.
    pub held: u32,
    /// The delay cost per slot and second.
    pub delay: Money,
    /// The last known price, or [`Money::NEVER`] if no slot is for sale.
    pub ask: Money,
    /// The value of the next slot in this cell, after the delay cost.
    pub value: Money,
    /// The holder that would move or give up a slot at that price, possibly the bidder itself.
    /// `None` if a slot is free or the cell is closed.
    pub displaced: Option<Bidder>,
    /// Whether the cell has been silent for [`crate::exchange::Config::silent_rounds`].
    pub silent: bool,
}
