//! Swaps: two bidders of one agent exchange cells if that lowers their total delay cost.
//!
//! A swap needs no price and no vote. Each cell only receives a transfer.

use std::cmp::Reverse;

use super::Buyers;
use crate::{
    Bidder, Cell, Money,
    exchange::{
        calls,
        command::{Event, Moved},
        ctx::ExchangeCtx,
    },
};

/// Swaps per round and agent. The rest follow in the next round.
const SWAPS_MAX: usize = 64;

/// The best moves between the cells with tradable slots.
struct BestMoves {
    /// In ascending order.
    cells: Vec<Cell>,
    /// One row per source cell and one column per target cell: the highest delay cost that one slot
    /// saves, and its bidder.
    moves: Vec<Option<(Money, Bidder)>>,
}

/// Source cell, target cell and bidder.
type SwapMove = (Cell, Cell, Bidder);

impl Buyers {
    /// Performs the most profitable swaps of this round.
    pub(crate) fn swap_cells(&mut self, ctx: &mut ExchangeCtx) {
        let gain_min = ctx.local.config.gain_min + ctx.local.config.gain_min;
        for _ in 0..SWAPS_MAX {
            let Some((gain, [one, other])) = best_swap(&self.best_moves(), gain_min) else {
                return;
            };
            let open = |(cell, _, bidder): SwapMove| {
                let buyer = self.by_bidder.get(&bidder);
                buyer.map_or(0, |buyer| {
                    buyer.holding.free_in(cell).min(buyer.holding.movable())
                })
            };
            let slots = open(one).min(open(other));
            let trade = calls::trade(ctx.local.cell, ctx.calls.next());
            let gain = Money(gain.0.saturating_mul(i64::from(slots)));
            ctx.local.event(Event::Traded { trade, gain });
            for (from, to, bidder) in [one, other] {
                if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
                    buyer.holding.leave(from, slots);
                    buyer.holding.arrive_by_promise(to, slots);
                }
                ctx.local.event(Event::Moved(Moved {
                    trade,
                    bidder,
                    from: Some(from),
                    to: Some(to),
                    slots,
                }));
            }
            ctx.transfer(one.0, one.2, Some(other.2), slots);
            ctx.transfer(other.0, other.2, Some(one.2), slots);
        }
    }

    /// Finds the best moves between cells with tradable slots. Other cells cannot take part in a
    /// swap.
    fn best_moves(&self) -> BestMoves {
        let buyers = self.by_bidder.values();
        let mut cells: Vec<Cell> = buyers.flat_map(|buyer| buyer.holding.open()).collect();
        cells.sort_unstable();
        cells.dedup();
        let mut moves: Vec<Option<(Money, Bidder)>> = vec![None; cells.len() * cells.len()];
        let mut costs: Vec<Option<Money>> = Vec::new();
        for (&bidder, buyer) in self.by_bidder.iter().filter(|_| cells.len() > 1) {
            let holding = &buyer.holding;
            if holding.movable() == 0 {
                continue;
            }
            costs.clear();
            for from in holding.open() {
                if costs.is_empty() {
                    costs.extend(cells.iter().map(|&to| holding.known_cost(to)));
                }
                let here = holding.cost(from) - holding.move_cost;
                let row = cells.partition_point(|&cell| cell < from) * cells.len();
                for (best, cost) in moves[row..].iter_mut().zip(&costs) {
                    if let Some(gain) = cost.map(|cost| here - cost)
                        && best.is_none_or(|(most, _)| gain > most)
                    {
                        *best = Some((gain, bidder));
                    }
                }
            }
        }
        BestMoves { cells, moves }
    }
}

/// Returns the gain per slot and both moves of the best swap that gains more than `gain_min`.
fn best_swap(best: &BestMoves, gain_min: Money) -> Option<(Money, [SwapMove; 2])> {
    let count = best.cells.len();
    let pairs = (0..count).flat_map(|one| (one + 1..count).map(move |other| (one, other)));
    let both = pairs.filter_map(|(row, column)| {
        let (gain, bidder) = best.moves[row * count + column]?;
        let (back, other) = best.moves[column * count + row]?;
        let (from, to, sum) = (best.cells[row], best.cells[column], gain + back);
        (sum > gain_min && bidder != other)
            .then_some((sum, [(from, to, bidder), (to, from, other)]))
    });
    both.max_by_key(|&(gain, [(from, to, _), _])| (gain, Reverse((from, to))))
}
