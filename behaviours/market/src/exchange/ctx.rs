//! The state that all parts of the exchange share, and the sending of requests and replies.

use opus_core::{NodeId, Rng, Time, pack::Few};

use super::{
    calls::{Call, CallStage, Caller, Calls, Key, Timeout},
    config::Config,
    local::{Local, Timer},
    tasks::{Task, Tasks},
    view::Views,
    wire::{Commit, Give, HopPrices, Message, Payload, Slots, Vote, VoteReason},
};
use crate::{Bidder, Cell};

/// Rounds within which the slots of a transfer must become available. A sale that locks them ends
/// much sooner, and slots from a failed sender never arrive.
pub(crate) const TRANSFER_ROUNDS: u32 = 2;

/// The shared part of the exchange. The methods of all other parts receive it.
#[derive(Debug)]
pub(crate) struct ExchangeCtx {
    pub(crate) local: Local,
    pub(crate) views: Views,
    pub(crate) calls: Calls,
    pub(crate) tasks: Tasks,
}

impl ExchangeCtx {
    pub(crate) fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        Self {
            calls: Calls::default(),
            tasks: Tasks::default(),
            views: Views::new(config.cells_max),
            local: Local::new(id, config, rng),
        }
    }

    /// Sends a request to the agent of `to`. Returns `None` if the cell is unknown or too many
    /// requests are pending.
    pub(crate) fn call(
        &mut self,
        to: Cell,
        body: Payload,
        caller: Caller,
        timeout: Timeout,
    ) -> Option<u64> {
        if self.views.agent(to).is_none() || !self.calls.has_room(caller) {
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
    pub(crate) fn send_call(&mut self, serial: u64) {
        let Some(call) = self.calls.get(serial) else {
            return;
        };
        let Some(to) = self.views.agent(call.to) else {
            return;
        };
        let body = call.body.clone();
        let again = (self.local.now + self.local.config.resend).min(call.until);
        self.local.timers.set(Timer::Call(serial), again);
        self.send(to, serial, body);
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

    /// Extends the deadline of a request whose cell is alive but waits for another agent.
    pub(crate) fn extend_deadline(&mut self, serial: u64) {
        let lasts = Timeout::Delivery.duration(&self.local.config);
        if let Some(call) = self.calls.get_mut(serial) {
            call.until = self.local.now + lasts;
            self.send_call(serial);
        }
    }

    /// Commits a trade and repeats the commit until it is confirmed.
    pub(crate) fn commit_call(&mut self, serial: u64, slots: u32, release_prices: HopPrices) {
        let lasts = Timeout::Delivery.duration(&self.local.config);
        if let Some(call) = self.calls.get_mut(serial) {
            call.stage = CallStage::Committed;
            call.until = self.local.now + lasts;
            call.body = Payload::Commit(Commit {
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
            self.send(to, serial, Payload::Abort);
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
            self.send(to, serial, Payload::Abort);
        }
    }

    /// Answers a voter's query for the outcome. A request that is no longer pending was aborted.
    pub(crate) fn on_outcome(&mut self, from: NodeId, serial: u64) {
        match self.calls.get(serial) {
            Some(call) if call.stage == CallStage::Committed => self.send_call(serial),
            Some(_) => {}
            None => self.send(from, serial, Payload::Abort),
        }
    }

    /// Asks `cell` to pass slots of a local bidder to `to`, or to free them.
    pub(crate) fn transfer(&mut self, cell: Cell, bidder: Bidder, to: Option<Bidder>, slots: u32) {
        if slots == 0 {
            return;
        }
        let slots = Slots(slots);
        let body = Payload::Give(Give { bidder, to, slots });
        self.call(cell, body, Caller::Notification, Timeout::Delivery);
    }

    /// Ends all pending transfers to `cell`.
    pub(crate) fn close_transfers(&mut self, cell: Cell) {
        let is_transfer = |call: &Call| matches!(call.body, Payload::Give(_));
        for serial in self.calls.to(cell) {
            if self.calls.get(serial).is_some_and(is_transfer) {
                self.close_call(serial);
            }
        }
    }

    /// Replies to a request.
    pub(crate) fn reply(&mut self, key: Key, body: Payload) {
        self.send(key.0, key.1, body);
    }

    /// Ends a request with an empty confirmation.
    pub(crate) fn confirm(&mut self, key: Key) {
        self.finish(key, Payload::Done(Few::default()));
    }

    /// Ends a request with the reply `done`, and stores it for duplicates.
    pub(crate) fn finish(&mut self, key: Key, done: Payload) {
        self.tasks.insert(key, Task::Finished(done.clone()));
        self.reply(key, done);
    }

    /// Rejects a commit for an unknown trade, which may belong to the previous agent.
    pub(crate) fn reject_commit(&mut self, key: Key) {
        let vote = Vote {
            costs: Few::default(),
            why: VoteReason::Epoch,
            quote: None,
            release_prices: None,
            swaps: false,
        };
        self.reply(key, Payload::Vote(Box::new(vote)));
    }

    fn send(&mut self, to: NodeId, serial: u64, body: Payload) {
        let message = Message {
            cell: self.local.cell,
            serial,
            floor: self.calls.floor(),
            version: self.local.version,
            body,
        };
        self.local.send(to, message);
    }

    /// Returns whether `cell` is unknown or has exceeded the silence timeout.
    pub(crate) fn is_silent(&self, cell: Cell) -> bool {
        let lasts = self.local.config.round * self.local.config.silent_rounds;
        let last_seen = self.views.get(cell).map(|view| view.last_seen);
        last_seen.is_none_or(|last_seen| self.local.now - last_seen >= lasts)
    }

    /// Returns whether a live cell has failed to apply a transfer sent at `since`. Its slots never
    /// arrived or left with their node, and the cell will report the count.
    pub(crate) fn is_transfer_stale(&self, to: Cell, since: Time) -> bool {
        let lasts = self.local.config.round * TRANSFER_ROUNDS;
        let last_seen = self.views.get(to).map(|view| view.last_seen);
        self.local.now - since > lasts
            && last_seen.is_some_and(|last_seen| last_seen - since > lasts / 2)
    }

    /// The slots of `bidder` that pending concessions have promised to `cell`.
    pub(crate) fn conceded(&self, bidder: Bidder, cell: Cell) -> u32 {
        let bound = self.tasks.iter().map(|(_, task)| match task {
            Task::Concession(concession) => concession.bound_of(bidder, cell),
            Task::Sale(_) | Task::Finished(_) => 0,
        });
        bound.sum()
    }

    /// Returns whether a transfer or a concession is about to change the slots of `bidder` in
    /// `cell`.
    pub(crate) fn is_changing(&self, bidder: Bidder, cell: Cell) -> bool {
        let concerns = |give: &Give| give.bidder == bidder || give.to == Some(bidder);
        let transfers = |call: &Call| {
            call.to == cell && matches!(&call.body, Payload::Give(give) if concerns(give))
        };
        let target = Some((bidder, cell));
        let moves = |task: &Task| matches!(task, Task::Concession(it) if it.leads_to() == target);
        self.calls.iter().any(transfers) || self.tasks.iter().any(|(_, task)| moves(task))
    }
}
