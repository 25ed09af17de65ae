//! Regions tell cells for how much their pairs would leave, and what others would pay to come.

use std::collections::BTreeMap;

use opus_core::pack::Few;

use crate::{
    Cell, Money,
    exchange::{
        calls::{Asker, Key, Patience},
        certify::NAMED,
        cheapest,
        machine::Market,
        wire::{Body, EXITS_MAX, Exit, Exits, HOPS, PRICES, Prices},
    },
};

/// The least change of a price that is worth a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    percent: u32,
    money: Money,
    /// How many of the prices count.
    prices: usize,
}

impl Change {
    #[cfg(test)]
    pub(crate) const fn any() -> Self {
        Self {
            percent: 0,
            money: Money::ZERO,
            prices: PRICES,
        }
    }

    /// Whether `new` is worth a message after `old`.
    pub(crate) fn is_news(&self, old: Prices, new: Prices) -> bool {
        (0..self.prices).any(|hop| {
            let (old, new) = (old.0[hop], new.0[hop]);
            let share = Money(old.0.abs().min(new.0.abs())).percent(self.percent);
            Money((new - old).0.abs()) > share.max(self.money)
        })
    }
}

impl Market {
    pub(crate) fn tell_exits(&mut self) {
        let own = self.local.cell;
        let next = (self.local.round() + 1) % self.local.config.epoch_rounds.max(1);
        let exact = NAMED.contains(&next);
        let mut told = self.exits_to_tell(exact);
        let wishes = if exact {
            self.wishes()
        } else {
            BTreeMap::new()
        };
        for &cell in wishes.keys() {
            told.entry(cell).or_default();
        }
        for (cell, exits) in told {
            let wish = wishes.get(&cell).copied().unwrap_or(Money::ZERO);
            if cell == own {
                let exits = Few(exits);
                self.hear_exits(own, &Exits { wish, exits }, self.calls.next());
                continue;
            }
            let mut rest = exits.as_slice();
            loop {
                let (some, left) = rest.split_at(rest.len().min(EXITS_MAX));
                let exits = Few(some.to_vec());
                let body = Body::Exits(Exits { wish, exits });
                self.call(cell, body, Asker::Order, Patience::Order);
                rest = left;
                if rest.is_empty() {
                    break;
                }
            }
        }
    }

    /// What changed by 2 %; and all there is where a cell is about to name a price of its epoch.
    fn exits_to_tell(&mut self, exact: bool) -> BTreeMap<Cell, Vec<Exit>> {
        let gain = self.local.config.gain_min;
        let least = Change {
            percent: if exact { 0 } else { 2 },
            money: if exact { Money(gain.0 / 20) } else { gain },
            prices: if exact { PRICES } else { HOPS },
        };
        let cells = self.views.iter().map(|(cell, _)| cell);
        let silent: Vec<_> = cells
            .filter(|&cell| cell != self.local.cell && self.is_silent(cell))
            .collect();
        let mut told: BTreeMap<Cell, Vec<Exit>> = BTreeMap::new();
        for (&pair, buyer) in &mut self.buyers {
            for &cell in &silent {
                buyer.holding.tell_again(cell);
            }
            for (cell, exits) in buyer.holding.news(&self.views, least) {
                let liked = Few(buyer.holding.liked(cell));
                let exit = Exit { pair, exits, liked };
                told.entry(cell).or_default().push(exit);
            }
        }
        told
    }

    /// What our pairs would pay at most in the cell that is cheapest for them, rather than go to
    /// the next best or do without: where that is more than the cell asks.
    fn wishes(&self) -> BTreeMap<Cell, Money> {
        let mut wishes = BTreeMap::new();
        for buyer in self.buyers.values() {
            let holding = &buyer.holding;
            let [(price, cell), (second, _)] = cheapest::two(holding.costs(), &self.views);
            let next = holding.marginal(holding.slots() + 1);
            if next > price {
                let wish = wishes.entry(cell).or_insert(Money::ZERO);
                *wish = (next.min(second) - holding.cost(cell)).max(*wish);
            }
        }
        wishes
    }

    pub(crate) fn on_exits(&mut self, key: Key, cell: Cell, exits: &Exits) {
        self.hear_exits(cell, exits, key.1);
        self.answer(key, Body::Done(Few::default()));
        let known = |exit: &Exit| self.book.holds(exit.pair);
        if !exits.exits.0.iter().all(known) {
            self.doubts.insert(cell);
        }
    }

    fn hear_exits(&mut self, cell: Cell, exits: &Exits, told: u64) {
        self.rate.wish = self.rate.wish.max(exits.wish);
        let ours = exits.exits.0.iter();
        for exit in ours.filter(|exit| exit.pair.home() == cell) {
            self.book.on_exit(exit, told);
        }
    }
}
