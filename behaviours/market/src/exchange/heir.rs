//! Cell merges: the successor cell takes over the slots and holdings of a merged cell.
//!
//! All books replace the merged cell with its successor. Slots that a trade has locked keep the old
//! ID until the trade ends, because the trade refers to them by that ID. Each round migrates the
//! remainder.

use crate::{
    Cell, Pair,
    exchange::{
        calls::{CallStage, Task},
        machine::Market,
        wire::Prices,
    },
};

/// Recently merged cells. Overflow: the remaining slots of further cells expire.
const MERGES_MAX: usize = 64;

impl Market {
    /// Migrates the local slots of `cell`'s bidders, and the slots of local bidders in `cell`, to
    /// the successor. The books are authoritative, and reconciliation repairs any difference.
    pub(crate) fn on_heir(&mut self, cell: Cell, heir: Cell) {
        let own = self.local.cell;
        let known = heir == own || self.views.get(heir).is_some();
        // Two cells that name each other as successor would pass slots back and forth forever.
        let mutual = self.heirs.get(&heir).is_some_and(|&(back, _)| back == cell);
        if !self.local.leads || cell == own || cell == heir || !known || mutual {
            return;
        }
        self.views.close(cell);
        self.missing.remove(&cell);
        if self.heirs.len() < MERGES_MAX || self.heirs.contains_key(&cell) {
            let since = self.local.round();
            self.heirs.entry(cell).or_insert((heir, since)).0 = heir;
        }
        for pair in self.buyers.keys().copied().collect::<Vec<_>>() {
            self.stay(pair, cell);
        }
        // Migrate first, because a bidder whose request fails trades again immediately.
        self.pass_on(cell, heir);
        self.give_up_requests(cell);
    }

    /// Migrates the slots that trades have unlocked since the last round. A merged cell that has
    /// published a new price is still alive and is skipped.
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

    /// Fails the requests to and from `cell`, whose agent no longer replies. Requests with a yes
    /// vote remain until they are committed.
    fn give_up_requests(&mut self, cell: Cell) {
        for serial in self.calls.to(cell) {
            let request = self.calls.get(serial);
            if request.is_some_and(|request| request.stage != CallStage::Voted) {
                self.lose_call(serial);
            }
        }
        let asked = self.tasks.iter().filter(|(_, task)| match task {
            Task::Sale(sale) => sale.requester() == cell,
            Task::Concession(concession) => concession.requester() == cell,
            Task::Finished(_) => false,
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
            // Add all removed slots, even if the cell is oversold.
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
                // The joining nodes report these slots.
                buyer.holding.drop_from(cell, slots);
            } else {
                buyer.holding.leave(cell, slots);
                buyer.holding.arrive(heir, slots);
            }
        }
    }

    /// Adds remote slots that a local bidder inherited.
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
    fn locked_slots_pass_to_successor_after_the_trade() {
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
        market.book.lock(pair(gone), 3);
        let end = Command::Heir { cell: gone, heir };
        market.handle(Time::ZERO, Input::Command(end));
        let book = |market: &Market| market.book().collect::<Vec<_>>();
        assert_eq!(book(&market), [(pair(gone), 3), (pair(heir), 2)]);
        market.book.unlock(pair(gone), 3);
        market.handle_timeout(Time::ZERO + Duration::from_secs(2));
        assert_eq!(book(&market), [(pair(heir), 5)]);
    }
}
