//! Sending, repeating and ending requests.

use opus_core::{NodeId, Time, pack::Few};

use crate::{
    Cell,
    exchange::{
        Event,
        calls::{self, Call, CallStage, Caller, Key, Timeout},
        local::Timer,
        machine::Market,
        wire::{Body, Commit, Prices, Slots, Vote, Why},
    },
};

/// Rounds within which the slots of a transfer must become available. A sale that locks them ends
/// much sooner, and slots from a failed sender never arrive.
const TRANSFER_ROUNDS: u32 = 2;

impl Market {
    /// Sends a request to the agent of `to`. Returns `None` if the cell is unknown or too many
    /// requests are pending.
    pub(crate) fn call(
        &mut self,
        to: Cell,
        body: Body,
        caller: Caller,
        timeout: Timeout,
    ) -> Option<u64> {
        if self.views.agent(to).is_none() || !self.calls.has_room(&self.local.config, caller) {
            return None;
        }
        let until = self.local.now + timeout.duration(&self.local.config);
        let call = Call {
            to,
            body,
            stage: CallStage::Asked,
            caller,
            since: self.local.now,
            until,
        };
        self.views.bid_for(to, call.bids_for());
        let serial = self.calls.open(call);
        self.send_call(serial);
        Some(serial)
    }

    /// Sends a request and schedules its retransmission.
    fn send_call(&mut self, serial: u64) {
        let floor = self.calls.floor();
        let Some(call) = self.calls.get(serial) else {
            return;
        };
        let Some(to) = self.views.agent(call.to) else {
            return;
        };
        let message = calls::message(self.local.cell, serial, floor, call.body.clone());
        let again = (self.local.now + self.local.config.resend).min(call.until);
        self.local.timers.set(Timer::Call(serial), again);
        self.local.send(to, message);
    }

    /// Sends the requests that were waiting for a connection to `peer`.
    pub(crate) fn send_again(&mut self, peer: NodeId) {
        let cells = self.views.iter().filter(|(_, view)| view.agent == peer);
        let waiting: Vec<_> = cells.flat_map(|(cell, _)| self.calls.to(cell)).collect();
        for serial in waiting {
            if self.local.timers.get(Timer::Call(serial)).is_some() {
                self.send_call(serial);
            }
        }
    }

    pub(crate) fn on_call_due(&mut self, serial: u64) {
        let Some(call) = self.calls.get(serial) else {
            return;
        };
        let (caller, to, since) = (call.caller, call.to, call.since);
        let gives = matches!(call.body, Body::Give(_) | Body::Gone(_));
        if gives && self.is_in_vain(to, since) {
            self.close_call(serial);
            return;
        }
        if self.local.now < call.until {
            return self.send_call(serial);
        }
        if caller == Caller::Hint {
            if let Some(call) = self.close_call(serial) {
                self.on_renewed(&call, true);
            }
            return;
        }
        if call.stage != CallStage::Committed && caller != Caller::Notification {
            self.abort_call(serial);
            return self.tell(caller, serial, None);
        }
        if self.is_silent(to) {
            self.on_silent(to);
        } else if caller == Caller::Notification {
            // The cell is alive but does not receive the message. The next epoch repeats the
            // information.
            self.close_call(serial);
        } else {
            self.patiently(serial);
        }
    }

    /// Returns whether a live cell has failed to apply a transfer sent at `since`. Its slots never
    /// arrived or left with their node, and reconciliation will correct the count.
    fn is_in_vain(&self, to: Cell, since: Time) -> bool {
        let lasts = self.local.config.round * TRANSFER_ROUNDS;
        let heard = self.views.get(to).map(|view| view.heard);
        self.local.now - since > lasts && heard.is_some_and(|heard| heard - since > lasts / 2)
    }

    /// Extends the deadline of a request whose cell is alive but waits for another agent.
    fn patiently(&mut self, serial: u64) {
        let lasts = Timeout::Delivery.duration(&self.local.config);
        if let Some(call) = self.calls.get_mut(serial) {
            call.until = self.local.now + lasts;
            self.send_call(serial);
        }
    }

