//! A cell has become part of another: what its region has is that of its heir.
//!
//! The books of all cells name the heir from then on. *Slots that a trade asks for wait until it is
//! over*, or its end would find them under no name that it knows; so each round looks for what is
//! left.

use crate::{
    Cell, Pair,
    exchange::{
        calls::{Stage, Task},
        machine::Market,
        wire::Prices,
    },
};

/// Cells that have ended of late. Overflow: what is left under the name of a further one lapses.
const HEIRS_MAX: usize = 64;

impl Market {
    /// What pairs of `cell` have here is their heirs', and what ours have there is in its heir.
    /// *The books are the truth*: whoever counts otherwise hears it by the next `Renew`.
    pub(crate) fn on_heir(&mut self, cell: Cell, heir: Cell) {
        let own = self.local.cell;
        let known = heir == own || self.views.get(heir).is_some();
        // Two that say so of each other would have slots go to and fro.
        let mutual = self.heirs.get(&heir).is_some_and(|&(back, _)| back == cell);
        if !self.local.leads || cell == own || cell == heir || !known || mutual {
            return;
        }
        self.views.close(cell);
        self.missing.remove(&cell);
        if self.heirs.len() < HEIRS_MAX || self.heirs.contains_key(&cell) {
            let since = self.local.round();
            self.heirs.entry(cell).or_insert((heir, since)).0 = heir;
        }
        for pair in self.buyers.keys().copied().collect::<Vec<_>>() {
            self.stay(pair, cell);
        }
        // *First*: who hears that the cell is silent trades at once.
        self.pass_on(cell, heir);
        self.give_up_requests(cell);
    }

    /// Each round: what trades have left of cells that ended. One that has told another price since
    /// lives after all.
    pub(crate) fn pass_on_rest(&mut self) {
        let (now, lasts) = (self.local.round(), self.local.config.epoch_rounds);
        let views = &self.views;
        self.heirs.retain(|&cell, (_, since)| {
            now.saturating_sub(*since) <= lasts && views.asks(cell) == Prices::NEVER
        });
        for (cell, (heir, _)) in self.heirs.clone() {
            self.pass_on(cell, heir);
            self.give_up_requests(cell);
        }
    }

    /// The agent of `cell` answers no more, and trades would wait for it. Those to which it has
    /// said yes have their answer, until they commit.
    fn give_up_requests(&mut self, cell: Cell) {
        for serial in self.calls.to(cell) {
            let request = self.calls.get(serial);
            if request.is_some_and(|request| request.stage != Stage::Voted) {
                self.lose_call(serial);
            }
        }
        let asked = self.tasks.iter().filter(|(_, task)| match task {
            Task::Sale(sale) => sale.asker() == cell,
            Task::Concession(concession) => concession.asker() == cell,
            Task::Over(_) => false,
        });
        for key in asked.map(|(key, _)| key).collect::<Vec<_>>() {
            self.abort_task(key);
        }
    }

    fn pass_on(&mut self, cell: Cell, heir: Cell) {
        let own = self.local.cell;
        let holders = self.book.holders().filter(|(pair, _)| pair.home() == cell);
        for (pair, _) in holders.collect::<Vec<_>>() {
            let slots = self.book.open_of(pair);
            if slots == 0 {
                continue;
            }
            self.book.take(pair, slots);
            // As many as were taken, also where more are sold than there are.
            self.book.add(pair.moved(heir), slots);
            if heir == own {
                self.gain(pair.moved(heir), own, slots);
            } else {
                self.tell_later(heir);
            }
        }
        for buyer in self.buyers.values_mut() {
            let slots = buyer.holding.free_in(cell);
            if slots == 0 {
                continue;
            }
            if heir == own {
                // They come with their nodes.
                buyer.holding.drop_from(cell, slots);
            } else {
                buyer.holding.leave(cell, slots);
                buyer.holding.arrive(heir, slots);
            }
        }
    }

    /// A pair of ours has slots in another cell that we did not buy.
    pub(crate) fn on_inherited(&mut self, pair: Pair, cell: Cell, slots: u32) {
        let ours = self.local.leads && pair.home() == self.local.cell;
        if ours && cell != self.local.cell && self.views.get(cell).is_some() {
            self.gain(pair, cell, slots);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opus_core::{Input, Machine, NodeId, OverlayId, Seed, Time};

    use super::*;
    use crate::{
        Money, Region,
        exchange::{
            Command, Config, Lead,
            wire::{PRICES, Price, Quote, RATES, Savings, Slots},
        },
    };

    fn price(cell: Cell) -> Price {
        Price {
            cell,
            agent: NodeId::from_index(2),
            epoch: 0,
            fixed: [Money(1); RATES],
            quote: Quote {
                version: 1,
                reserve: Money(1),
                asks: Prices([Money(1); PRICES]),
                free: Slots(1),
                leaves: None,
                liked: Savings::default(),
            },
        }
    }

    #[test]
    fn slots_that_a_trade_asks_for_are_the_heirs_once_it_is_over() {
        let [own, gone, heir] = [1, 2, 3].map(Cell);
        let region = |cell| Region { cell, part: 0 };
        let pair = |cell| Pair {
            region: region(cell),
            app: OverlayId(7),
        };
        let rng = Seed::new(1).rng();
        let mut market = Market::new(NodeId::from_index(1), Config::default(), rng);
        let mut order = |command| market.handle(Time::ZERO, Input::Command(command));
        order(Command::Slots {
            slots: 8,
            reserve: Money(1),
        });
        order(Command::Lead(Lead {
            cell: own,
            clock_ms: 0,
            book: vec![(pair(gone), 5)],
            held: Some(Vec::new()),
        }));
        order(Command::Heard(price(heir)));
        market.book.ask(pair(gone), 3);
        let end = Command::Heir { cell: gone, heir };
        market.handle(Time::ZERO, Input::Command(end));
        let book = |market: &Market| market.book().collect::<Vec<_>>();
        assert_eq!(book(&market), [(pair(gone), 3), (pair(heir), 2)]);
        market.book.unask(pair(gone), 3);
        market.handle_timeout(Time::ZERO + Duration::from_secs(2));
        assert_eq!(book(&market), [(pair(heir), 5)]);
    }
}
