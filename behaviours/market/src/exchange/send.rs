//! Requests go out, come again until they are answered, and end.

use opus_core::{NodeId, Time, pack::Few};

use crate::{
    Cell,
    exchange::{
        Event,
        calls::{self, Asker, Call, Key, Patience, Stage},
        local::Timer,
        machine::Market,
        wire::{Body, Commit, Prices, Slots, Vote, Why},
    },
};

/// Rounds in which what an order gives must have come: a sale that asks for it ends far sooner,
/// and if its giver died it never comes.
const ORDER_ROUNDS: u32 = 2;

impl Market {
    /// Asks the agent of `to`. `None`: it is not known, or too much is under way.
    pub(crate) fn call(
        &mut self,
        to: Cell,
        body: Body,
        asker: Asker,
        patience: Patience,
    ) -> Option<u64> {
        if self.views.agent(to).is_none() || !self.calls.has_room(&self.local.config, asker) {
            return None;
        }
        let until = self.local.now + patience.lasts(&self.local.config);
        let call = Call {
            to,
            body,
            stage: Stage::Asked,
            asker,
            since: self.local.now,
            until,
        };
        self.views.bid_for(to, call.bids_for());
        let serial = self.calls.open(call);
        self.send_call(serial);
        Some(serial)
    }

    /// Sends a request, and sets the time at which it is sent again.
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

    /// The peer is there at last: what waits for it goes at once.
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
        let (asker, to, since) = (call.asker, call.to, call.since);
        let gives = matches!(call.body, Body::Give(_) | Body::Gone(_));
        if gives && self.is_in_vain(to, since) {
            self.close_call(serial);
            return;
        }
        if self.local.now < call.until {
            return self.send_call(serial);
        }
        if asker == Asker::Hint {
            if let Some(call) = self.close_call(serial) {
                self.on_renewed(&call, true);
            }
            return;
        }
        if call.stage != Stage::Committed && asker != Asker::Order {
            self.abort_call(serial);
            return self.tell(asker, serial, None);
        }
        if self.is_silent(to) {
            self.on_silent(to);
        } else if asker == Asker::Order {
            // It lives, and does not hear us: what it has to know is told again each epoch.
            self.close_call(serial);
        } else {
            self.patiently(serial);
        }
    }

    /// Whether a cell that lives has not carried out an order of `since`: what it gives never came,
    /// or went away with its node, and the next `Renew` tells what is so.
    fn is_in_vain(&self, to: Cell, since: Time) -> bool {
        let lasts = self.local.config.round * ORDER_ROUNDS;
        let heard = self.views.get(to).map(|view| view.heard);
        self.local.now - since > lasts && heard.is_some_and(|heard| heard - since > lasts / 2)
    }

    /// The cell lives, and waits for somebody else.
    fn patiently(&mut self, serial: u64) {
        let lasts = Patience::Order.lasts(&self.local.config);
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

    /// Whoever was asked is gone, or its successor knows nothing of it. A trade that stands goes on
    /// without it; what the leases say comes with the next `Renew`.
    pub(crate) fn lose_call(&mut self, serial: u64) {
        let Some(call) = self.close_call(serial) else {
            return;
        };
        match (call.asker, call.stage) {
            (Asker::Deal, Stage::Committed) => self.on_deal_lost(serial),
            (Asker::Sale(key, at), Stage::Committed) => self.on_share_done(key, at, &[]),
            (Asker::Concession(key), Stage::Committed) => self.leave(key, false),
            (asker, Stage::Asked | Stage::Voted) => self.tell(asker, serial, None),
            (Asker::Order | Asker::Hint, Stage::Committed) => {}
        }
    }

    /// A commit to a trade of which we know nothing: our predecessor may have.
    pub(crate) fn disown(&mut self, key: Key) {
        let vote = Vote {
            costs: Few::default(),
            why: Why::Epoch,
            quote: None,
            exits: None,
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    /// A cell has not answered for rounds: nothing is for sale there, what was to come from it
    /// will not, and the slots of our pairs there count as lost.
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

    /// The trade stands: said until it is done.
    pub(crate) fn commit_call(&mut self, serial: u64, slots: u32, exits: Prices) {
        let lasts = Patience::Order.lasts(&self.local.config);
        if let Some(call) = self.calls.get_mut(serial) {
            call.stage = Stage::Committed;
            call.until = self.local.now + lasts;
            call.body = Body::Commit(Commit {
                slots: Slots(slots),
                exits,
            });
            self.send_call(serial);
        }
    }

    /// The request is over, and whoever was asked is told, once. If that is lost it will ask.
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

    /// A yes to a request that is over.
    pub(crate) fn abort_late(&mut self, cell: Cell, serial: u64, vote: &Vote) {
        if let Some(to) = self.views.agent(cell).filter(|_| !vote.costs.0.is_empty()) {
            self.say(to, serial, Body::Abort);
        }
    }

    /// Whoever said yes asks what became of it. Nothing, unless it is still open.
    pub(crate) fn on_outcome(&mut self, from: NodeId, serial: u64) {
        match self.calls.get(serial) {
            Some(call) if call.stage == Stage::Committed => self.send_call(serial),
            Some(_) => {}
            None => self.say(from, serial, Body::Abort),
        }
    }

    /// Answers a request.
    pub(crate) fn answer(&mut self, key: Key, body: Body) {
        self.say(key.0, key.1, body);
    }

    pub(crate) fn say(&mut self, to: NodeId, serial: u64, body: Body) {
        let message = calls::message(self.local.cell, serial, self.calls.floor(), body);
        self.local.send(to, message);
    }
}
