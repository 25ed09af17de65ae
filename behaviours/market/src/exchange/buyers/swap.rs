//! Swaps: two bidders of one agent exchange cells if that lowers their total delay cost.
//!
//! A swap needs no price and no vote. Each cell only receives a transfer.

use std::collections::{BTreeMap, BTreeSet};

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

/// For each source and target cell: the highest delay cost that one slot saves, and its bidder.
type BestMoves = BTreeMap<(Cell, Cell), (Money, Bidder)>;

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
                buyer.map_or(0, |buyer| buyer.holding.free_in(cell))
            };
            let slots = open(one).min(open(other));
            let trade = calls::trade(ctx.local.cell, ctx.calls.next());
            let gain = Money(gain.0.saturating_mul(i64::from(slots)));
            ctx.local.event(Event::Traded { trade, gain });
            for (from, to, bidder) in [one, other] {
                if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
                    buyer.holding.leave(from, slots);
                    buyer.holding.arrive_by_promise((to, ctx.local.cell), slots);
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
        let mut best = BestMoves::new();
        let open = self
            .by_bidder
            .values()
            .flat_map(|buyer| buyer.holding.open());
        let open: BTreeSet<Cell> = open.collect();
        if open.len() < 2 {
            return best;
        }
        for (&bidder, buyer) in &self.by_bidder {
            let holding = &buyer.holding;
            for from in holding.open() {
                let here = holding.cost(from) - holding.move_cost;
                for &to in open.iter().filter(|&&to| to != from) {
                    let Some(cost) = holding.known_cost(to) else {
                        continue;
                    };
                    let gain = here - cost;
                    let most = best.entry((from, to)).or_insert((gain, bidder));
                    if gain > most.0 {
                        *most = (gain, bidder);
                    }
                }
            }
        }
        best
    }
}

/// Returns the gain per slot and both moves of the best swap that gains more than `gain_min`.
fn best_swap(ways: &BestMoves, gain_min: Money) -> Option<(Money, [SwapMove; 2])> {
    let both = ways.iter().filter_map(|(&(from, to), &(gain, bidder))| {
        let &(back, other) = ways.get(&(to, from)).filter(|_| from < to)?;
        let sum = gain + back;
        (sum > gain_min && bidder != other)
            .then_some((sum, [(from, to, bidder), (to, from, other)]))
    });
    both.max_by_key(|&(gain, [(from, to, _), _])| (gain, std::cmp::Reverse((from, to))))
}
