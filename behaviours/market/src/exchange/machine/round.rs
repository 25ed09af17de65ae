//! Terms and rounds. In each round the cell publishes its price, then its bidders release, swap and
//! bid.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Time, pack::Few};
use rand::RngExt;

use super::Market;
use crate::{
    Cell, Money,
    exchange::{
        buyers::Buyers,
        calls::{Caller, Timeout},
        command::{Event, Lead},
        local::{FIXING_ROUNDS, Timer},
        recovery::Recovery,
        wire::{Payload, RELEASE_OFFERS_MAX, ReleaseReport},
    },
};

/// Rounds after which a silent cell is forgotten, long after all slots related to it have expired.
const FORGET_ROUNDS: u32 = 600;

impl Market {
    /// Starts a term as the agent of a cell.
    pub(super) fn lead(&mut self, lead: Lead) {
        self.resign();
        self.ctx.local.cell = lead.cell;
        self.ctx.local.leads = true;
        self.ctx.local.set_clock(lead.clock_ms);
        self.ctx.calls.begin(self.ctx.local.first_number());
        self.seller.open(&mut self.ctx, lead.book);

        let round = self.ctx.local.round();
        let knows_holdings = lead.held.is_some();
        self.buyers.restore(lead.held.unwrap_or_default(), round);
        self.seller.price(&mut self.ctx, &self.buyers);
        if !knows_holdings {
            self.recovery.start_learning(&self.ctx);
            self.reconcile_own();
        }
        self.schedule_round(self.ctx.local.now);
        self.seller.begin_epoch(&mut self.ctx);
    }

    /// Drops all pending work. Waiting peers turn to the next agent.
    pub(super) fn resign(&mut self) {
        for serial in self.ctx.calls.all() {
            self.ctx.close_call(serial);
        }
        self.ctx.local.timers.clear(Timer::Round);
        self.ctx.local.timers.clear(Timer::Epoch);
        self.ctx.local.leads = false;
        self.ctx.local.own.clear();
        self.ctx.tasks.clear();
        self.seller.close();
        self.buyers = Buyers::default();
        self.recovery = Recovery::default();
    }

    fn schedule_round(&mut self, from: Time) {
        let jitter = self.ctx.local.config.jitter.as_micros();
        let jitter = u64::try_from(jitter).unwrap_or(0);
        let late = self.ctx.local.rng.random_range(0..=jitter);
        let at = from + Duration::from_micros(late);
        self.ctx.local.timers.set(Timer::Round, at);
    }

    pub(super) fn on_round(&mut self) {
        self.schedule_round(self.ctx.local.next_round());
        self.reconcile_own();
        self.ask_outcomes();
        let round = self.ctx.local.round();
        self.seller.fix_epoch_price(&self.ctx, &self.buyers);
        self.repair();

        self.seller.fade_ask();
        let price = self.seller.price(&mut self.ctx, &self.buyers);
        self.ctx.views.begin_round();
        self.ctx.local.event(Event::Priced(price));

        self.buyers.begin_round(&self.ctx, round);
        let may_buy = self.may_buy();
        let bidders = if may_buy {
            self.buyers.bidders()
        } else {
            Vec::new()
        };
        for &bidder in &bidders {
            self.buyers.release(&mut self.ctx, bidder);
        }
        if may_buy {
            self.buyers.swap_cells(&mut self.ctx);
        }
        self.send_release_reports();
        for bidder in bidders {
            self.buyers.trade_for(&mut self.ctx, may_buy, bidder);
        }
    }

    /// Reports changed release prices and unserved bids to the cells.
    fn send_release_reports(&mut self) {
        let own = self.ctx.local.cell;
        let next = (self.ctx.local.round() + 1) % self.ctx.local.config.epoch_rounds.max(1);
        let exact = FIXING_ROUNDS.contains(&next);
        let mut by_cell = self.buyers.take_release_offers(&self.ctx, exact);
        let unserved_bids = if exact {
            self.buyers.unserved_bids(&self.ctx)
        } else {
            BTreeMap::new()
        };
        for &cell in unserved_bids.keys() {
            by_cell.entry(cell).or_default();
        }
        for (cell, offers) in by_cell {
            let unserved_bid = unserved_bids.get(&cell).copied().unwrap_or(Money::ZERO);
            if cell == own {
                let offers = Few(offers);
                let report = ReleaseReport {
                    unserved_bid,
                    offers,
                };
                let serial = self.ctx.calls.next();
                self.seller.apply_release_report(own, &report, serial);
                continue;
            }
            let mut rest = offers.as_slice();
            loop {
                let (some, left) = rest.split_at(rest.len().min(RELEASE_OFFERS_MAX));
                let offers = Few(some.to_vec());
                let body = Payload::ReleaseReport(ReleaseReport {
                    unserved_bid,
                    offers,
                });
                self.ctx
                    .call(cell, body, Caller::Notification, Timeout::Delivery);
                rest = left;
                if rest.is_empty() {
                    break;
                }
            }
        }
    }

    /// Publishes the certificate, reports to all regions and removes unused state.
    pub(super) fn on_epoch(&mut self) {
        let certificate = self.seller.certificate(&self.ctx, &self.buyers);
        self.ctx.local.event(Event::Certified(certificate));
        self.seller.begin_epoch(&mut self.ctx);

        debug_assert!(
            self.adds_up(),
            "cached counts differ from the pending requests"
        );
        self.ctx.local.release_idle();
        self.buyers.resend_release_prices();
        self.reconcile_own();
        self.seller.report_to_all(&mut self.ctx);
        self.forget();
    }

    /// Removes idle bidders and long-silent cells, so that old entries never fill the limits.
    fn forget(&mut self) {
        self.buyers.forget_idle();
        let called = self.ctx.calls.cells();
        let lasts = self.ctx.local.config.round * FORGET_ROUNDS;
        self.ctx
            .views
            .forget(self.ctx.local.now, lasts, |cell| called.contains(&cell));
        self.seller.forget_outdated(&self.ctx);
        let views = &self.ctx.views;
        self.ctx
            .tasks
            .forget(|peer| views.iter().any(|(_, view)| view.agent == peer));
    }

    /// Checks the cached counts of pending bids per cell and of pending drops per bidder.
    fn adds_up(&self) -> bool {
        let mut bids: BTreeMap<Cell, i32> = BTreeMap::new();
        for call in self.ctx.calls.iter() {
            *bids.entry(call.to).or_default() += call.bids_for();
        }
        let mut cells = self.ctx.views.iter();
        let bids = |cell| bids.get(&cell).copied().unwrap_or(0);
        cells.all(|(cell, view)| i64::from(view.bid_for) == i64::from(bids(cell)))
            && self.buyers.drops_add_up(&self.ctx)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Seed};

    use super::*;
    use crate::exchange::Config;

    #[test]
    fn agent_with_known_holdings_buys_after_interrupted_recovery() {
        let mut market = Market::new(NodeId([1; 32]), Config::default(), Seed::new(1).rng());
        let lead = |held| Lead {
            cell: Cell(1),
            clock_ms: 0,
            book: Vec::new(),
            held,
        };
        market.lead(lead(None));
        assert!(!market.may_buy(), "it does not know its holdings yet");
        market.resign();
        market.lead(lead(Some(Vec::new())));
        assert!(market.may_buy());
    }
}
