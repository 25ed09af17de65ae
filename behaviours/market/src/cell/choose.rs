//! Which cells elsewhere somebody hears of: nobody can trade with all.
//!
//! The cheapest, and *of those that ask alike each hears of others*. If all heard of the same few,
//! a crowd would run for these, fill them, hear of the next few and run for those: slots would
//! change hands again and again. Near ones are drawn more often. (Of more than 32 cells below one
//! hub, the others hear of the cheapest alone: a report names no more.)

use opus_core::NodeId;
use opus_model::Place;

use super::wire::Listed;
use crate::{Cell, Money};

/// A cell that is known stays until another asks at least 29 % less, which is more classes than
/// this: each that comes costs new tables.
const STAYS: u32 = 2;
/// Cells nearer than this are drawn alike.
const NEAR_US: u32 = 16_384;

/// Who hears of cells.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hearer {
    pub(super) id: NodeId,
    pub(super) place: Place,
}

/// At most `most` of `cells` for `hearer`, who `knows` some already.
pub(super) fn choose<'a>(
    cells: impl Iterator<Item = &'a Listed>,
    hearer: Hearer,
    knows: impl Fn(Cell) -> bool,
    most: usize,
) -> Vec<&'a Listed> {
    let keyed = cells.map(|listed| {
        let price = listed.price;
        let class = class(price.quote.asks.last());
        let new = !knows(price.cell);
        let class = class.saturating_sub(if new { 0 } else { STAYS });
        ((class, new, lot(hearer, listed), price.cell), listed)
    });
    let mut keyed: Vec<_> = keyed.collect();
    keyed.sort_unstable_by_key(|&(key, _)| key);
    keyed.dedup_by_key(|&mut ((.., cell), _)| cell);
    let chosen = keyed.into_iter().take(most);
    chosen.map(|(_, listed)| listed).collect()
}

/// Prices of one class differ by a quarter at most.
fn class(ask: Money) -> u32 {
    let ask = ask.0.max(1).unsigned_abs();
    let octave = ask.ilog2();
    let quarter = (ask << 2 >> octave) & 3;
    octave * 4 + u32::try_from(quarter).unwrap_or(0)
}

/// A lot that is the same each time: the lowest win, and those of far cells are higher.
fn lot(hearer: Hearer, listed: &Listed) -> u64 {
    let away_us = hearer.place.estimate_us(listed.place).max(NEAR_US);
    let mixed = (hearer.id.folded() ^ listed.price.cell.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    // Coordinates never rest: only a distance of twice as much is another one.
    (mixed >> 32) << away_us.ilog2().min(31)
}
