//! Corrections that affect both the book and the local bidders: reports, new agents, and merged or
//! failed cells.
//!
//! After a merge, all books replace the merged cell with its successor. Slots that a trade has
//! locked keep the old ID until the trade ends, because the trade refers to them by that ID. Each
//! round migrates the remainder.

use opus_core::{NodeId, pack::Few};

use super::Market;
use crate::{
    Cell,
    exchange::{
        calls::{CallStage, Key},
        command::Event,
        tasks::Task,
        wire::{Payload, Price, Renew, SLOTS_MAX},
    },
};

impl Market {
    /// Performs the corrections that are due in this round.
    pub(super) fn repair(&mut self) {
        for (cell, successor) in self.recovery.recent_merges(&self.ctx) {
            self.migrate(cell, successor);
        }
        self.seller.expire_silent_regions(&self.ctx);
        for cell in self.recovery.take_cleared(&self.ctx) {
            self.buyers.set_unconfirmed(cell, false);
        }
        for cell in self.recovery.take_failed(&self.ctx) {
            self.write_off(cell);
            self.seller.free_regions(|home| home == cell);
        }
        self.settle_transfers();
        for cell in self.recovery.advance_learning(&self.ctx) {
            self.seller.mark_outdated(cell);
        }
        self.seller.report_to_outdated(&mut self.ctx);
    }

    /// Reports the book to the region `home`, after a change that was no trade.
    pub(super) fn report(&mut self, home: Cell) {
        if home == self.ctx.local.cell {
            self.reconcile_own();
        } else {
            self.seller.report_to(&mut self.ctx, home);
        }
    }

    /// Lets the local bidders adopt the counts of the local book.
    pub(super) fn reconcile_own(&mut self) {
        // A message to this node itself may carry a change that only one side has applied.
        if self.ctx.local.own.is_empty() {
            let counts = self.seller.counts(self.ctx.local.cell);
            self.buyers.adopt_own_counts(&mut self.ctx, counts);
        }
    }

    /// Adopts a cell's report. One that newer messages have overtaken gets no reply, so the cell
    /// replaces it.
    pub(super) fn on_renew(&mut self, key: Key, cell: Cell, renew: &Renew) {
        if !self.ctx.views.advance_book(cell, renew.version) {
            return;
        }
        let mut uncertain = self.buyers.adopt_report(&mut self.ctx, cell, renew);
        self.recovery.on_report(cell, renew);

        uncertain.truncate(SLOTS_MAX);
        self.ctx.finish(key, Payload::Done(Few(uncertain)));
    }

    /// Cancels abandoned transfers and applies all possible ones.
    pub(super) fn settle_transfers(&mut self) {
        self.seller.cancel_abandoned(&mut self.ctx);
        self.seller.apply_transfers(&mut self.ctx);
    }

    /// Applies a relayed price, which may name a new agent or a new cell.
    pub(super) fn on_price(&mut self, price: &Price) {
        let leads = self.ctx.local.leads;
        if leads && price.cell == self.ctx.local.cell {
            return;
        }
        let is_new = self.ctx.views.get(price.cell).is_none();
        let old = self.ctx.views.on_price(self.ctx.local.now, price);
        if leads && let Some(old) = old {
            self.on_agent_changed(price.cell, old);
        }
        if leads && is_new {
            self.on_new_cell(price);
        }
    }

    /// Handles a new agent of `cell`: aborts the old agent's uncommitted requests and reports to
    /// the new one.
    fn on_agent_changed(&mut self, cell: Cell, old: NodeId) {
        let pending = self.ctx.tasks.iter().filter(|((peer, _), _)| *peer == old);
        for key in pending.map(|(key, _)| key).collect::<Vec<_>>() {
            self.abort_task(key);
        }
        self.seller.cancel_transfers_of(&mut self.ctx, old);
        // The old agent may already have applied these requests, and then the leases reflect them.
        self.ctx.close_transfers(cell);
        self.recovery.on_agent_changed(cell);
        self.buyers.set_unconfirmed(cell, true);
        self.report(cell);
    }

    /// Treats a new cell as the successor of its agent's former cell, whose ID a split has ended.
    /// Regions would otherwise count the slots of both, and the former region's slots would stay
    /// unused until they lapse. If the other part keeps the ID, its next price revives the cell.
    fn on_new_cell(&mut self, price: &Price) {
        let views = self.ctx.views.iter();
        let former = views.filter(|(_, view)| {
            view.agent == price.agent && view.quote.version < price.quote.version
        });
        if let Some((cell, _)) = former.max_by_key(|(_, view)| view.quote.version) {
            self.on_merged(cell, price.cell);
        }
    }

