//! Selects the remote cells whose prices a hub sends to a child. An agent cannot trade with all
//! cells.
//!
//! The cheapest cells come first. Among cells with similar prices, each recipient gets a different
//! sample, biased towards nearby cells. With the same sample everywhere, a flash crowd would fill a
//! few cells, move on to the next few, and reassign slots again and again.
//!
//! A report lists at most 32 cells, so only the cheapest cells below a large hub are visible
//! elsewhere.

use opus_core::NodeId;
use opus_model::OptionalPosition;

use super::wire::ListedCell;
use crate::{Cell, Money};

/// Bonus in price classes for a cell that the recipient already knows. A replacement must be at
/// least 29% cheaper, because each new cell forces a recomputation of marginal values.
const KNOWN_CELL_BONUS: u32 = 2;
/// Cells within this round-trip time are selected with equal probability.
const NEAR_US: u32 = 16_384;

/// The recipient of a price update.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recipient {
    pub(super) id: NodeId,
    pub(super) place: OptionalPosition,
}

/// Selects at most `max` of `cells`. `knows` returns whether the recipient already has a cell.
pub(super) fn choose<'a>(
    cells: impl Iterator<Item = &'a ListedCell>,
    recipient: Recipient,
    knows: impl Fn(Cell) -> bool,
    max: usize,
) -> Vec<&'a ListedCell> {
    let keyed = cells.map(|listed| {
        let price = listed.price;
        let class = class(price.quote.asks.last());
        let new = !knows(price.cell);
        let class = class.saturating_sub(if new { 0 } else { KNOWN_CELL_BONUS });
        ((class, new, rank(recipient, listed), price.cell), listed)
    });
    let mut keyed: Vec<_> = keyed.collect();
    keyed.sort_unstable_by_key(|&(key, _)| key);
    keyed.dedup_by_key(|&mut ((.., cell), _)| cell);
    let chosen = keyed.into_iter().take(max);
    chosen.map(|(_, listed)| listed).collect()
}

/// Returns the price class. Prices in one class differ by at most a quarter.
fn class(ask: Money) -> u32 {
    let ask = ask.0.max(1).unsigned_abs();
    let octave = ask.ilog2();
    let quarter = (ask << 2 >> octave) & 3;
    octave * 4 + u32::try_from(quarter).unwrap_or(0)
}

/// Returns a stable pseudo-random rank. The lowest ranks win, and distant cells rank higher.
fn rank(recipient: Recipient, listed: &ListedCell) -> u64 {
    let away_us = recipient.place.estimate_us(listed.place).max(NEAR_US);
    let mixed = (recipient.id.folded() ^ listed.price.cell.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    // Coordinates drift constantly, so the distance is rounded to a power of two.
    (mixed >> 32) << away_us.ilog2().min(31)
}
