//! Regions report release prices and unserved bids to cells.

use std::collections::BTreeMap;

use opus_core::pack::Few;

use crate::{
    Cell, Money,
    exchange::{
        calls::{Caller, Key, Timeout},
        certify::FIXING_ROUNDS,
        cheapest,
        machine::Market,
        wire::{Body, EXITS_MAX, Exit, Exits, HOPS, PRICES, Prices},
    },
};

/// The minimum price change that justifies a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PriceThreshold {
    percent: u32,
    money: Money,
    /// Number of leading prices to compare.
    prices: usize,
}

impl PriceThreshold {
    #[cfg(test)]
    pub(crate) const fn any() -> Self {
        Self {
            percent: 0,
            money: Money::ZERO,
            prices: PRICES,
        }
    }

    /// Returns whether `new` differs enough from `old`.
    pub(crate) fn is_exceeded(&self, old: Prices, new: Prices) -> bool {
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
        let exact = FIXING_ROUNDS.contains(&next);
        let mut told = self.exits_to_tell(exact);
        let unserved_bids = if exact {
            self.unserved_bids()
        } else {
            BTreeMap::new()
        };
        for &cell in unserved_bids.keys() {
            told.entry(cell).or_default();
        }
        for (cell, offers) in told {
            let unserved_bid = unserved_bids.get(&cell).copied().unwrap_or(Money::ZERO);
            if cell == own {
                let offers = Few(offers);
                self.hear_exits(
                    own,
                    &Exits {
                        unserved_bid,
                        offers,
                    },
                    self.calls.next(),
                );
                continue;
            }
            let mut rest = offers.as_slice();
            loop {
                let (some, left) = rest.split_at(rest.len().min(EXITS_MAX));
                let offers = Few(some.to_vec());
                let body = Body::Exits(Exits {
                    unserved_bid,
                    offers,
                });
                self.call(cell, body, Caller::Notification, Timeout::Delivery);
                rest = left;
                if rest.is_empty() {
                    break;
                }
            }
        }
    }

    /// Collects release prices that changed by 2%. With `exact`, just before cells fix a
    /// certificate price, it collects nearly all changes.
    fn exits_to_tell(&mut self, exact: bool) -> BTreeMap<Cell, Vec<Exit>> {
        let gain = self.local.config.gain_min;
        let threshold = PriceThreshold {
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
                buyer.holding.mark_unsent(cell);
            }
            for (cell, release_prices) in buyer.holding.take_price_changes(&self.views, threshold) {
                let liked = Few(buyer.holding.liked(cell));
                let exit = Exit {
                    pair,
                    release_prices,
                    liked,
                };
                told.entry(cell).or_default().push(exit);
            }
        }
        told
    }

    /// Returns the highest unserved bid for each cell, where it exceeds the ask. A bidder bids in
    /// its cheapest cell, up to its value or the cost of the second-best cell.
    fn unserved_bids(&self) -> BTreeMap<Cell, Money> {
        let mut unserved_bids = BTreeMap::new();
        for buyer in self.buyers.values() {
            let holding = &buyer.holding;
            let [(price, cell), (second, _)] = cheapest::two(holding.costs(), &self.views);
            let next = holding.marginal(holding.slots() + 1);
            if next > price {
                let unserved_bid = unserved_bids.entry(cell).or_insert(Money::ZERO);
                *unserved_bid = (next.min(second) - holding.cost(cell)).max(*unserved_bid);
            }
        }
        unserved_bids
    }

    pub(crate) fn on_exits(&mut self, key: Key, cell: Cell, report: &Exits) {
        self.hear_exits(cell, report, key.1);
        self.answer(key, Body::Done(Few::default()));
        let known = |exit: &Exit| self.book.holds(exit.pair);
        if !report.offers.0.iter().all(known) {
            self.doubts.insert(cell);
        }
    }

    fn hear_exits(&mut self, cell: Cell, report: &Exits, told: u64) {
        self.rate.unserved_bid = self.rate.unserved_bid.max(report.unserved_bid);
        let ours = report.offers.0.iter();
        for exit in ours.filter(|exit| exit.pair.home() == cell) {
            self.book.on_release_prices(exit, told);
        }
    }
}
