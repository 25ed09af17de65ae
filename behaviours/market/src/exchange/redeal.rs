//! Two pairs of one agent exchange cells if both lose less delay together.
//!
//! No price and no other agent is asked: each cell is only told whose slots are whose.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Cell, Money, Pair,
    exchange::{
        calls,
        command::{Event, Moved},
        machine::Market,
    },
};

/// Exchanges in one round and agent; what is left comes in the next.
const EXCHANGES_MAX: usize = 64;

/// The most that one slot gains by less delay on a way between two cells, and whose it is.
type Best = BTreeMap<(Cell, Cell), (Money, Pair)>;

/// Where from, where to, who.
type Way = (Cell, Cell, Pair);

impl Market {
    pub(crate) fn redeal(&mut self) {
        let least = self.local.config.gain_min + self.local.config.gain_min;
        for _ in 0..EXCHANGES_MAX {
            let Some((gain, [one, other])) = exchange(&self.ways(), least) else {
                return;
            };
            let open = |(cell, _, pair): Way| {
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

    /// Between cells that somebody could leave: the others are no part of an exchange.
    fn ways(&self) -> Best {
        let mut best = Best::new();
        let open = self.buyers.values().flat_map(|buyer| buyer.holding.open());
        let open: BTreeSet<Cell> = open.collect();
        if open.len() < 2 {
            return best;
        }
        for (&pair, buyer) in &self.buyers {
            let holding = &buyer.holding;
            for from in holding.open() {
                let here = holding.cost(from) - holding.toll;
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

/// The best of all exchanges that gain more than `least`: what each slot gains, who moves where.
fn exchange(ways: &Best, least: Money) -> Option<(Money, [Way; 2])> {
    let both = ways.iter().filter_map(|(&(from, to), &(gain, pair))| {
        let &(back, other) = ways.get(&(to, from)).filter(|_| from < to)?;
        let sum = gain + back;
        (sum > least && pair != other).then_some((sum, [(from, to, pair), (to, from, other)]))
    });
    both.max_by_key(|&(gain, [(from, to, _), _])| (gain, std::cmp::Reverse((from, to))))
}
