//! Corrections that affect both the book and the local bidders: reconciliation, lost slots, new
//! agents, and merged or failed cells.
//!
//! After a merge, all books replace the merged cell with its successor. Slots that a trade has
//! locked keep the old ID until the trade ends, because the trade refers to them by that ID. Each
//! round migrates the remainder.

use opus_core::{NodeId, pack::Few};

use super::Market;
use crate::{
    Bidder, Cell,
    exchange::{
        calls::{CallStage, Key},
        command::Event,
        ctx::QUIET_ROUNDS,
        seller::PendingTransfer,
        tasks::Task,
        wire::{Gone, Payload, Renew, SLOTS_MAX},
    },
};

impl Market {
    /// Performs the corrections that are due in this round.
    pub(super) fn repair(&mut self) {
        for (cell, successor) in self.recovery.recent_merges(&self.ctx) {
            self.migrate(cell, successor);
        }
        self.seller.send_scheduled_reports(&mut self.ctx);
        self.seller.expire_silent_regions(&self.ctx);
        for cell in self.recovery.take_failed(&self.ctx) {
            self.write_off(cell);
            self.seller.free_regions(|home| home == cell);
        }
        self.settle_transfers();
        for cell in self.recovery.advance_learning(&self.ctx) {
            self.seller.mark_disputed(cell);
        }
        self.seller.report_to_disputed(&mut self.ctx);
    }

    /// Reconciles the local bidders with the local book. It must run first in a round, when all
    /// messages to this node itself have been delivered.
    pub(super) fn reconcile_own(&mut self) {
        let counts = self.seller.counts(self.ctx.local.cell, u64::MAX);
        self.buyers.adopt_own_counts(&mut self.ctx, counts);
    }

    /// Handles a cell's report unless it is outdated. The reply lists the counts that still differ.
    pub(super) fn on_renew(&mut self, key: Key, cell: Cell, renew: &Renew) {
        let mut differs = Vec::new();
        if self.ctx.local.round().abs_diff(renew.round) < QUIET_ROUNDS {
            differs = self.buyers.adopt_report(&mut self.ctx, cell, renew);
            self.recovery.on_report(cell, renew);
        }
        differs.truncate(SLOTS_MAX);
        self.ctx.reply(key, Payload::Done(Few(differs)));
    }

    /// Cancels abandoned transfers and applies all possible ones.
    pub(super) fn settle_transfers(&mut self) {
        let abandoned = self.seller.take_abandoned(&self.ctx);
        self.cancel_transfers(&abandoned);
        self.seller.apply_transfers(&mut self.ctx);
    }

    fn cancel_transfers(&mut self, transfers: &[PendingTransfer]) {
        for transfer in transfers {
            if let Some(gone) = self.seller.cancel_transfer(&mut self.ctx, transfer) {
                self.notify_loss(gone);
            }
        }
    }

    /// Notifies a bidder's region that some of its slots in this cell do not exist.
    pub(super) fn notify_loss(&mut self, gone: Gone) {
        let home = gone.bidder.home();
        if home == self.ctx.local.cell {
            self.buyers.remove_lost(&mut self.ctx, home, gone);
        } else {
            self.seller.send_loss(&mut self.ctx, gone);
        }
    }

    /// Handles a new agent of `cell`: aborts the old agent's uncommitted requests and schedules a
    /// report to the new one.
    pub(super) fn on_agent_changed(&mut self, cell: Cell, old: NodeId) {
        let pending = self.ctx.tasks.iter().filter(|((peer, _), _)| *peer == old);
        for key in pending.map(|(key, _)| key).collect::<Vec<_>>() {
            self.abort_task(key);
        }
        let transfers = self.seller.take_transfers_of(old);
        self.cancel_transfers(&transfers);
        // The old agent may already have applied these requests, and then the leases reflect them.
        self.ctx.close_transfers(cell);
        self.seller.mark_disputed(cell);
        self.buyers.mark_unconfirmed(cell);
    }

    /// Contacts a cell that has left the hierarchy, to find out whether it is alive.
    pub(super) fn on_missing(&mut self, cell: Cell) {
        let known = self.ctx.views.get(cell).is_some();
        if self.ctx.local.leads && cell != self.ctx.local.cell && known {
            self.recovery.suspect(&self.ctx, cell);
            self.seller.report_to(&mut self.ctx, cell);
        }
    }

    /// Handles a reply to a request for cell `asked` that names another cell. If it comes from the
    /// known agent of `asked`, that cell has no agent any more. It would never time out, so its
    /// slots would count forever.
    pub(super) fn on_other_answer(&mut self, serial: u64, asked: Cell, from: NodeId) {
        if self.ctx.views.agent(asked) == Some(from) {
            self.recovery.suspect(&self.ctx, asked);
            self.lose_call(serial);
        }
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

    /// Migrates the local slots of `cell`'s bidders, and the slots of local bidders in `cell`, to
    /// the successor. The books are authoritative, and reconciliation repairs any difference.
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
        for (bidder, slots) in self.seller.migrate_holders(&self.ctx, cell, successor) {
            self.buyers.gain(&mut self.ctx, bidder, successor, slots);
        }
        self.buyers.migrate_holdings(&self.ctx, cell, successor);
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

    /// Adds remote slots that a local bidder inherited.
    pub(super) fn on_inherited(&mut self, bidder: Bidder, cell: Cell, slots: u32) {
        let is_local = self.ctx.local.leads && bidder.home() == self.ctx.local.cell;
        if is_local && cell != self.ctx.local.cell && self.ctx.views.get(cell).is_some() {
            self.buyers.gain(&mut self.ctx, bidder, cell, slots);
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
            wire::{Price, Quote, RATES},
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
