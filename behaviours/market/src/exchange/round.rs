//! Terms and rounds. In each round the cell publishes its price, then its bidders release, swap and
//! bid.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use opus_core::Time;
use rand::RngExt;

use crate::{
    Cell, Money, Pair,
    exchange::{
        Event, Refusal,
        calls::{Key, Task},
        certify::EpochPrices,
        command::Lead,
        deal::Buyer,
        holding::{Holding, MarginalValues},
        local::Timer,
        machine::Market,
        mismatch::Mismatches,
        wire::{Body, COUNT_MAX, Price},
    },
};

/// Maximum number of marginal values per bidder.
const MARGINALS_MAX: usize = 65_536;
/// Rounds after which a silent cell is forgotten, long after all slots related to it have expired.
const FORGET_ROUNDS: u32 = 600;

impl Market {
    pub(crate) fn lead(&mut self, lead: Lead) {
        self.resign();
        let Lead {
            cell,
            clock_ms,
            book,
            held,
        } = lead;
        self.local.cell = cell;
        self.local.leads = true;
        self.local.set_clock(clock_ms);
        self.rate = EpochPrices::default();
        if let Some(view) = self.views.get(cell) {
            self.rate.fixed = view.fixed;
        }
        let first = self.local.first_number();
        self.calls.begin(first);
        let heard = self.views.take_over(cell, self.local.id);
        self.version = self.version.max(first).max(heard);
        for (pair, slots) in book {
            self.book.add(pair, slots.min(COUNT_MAX));
        }
        let knows = held.is_some();
        for (pair, cell, slots) in held.into_iter().flatten() {
            let buyer = self.buyers.entry(pair).or_insert_with(unvalued);
            buyer.holding.buy(slots);
            buyer.holding.arrive(cell, slots);
        }
        let price = self.price();
        self.views.on_price(self.local.now, &price);
        // The initial state counts as known to all cells; only later changes are recent.
        self.book.round = self.local.round() + 1;
        for buyer in self.buyers.values_mut() {
            buyer.holding.begin_round(self.book.round, self.book.round);
        }
        if !knows {
            self.learn();
        }
        let now = self.local.now;
        self.schedule_round(now);
        self.begin_epoch();
    }

    /// Drops all pending work. Waiting peers turn to the next agent.
    pub(crate) fn resign(&mut self) {
        for serial in self.calls.all() {
            self.close_call(serial);
        }
        self.local.timers.clear(Timer::Round);
        self.local.timers.clear(Timer::Epoch);
        self.local.leads = false;
        self.local.own.clear();
        self.tasks.clear();
        self.gives.clear();
        self.heirs.clear();
        self.carried.clear();
        self.doubts.clear();
        self.unheard.clear();
        self.missing.clear();
        self.apart = Mismatches::default();
        self.book = crate::exchange::book::Book::default();
        self.buyers.clear();
        self.traders.clear();
    }

    pub(crate) fn on_slots(&mut self, slots: u32, reserve: Money) {
        self.book.resize(slots.min(COUNT_MAX));
        self.book.reserve = reserve.clamped().max(Money::ZERO);
        if self.local.leads {
            let price = self.price();
            self.views.on_price(self.local.now, &price);
        }
    }