    /// Contacts a cell that has left the hierarchy, to find out whether it is alive.
    pub(super) fn on_missing(&mut self, cell: Cell) {
        let known = self.ctx.views.get(cell).is_some();
        if self.ctx.local.leads && cell != self.ctx.local.cell && known {
            self.suspect(cell);
            self.report(cell);
        }
    }

    /// Handles a reply to a request for cell `asked` that names another cell. If it comes from the
    /// known agent of `asked`, that cell has no agent any more. It would never time out, so its
    /// slots would count forever.
    pub(super) fn on_other_answer(&mut self, serial: u64, asked: Cell, from: NodeId) {
        if self.ctx.views.agent(asked) == Some(from) {
            self.suspect(asked);
            self.lose_call(serial);
        }
    }

    fn suspect(&mut self, cell: Cell) {
        self.recovery.suspect(&self.ctx, cell);
        self.buyers.set_unconfirmed(cell, true);
    }

    /// Writes off a silent cell: its price, the pending requests to it, and the slots held there.
    pub(super) fn write_off(&mut self, silent: Cell) {
        self.ctx.views.close(silent);
        self.ctx.local.event(Event::Silent(silent));
        for serial in self.ctx.calls.to(silent) {
            self.lose_call(serial);
        }
        self.buyers.lose_cell(silent);
    }

    /// Passes the local slots of `cell`'s bidders to the successor. The slots of local bidders in
    /// `cell` count again once the cell that has their nodes reports them.
    pub(super) fn on_merged(&mut self, cell: Cell, successor: Cell) {
        if !self.recovery.record_merge(&self.ctx, cell, successor) {
            return;
        }
        self.ctx.views.close(cell);
        for bidder in self.buyers.bidders() {
            self.buyers.abort_moves_from(&mut self.ctx, bidder, cell);
        }
        self.migrate(cell, successor);
    }

    fn migrate(&mut self, cell: Cell, successor: Cell) {
        if self.seller.migrate_holders(cell, successor) {
            self.report(successor);
        }
        self.buyers.lose_cell(cell);
        // This comes last, because a bidder whose request fails trades again immediately.
        self.fail_requests(cell);
    }

    /// Fails the requests to and from `cell`, whose agent no longer replies. Requests with a yes
    /// vote remain until they are committed.
    fn fail_requests(&mut self, cell: Cell) {
        for serial in self.ctx.calls.to(cell) {
            let request = self.ctx.calls.get(serial);
            if request.is_some_and(|request| request.stage != CallStage::Voted) {
                self.lose_call(serial);
            }
        }
        let asked = self.ctx.tasks.iter().filter(|(_, task)| match task {
            Task::Sale(sale) => sale.requester() == cell,
            Task::Concession(concession) => concession.requester() == cell,
            Task::Finished(_) => false,
        });
        for key in asked.map(|(key, _)| key).collect::<Vec<_>>() {
            self.abort_task(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opus_core::{Input, Machine, NodeId, OverlayId, Seed, Time};

    use super::*;
    use crate::{
        Bidder, Money, Region,
        exchange::{
            Command, Config, Lead,
            wire::{Quote, RATES},
        },
    };

    fn price(cell: Cell) -> Price {
        Price {
            cell,
            agent: NodeId::from_index(2),
            epoch: 0,
            fixed: [Money(1); RATES],
            quote: Quote::flat(1, 1),
        }
    }

    #[test]
    fn locked_slots_pass_to_successor_after_the_trade() {
        let [own, gone, successor] = [1, 2, 3].map(Cell);
        let region = |cell| Region { cell, part: 0 };
        let bidder = |cell| Bidder {
            region: region(cell),
            app: OverlayId(7),
        };
        let rng = Seed::new(1).rng();
        let mut market = Market::new(NodeId::from_index(1), Config::default(), rng);
        let mut run = |command| market.handle(Time::ZERO, Input::Command(command));
        run(Command::Slots {
            slots: 8,
            reserve: Money(1),
        });
        run(Command::Lead(Lead {
            cell: own,
            clock_ms: 0,
            book: vec![(bidder(gone), 5)],
            held: Some(Vec::new()),
        }));
        run(Command::Price(price(successor)));
        market.seller.book_mut().lock(bidder(gone), 3);
        let end = Command::Merged {
            cell: gone,
            successor,
        };
        market.handle(Time::ZERO, Input::Command(end));
        let book = |market: &Market| market.book().collect::<Vec<_>>();
        assert_eq!(book(&market), [(bidder(gone), 3), (bidder(successor), 2)]);
        market.seller.book_mut().unlock(bidder(gone), 3);
        market.handle_timeout(Time::ZERO + Duration::from_secs(2));
        assert_eq!(book(&market), [(bidder(successor), 5)]);
    }
}