    pub(crate) fn is_silent(&self, cell: Cell) -> bool {
        let lasts = self.local.config.round * self.local.config.silent_rounds;
        let heard = self.views.get(cell).map(|view| view.heard);
        heard.is_none_or(|heard| self.local.now - heard >= lasts)
    }

    /// Fails a request whose receiver crashed or was replaced. A committed trade continues without
    /// it, and reconciliation corrects the counts.
    pub(crate) fn lose_call(&mut self, serial: u64) {
        let Some(call) = self.close_call(serial) else {
            return;
        };
        match (call.caller, call.stage) {
            (Caller::Purchase, CallStage::Committed) => self.on_deal_lost(serial),
            (Caller::Sale(key, at), CallStage::Committed) => self.on_share_done(key, at, &[]),
            (Caller::Concession(key), CallStage::Committed) => self.leave(key, false),
            (caller, CallStage::Asked | CallStage::Voted) => self.tell(caller, serial, None),
            (Caller::Notification | Caller::Hint, CallStage::Committed) => {}
        }
    }

    /// Rejects a commit for an unknown trade, which may belong to the previous agent.
    pub(crate) fn disown(&mut self, key: Key) {
        let vote = Vote {
            costs: Few::default(),
            why: Why::Epoch,
            quote: None,
            release_prices: None,
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    /// Writes off a silent cell: its price, the pending requests to it, and the slots held there.
    pub(crate) fn on_silent(&mut self, silent: Cell) {
        self.views.close(silent);
        self.local.event(Event::Silent(silent));
        for serial in self.calls.to(silent) {
            self.lose_call(serial);
        }
        for buyer in self.buyers.values_mut() {
            buyer.holding.lose(silent);
        }
    }

    /// Commits a trade and repeats the commit until it is confirmed.
    pub(crate) fn commit_call(&mut self, serial: u64, slots: u32, release_prices: Prices) {
        let lasts = Timeout::Delivery.duration(&self.local.config);
        if let Some(call) = self.calls.get_mut(serial) {
            call.stage = CallStage::Committed;
            call.until = self.local.now + lasts;
            call.body = Body::Commit(Commit {
                slots: Slots(slots),
                release_prices,
            });
            self.send_call(serial);
        }
    }

    /// Ends a request and sends one `Abort`. If that is lost, the peer asks for the outcome.
    pub(crate) fn abort_call(&mut self, serial: u64) {
        if let Some(to) = self
            .close_call(serial)
            .and_then(|call| self.views.agent(call.to))
        {
            self.say(to, serial, Body::Abort);
        }
    }

    pub(crate) fn close_call(&mut self, serial: u64) -> Option<Call> {
        self.local.timers.clear(Timer::Call(serial));
        let call = self.calls.close(serial)?;
        self.views.bid_for(call.to, -call.bids_for());
        Some(call)
    }

    /// Aborts a yes vote for a request that has already ended.
    pub(crate) fn abort_late(&mut self, cell: Cell, serial: u64, vote: &Vote) {
        if let Some(to) = self.views.agent(cell).filter(|_| !vote.costs.0.is_empty()) {
            self.say(to, serial, Body::Abort);
        }
    }

    /// Answers a voter's query for the outcome. A request that is no longer pending was aborted.
    pub(crate) fn on_outcome(&mut self, from: NodeId, serial: u64) {
        match self.calls.get(serial) {
            Some(call) if call.stage == CallStage::Committed => self.send_call(serial),
            Some(_) => {}
            None => self.say(from, serial, Body::Abort),
        }
    }

    /// Replies to a request.
    pub(crate) fn answer(&mut self, key: Key, body: Body) {
        self.say(key.0, key.1, body);
    }

    pub(crate) fn say(&mut self, to: NodeId, serial: u64, body: Body) {
        let message = calls::message(self.local.cell, serial, self.calls.floor(), body);
        self.local.send(to, message);
    }
}