    pub(crate) fn on_table(
        &mut self,
        pair: Pair,
        table: MarginalValues,
        costs: Vec<(Cell, Money)>,
    ) -> Result<(), Refusal> {
        if !self.local.leads || pair.home() != self.local.cell {
            return Err(Refusal::NotOurs);
        }
        let marginals = &table.marginals;
        if !marginals.iter().rev().is_sorted() {
            return Err(Refusal::Rising);
        }
        let ordered = costs.is_sorted_by(|(one, _), (other, _)| one < other);
        let in_range = |worth: &i64| (0..=Money::MOST.0).contains(worth);
        let costs_in_range = costs.iter().all(|(_, cost)| in_range(&cost.0));
        let short = marginals.len() <= MARGINALS_MAX && costs.len() <= self.local.config.cells_max;
        if !ordered
            || !short
            || !costs_in_range
            || !marginals.iter().all(in_range)
            || !in_range(&table.raise.0)
        {
            return Err(Refusal::Table);
        }
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.holding.revalue(table, costs);
            return Ok(());
        }
        if self.buyers.len() >= self.local.config.pairs_max {
            return Err(Refusal::TooMany);
        }
        let mut buyer = Buyer::new(Holding::new(table, costs));
        buyer.holding.begin_round(self.book.round, 0);
        self.buyers.insert(pair, buyer);
        Ok(())
    }

    pub(crate) fn on_terms(&mut self, pair: Pair, toll: Money) -> Result<(), Refusal> {
        let buyer = self.buyers.get_mut(&pair).ok_or(Refusal::Unknown)?;
        buyer.holding.move_cost = toll.clamped().max(Money::ZERO);
        Ok(())
    }

    fn schedule_round(&mut self, from: Time) {
        let jitter = self.local.config.jitter.as_micros();
        let jitter = u64::try_from(jitter).unwrap_or(0);
        let late = self.local.rng.random_range(0..=jitter);
        let at = from + Duration::from_micros(late);
        self.local.timers.set(Timer::Round, at);
    }

    pub(crate) fn on_round(&mut self) {
        let next = self.local.next_round();
        self.schedule_round(next);
        self.renew_own();
        self.ask_outcomes();
        let round = self.local.round();
        self.book.round = round + 1;
        self.ended = 0;
        self.name_rate();
        self.pass_on_rest();
        self.tell_carried();
        self.lapse();
        self.end_missing();
        self.carry_out();
        self.go_on_learning();
        self.renew_doubtful();
        self.book.fade();
        let price = self.price();
        self.views.on_price(self.local.now, &price);
        self.views.begin_round();
        self.local.event(Event::Priced(price));
        let trades = self.may_buy();
        let quiet = self.quiet();
        for buyer in self.buyers.values_mut() {
            buyer.holding.begin_round(round + 1, quiet);
            buyer.begin_round(round, &self.local.config, &self.views);
        }
        let pairs: Vec<_> = self.buyers.keys().copied().filter(|_| trades).collect();
        for &pair in &pairs {
            self.release(pair);
        }
        if trades {
            self.redeal();
        }
        self.tell_exits();
        for pair in pairs {
            self.turn(pair);
        }
    }

    /// Removes unused state and reconciles all regions, once per epoch.
    pub(crate) fn sweep(&mut self) {
        debug_assert!(
            self.adds_up(),
            "cached counts differ from the pending requests"
        );
        self.local.release_idle();
        self.doubt();
        self.renew_all();
        self.forget();
        let views = &self.views;
        self.tasks
            .forget(|peer| views.iter().any(|(_, view)| view.agent == peer));
    }

    /// Checks the cached counts of pending bids per cell and of pending drops per bidder.
    fn adds_up(&self) -> bool {
        let mut bids: BTreeMap<Cell, i32> = BTreeMap::new();
        for call in self.calls.iter() {
            *bids.entry(call.to).or_default() += call.bids_for();
        }
        let mut cells = self.views.iter();
        let bids = |cell| bids.get(&cell).copied().unwrap_or(0);
        cells.all(|(cell, view)| i64::from(view.bid_for) == i64::from(bids(cell)))
            && self.buyers.iter().all(|(&pair, buyer)| {
                let asked = self.tasks.iter().filter_map(|(_, task)| task.drops(pair));
                buyer.holding.dropping == asked.sum::<u32>()
            })
    }

    /// Removes idle bidders and long-silent cells, so that old entries never fill the limits.
    fn forget(&mut self) {
        self.buyers.retain(|_, buyer| !buyer.is_idle());
        let called = self.calls.cells();
        let lasts = self.local.config.round * FORGET_ROUNDS;
        self.views
            .forget(self.local.now, lasts, |cell| called.contains(&cell));
        let views = &self.views;
        self.doubts.retain(|&cell| views.get(cell).is_some());
        let epoch = self.local.config.epoch_rounds;
        self.apart.forget(self.local.round().saturating_sub(epoch));
    }

    /// Asks for the outcome of yes votes from earlier rounds. If the requesting cell is silent or
    /// unknown, no decision will arrive and the request is aborted.
    fn ask_outcomes(&mut self) {
        let round = self.local.round();
        let waiting = self.tasks.iter().filter_map(|(key, task)| match task {
            Task::Sale(sale) => sale.waits_since(round).then(|| (key, sale.requester())),
            Task::Concession(concession) => {
                let waits = concession.waits_since(round);
                waits.then(|| (key, concession.requester()))
            }
            Task::Finished(_) => None,
        });
        let waiting: Vec<(Key, Cell)> = waiting.collect();
        for (key, cell) in waiting {
            if self.is_silent(cell) {
                self.abort_task(key);
            } else {
                self.answer(key, Body::Outcome);
            }
        }
    }

    fn price(&mut self) -> Price {
        let quote = self.quote();
        Price {
            cell: self.local.cell,
            agent: self.local.id,
            epoch: self.rate.epoch,
            fixed: self.rate.fixed,
            quote,
        }
    }

    /// Updates the release prices of local bidders in the local book, which needs no message.
    pub(crate) fn refresh_own_exits(&mut self) {
        let cell = self.local.cell;
        for (&pair, buyer) in &self.buyers {
            if buyer.holding.held_in(cell) > 0 {
                let release_prices = buyer.holding.release_prices(cell, &self.views);
                self.book.set_release_prices(pair, release_prices);
            }
        }
    }

    pub(crate) fn may_buy(&self) -> bool {
        self.local.leads && !self.paused && self.learning.is_none()
    }
}

/// Creates a bidder that has slots but no marginal values yet.
pub(crate) fn unvalued() -> Buyer {
    let table = MarginalValues {
        marginals: Arc::new([]),
        floor: 0,
        raise: Money::ZERO,
    };
    Buyer::new(Holding::new(table, Vec::new()))
}
