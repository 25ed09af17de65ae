//! Routes the replies and timeouts of outgoing requests to the part that made them.

use super::Market;
use crate::{
    Bidder, Cell,
    exchange::{
        calls::{CallStage, Caller, Key},
        local::Timer,
        tasks::Task,
        wire::{Payload, Slots, Vote, VoteReason},
    },
};

impl Market {
    pub(super) fn on_vote(&mut self, of: Cell, serial: u64, vote: &Vote) {
        if let Some(quote) = vote.quote {
            self.ctx.views.on_quote(of, quote);
        }
        let Some(call) = self.ctx.calls.get_mut(serial) else {
            return self.ctx.abort_late(of, serial, vote);
        };
        if call.stage == CallStage::Committed && vote.why == VoteReason::Epoch {
            return self.lose_call(serial);
        }
        if call.stage != CallStage::Asked {
            return;
        }
        self.ctx.views.bid_for(call.to, -call.bids_for());
        call.stage = CallStage::Voted;
        let caller = call.caller;
        self.ctx.local.timers.clear(Timer::Call(serial));
        if vote.costs.0.is_empty() {
            self.ctx.close_call(serial);
        }
        self.deliver_vote(caller, serial, Some(vote));
    }

    /// Passes a vote to the local caller. `None` means that no vote will arrive.
    fn deliver_vote(&mut self, caller: Caller, serial: u64, vote: Option<&Vote>) {
        let may_buy = self.may_buy();
        match caller {
            Caller::Purchase => self
                .buyers
                .on_purchase_vote(&mut self.ctx, may_buy, serial, vote),
            Caller::Sale(key, at) => {
                self.seller
                    .on_share_vote(&mut self.ctx, &self.buyers, key, at, vote);
            }
            Caller::Concession(key) => self.buyers.on_move_vote(&mut self.ctx, key, vote),
            Caller::Notification | Caller::Report => {}
        }
    }

    pub(super) fn on_done(&mut self, serial: u64, swapped: &[(Bidder, Slots)]) {
        let Some(call) = self.ctx.calls.get(serial) else {
            return;
        };
        let (caller, to) = (call.caller, call.to);
        if call.stage != CallStage::Committed
            && !matches!(caller, Caller::Notification | Caller::Report)
        {
            return;
        }
        self.ctx.close_call(serial);
        let may_buy = self.may_buy();
        match caller {
            Caller::Purchase => {
                self.buyers
                    .on_purchase_done(&mut self.ctx, may_buy, serial, swapped);
            }
            Caller::Concession(key) => self.buyers.leave(&mut self.ctx, key, true),
            Caller::Sale(..) | Caller::Notification => {}
            Caller::Report => {
                if !swapped.is_empty() {
                    self.seller.mark_outdated(to);
                }
            }
        }
    }

    pub(super) fn on_call_due(&mut self, serial: u64) {
        let Some(call) = self.ctx.calls.get(serial) else {
            return;
        };
        let (caller, to, since) = (call.caller, call.to, call.since);
        let transfers = matches!(call.body, Payload::Give(_));
        if transfers && self.ctx.is_transfer_stale(to, since) {
            self.ctx.close_call(serial);
            return;
        }
        if self.ctx.local.now < call.until {
            return self.ctx.send_call(serial);
        }
        if caller == Caller::Report {
            self.ctx.close_call(serial);
            return self.seller.mark_outdated(to);
        }
        if call.stage != CallStage::Committed && caller != Caller::Notification {
            self.ctx.abort_call(serial);
            if self.ctx.is_silent(to) {
                // Its last price would attract more bids, and lower the local release prices.
                self.ctx.views.close(to);
            }
            return self.deliver_vote(caller, serial, None);
        }
        if self.ctx.is_silent(to) {
            self.write_off(to);
        } else if caller == Caller::Notification {
            // The cell is alive but does not receive the message. The next epoch repeats the
            // information.
            self.ctx.close_call(serial);
        } else {
            self.ctx.extend_deadline(serial);
        }
    }

    /// Fails a request whose receiver crashed or was replaced. A committed trade continues without
    /// it, and the next report corrects the counts.
    pub(super) fn lose_call(&mut self, serial: u64) {
        let Some(call) = self.ctx.close_call(serial) else {
            return;
        };
        match (call.caller, call.stage) {
            (Caller::Purchase, CallStage::Committed) => self.buyers.on_purchase_lost(serial),
            (Caller::Sale(..), CallStage::Committed) => self.seller.mark_outdated(call.to),
            (Caller::Concession(key), CallStage::Committed) => {
                self.buyers.leave(&mut self.ctx, key, false);
            }
            (caller, CallStage::Asked | CallStage::Voted) => {
                self.deliver_vote(caller, serial, None);
            }
            (Caller::Notification | Caller::Report, CallStage::Committed) => {}
        }
    }

    /// Asks for the outcome of yes votes from earlier rounds. If the requesting cell is silent or
    /// unknown, no decision will arrive and the request is aborted.
    pub(super) fn ask_outcomes(&mut self) {
        let round = self.ctx.local.round();
        let waiting = self.ctx.tasks.iter().filter_map(|(key, task)| match task {
            Task::Sale(sale) => sale.waits_since(round).then(|| (key, sale.requester())),
            Task::Concession(concession) => {
                let waits = concession.waits_since(round);
                waits.then(|| (key, concession.requester()))
            }
            Task::Finished(_) => None,
        });
        let waiting: Vec<(Key, Cell)> = waiting.collect();
        for (key, cell) in waiting {
            if self.ctx.is_silent(cell) {
                self.abort_task(key);
            } else {
                self.ctx.reply(key, Payload::Outcome);
            }
        }
    }
}
