//! Swaps: two bidders of one agent exchange cells if that lowers their total delay cost.
//!
//! A swap needs no price and no vote. Each cell only receives a transfer.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Cell, Money, Pair,
    exchange::{
        calls,
        command::{Event, Moved},
        machine::Market,
    },
};

/// Swaps per round and agent. The rest follow in the next round.
const SWAPS_MAX: usize = 64;

/// For each source and target cell: the highest delay cost that one slot saves, and its bidder.
type BestMoves = BTreeMap<(Cell, Cell), (Money, Pair)>;

/// Source cell, target cell and bidder.
type SwapMove = (Cell, Cell, Pair);

impl Market {
    pub(crate) fn redeal(&mut self) {
        let gain_min = self.local.config.gain_min + self.local.config.gain_min;
        for _ in 0..SWAPS_MAX {
            let Some((gain, [one, other])) = best_swap(&self.ways(), gain_min) else {
                return;
            };
            let open = |(cell, _, pair): SwapMove| {
                let buyer = self.buyers.get(&pair);
                buyer.map_or(0, |buyer| buyer.holding.free_in(cell))
            };
            let slots = open(one).min(open(other));
            let trade = calls::trade(self.local.cell, self.calls.next());
            let gain = Money(gain.0.saturating_mul(i64::from(slots)));
            self.local.event(Event::Traded { trade, gain });
            for (from, to, pair) in [one, other] {
                if let Some(buyer) = self.buyers.get_mut(&pair) {
                    buyer.holding.leave(from, slots);
                    buyer
                        .holding
                        .arrive_by_promise((to, self.local.cell), slots);
                }
                self.local.event(Event::Moved(Moved {
                    trade,
                    pair,
                    from: Some(from),
                    to: Some(to),
                    slots,
                }));
            }
            self.give(one.0, one.2, Some(other.2), slots);
            self.give(other.0, other.2, Some(one.2), slots);
        }
    }

    /// Finds the best moves between cells with tradable slots. Other cells cannot take part in a
    /// swap.
    fn ways(&self) -> BestMoves {
        let mut best = BestMoves::new();
        let open = self.buyers.values().flat_map(|buyer| buyer.holding.open());
        let open: BTreeSet<Cell> = open.collect();
        if open.len() < 2 {
            return best;
        }
        for (&pair, buyer) in &self.buyers {
            let holding = &buyer.holding;
            for from in holding.open() {
                let here = holding.cost(from) - holding.move_cost;
                for &to in open.iter().filter(|&&to| to != from) {
                    let Some(cost) = holding.known_cost(to) else {
                        continue;
                    };
                    let gain = here - cost;
                    let most = best.entry((from, to)).or_insert((gain, pair));
                    if gain > most.0 {
                        *most = (gain, pair);
                    }
                }
            }
        }
        best
    }
}

/// Returns the gain per slot and both moves of the best swap that gains more than `gain_min`.
fn best_swap(ways: &BestMoves, gain_min: Money) -> Option<(Money, [SwapMove; 2])> {
    let both = ways.iter().filter_map(|(&(from, to), &(gain, pair))| {
        let &(back, other) = ways.get(&(to, from)).filter(|_| from < to)?;
        let sum = gain + back;
        (sum > gain_min && pair != other).then_some((sum, [(from, to, pair), (to, from, other)]))
    });
    both.max_by_key(|&(gain, [(from, to, _), _])| (gain, std::cmp::Reverse((from, to))))
}
