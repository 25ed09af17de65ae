//! The state machine of the exchange, which dispatches inputs to its parts.

use opus_core::{Deadline, Input, Machine, NodeId, Offence, Output, Rng, Time};

use super::{
    buyers::{Buyers, MarginalValues},
    calls::Key,
    command::{Command, Event, Refusal},
    config::Config,
    ctx::ExchangeCtx,
    explain::Explanation,
    local::Timer,
    recovery::Recovery,
    seller::Seller,
    tasks::Task,
    wire::{Message, Payload, Quote},
};
use crate::{Bidder, Cell};

mod corrections;
mod replies;
mod round;

/// The exchange at the agent of one cell. See the [module documentation](super) for the protocol
/// and [`Machine`] for the calling convention.
#[derive(Debug)]
pub struct Market {
    ctx: ExchangeCtx,
    seller: Seller,
    buyers: Buyers,
    recovery: Recovery,
    /// Whether [`Command::Pause`] has stopped new trades.
    paused: bool,
}

impl Market {
    /// Creates the machine of node `id`, which is not an agent yet.
    pub fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        Self {
            ctx: ExchangeCtx::new(id, config, rng),
            seller: Seller::default(),
            buyers: Buyers::default(),
            recovery: Recovery::default(),
            paused: false,
        }
    }

    /// Returns the cell's current prices under a new version number.
    pub fn quote(&mut self) -> Quote {
        self.seller.quote(&mut self.ctx, &self.buyers)
    }

    /// The slots of the local bidders by cell, excluding purchases that are not handed over yet.
    pub fn held(&self) -> impl Iterator<Item = (Bidder, Cell, u32)> {
        self.buyers.held()
    }

    /// The cells in which pending trades may give slots to local bidders.
    ///
    /// The delay costs of [`Command::Table`] must include these cells. Otherwise the slots
    /// are worthless on arrival and would be sold at any price.
    pub fn coming(&self) -> impl Iterator<Item = (Bidder, Cell)> {
        let moved = self.ctx.tasks.iter().filter_map(|(_, task)| match task {
            Task::Concession(concession) => concession.leads_to(),
            Task::Sale(_) | Task::Finished(_) => None,
        });
        self.buyers.arriving().chain(moved)
    }

    /// The holders of this cell's slots.
    pub fn book(&self) -> impl Iterator<Item = (Bidder, u32)> {
        self.seller.book().holders()
    }

    /// A counter that changes whenever [`Self::book`] does.
    pub const fn book_changes(&self) -> u64 {
        self.seller.book().changes()
    }

    /// Explains the allocation of `bidder`. Returns `None` if it is not a local bidder.
    pub fn explain(&self, bidder: Bidder) -> Option<Explanation> {
        self.buyers.explain(&self.ctx, bidder)
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Lead(lead) => self.lead(lead),
            Command::Resign => self.resign(),
            Command::Slots { slots, reserve } => {
                self.seller.set_supply(slots, reserve);
                if self.ctx.local.leads {
                    self.seller.price(&mut self.ctx, &self.buyers);
                }
            }
            Command::Limits(limits) => self.seller.set_limits(limits),
            Command::Table {
                id,
                bidder,
                marginals,
                floor,
                raise,
                costs,
            } => {
                let table = MarginalValues {
                    marginals,
                    floor,
                    raise,
                };
                let taken = self.buyers.set_values(&self.ctx, bidder, table, costs);
                self.refuse(id, taken);
            }
            Command::Terms {
                id,
                bidder,
                move_cost,
            } => {
                let taken = self.buyers.set_move_cost(bidder, move_cost);
                self.refuse(id, taken);
            }
            Command::Lost { bidder, slots } => {
                if self.ctx.local.leads && self.seller.remove_lost(bidder, slots) {
                    self.report(bidder.home());
                }
            }
            Command::Found { bidder, slots } => {
                if self.ctx.local.leads && self.seller.add_found(bidder, slots) {
                    self.report(bidder.home());
                }
            }
            Command::Missing { cell } => self.on_missing(cell),
            Command::Merged { cell, successor } => self.on_merged(cell, successor),
            Command::Pause(paused) => self.paused = paused,
            Command::Price(price) => self.on_price(&price),
        }
    }

    fn refuse(&mut self, id: u64, result: Result<(), Refusal>) {
        if let Err(reason) = result {
            self.ctx.local.event(Event::Refused { id, reason });
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        let Message {
            cell,
            serial,
            floor,
            version,
            body,
        } = message;
        // Ignore a sender until a price identifies it as the agent of its cell.
        if !self.ctx.local.leads || self.ctx.views.agent(cell) != Some(from) {
            return;
        }
        self.ctx.views.mark_seen(self.ctx.local.now, cell);
        for key in self.ctx.tasks.raise(from, floor) {
            self.abort_task(key);
        }
        let answers = matches!(body, Payload::Vote(_) | Payload::Done(_));
        let asked = self.ctx.calls.get(serial).map(|call| call.to);
        if let Some(asked) = asked.filter(|&asked| answers && asked != cell) {
            return self.on_other_answer(serial, asked, from);
        }
        if matches!(body, Payload::Done(_) | Payload::Commit(_)) {
            // These two change holdings, and an earlier report would revert that.
            self.ctx.views.advance_book(cell, version);
        }
        let key = (from, serial);
        match body {
            Payload::Vote(vote) => self.on_vote(cell, serial, &vote),
            Payload::Done(swapped) => self.on_done(serial, &swapped.0),
            Payload::Outcome => self.ctx.on_outcome(from, serial),
            Payload::Commit(commit) => match self.ctx.tasks.get(key) {
                Some(Task::Sale(_)) => self.seller.on_sale_commit(&mut self.ctx, key, commit),
                Some(Task::Concession(_)) => {
                    self.buyers.on_concession_commit(&mut self.ctx, key, commit);
                }
                Some(Task::Finished(done)) => {
                    let done = done.clone();
                    self.ctx.reply(key, done);
                }
                None => self.ctx.reject_commit(key),
            },
            Payload::Abort => self.abort_task(key),
            request @ (Payload::ReleaseReport(_)
            | Payload::Bid(_)
            | Payload::Prepare(_)
            | Payload::Give(_)
            | Payload::Renew(_)) => self.on_request(key, cell, request),
        }
    }

    /// Executes a request at most once. A duplicate gets the same reply.
    fn on_request(&mut self, key: Key, cell: Cell, request: Payload) {
        if !self.ctx.tasks.is_new(key) {
            return;
        }
        if let Some(task) = self.ctx.tasks.get(key) {
            if let Task::Finished(done) = task {
                let done = done.clone();
                self.ctx.reply(key, done);
            }
            return;
        }
        if !self.ctx.tasks.has_room(key.0) {
            return;
        }
        match request {
            Payload::Bid(bid) if bid.bidder.home() == cell => {
                self.seller.on_bid(&mut self.ctx, &self.buyers, key, *bid);
            }
            Payload::Prepare(prepare) if prepare.holder.home() == self.ctx.local.cell => {
                self.buyers.on_prepare(&mut self.ctx, key, cell, *prepare);
            }
            Payload::Give(give) if give.bidder.home() == cell => {
                if self.seller.queue_transfer(&self.ctx, key, give) {
                    self.settle_transfers();
                }
            }
            Payload::ReleaseReport(report) => {
                self.seller
                    .on_release_report(&mut self.ctx, key, cell, &report);
            }
            Payload::Renew(counts) => self.on_renew(key, cell, &counts),
            Payload::Bid(_) | Payload::Give(_) => {
                let penalty = Output::Penalise(key.0, Offence::Protocol);
                self.ctx.local.outputs.push_back(penalty);
            }
            // An honest sender repeats this until it learns that this node's cell has changed.
            Payload::Prepare(_)
            | Payload::Vote(_)
            | Payload::Commit(_)
            | Payload::Abort
            | Payload::Done(_)
            | Payload::Outcome => {}
        }
    }

    fn abort_task(&mut self, key: Key) {
        match self.ctx.tasks.get(key) {
            Some(Task::Sale(_)) => self.seller.abort_sale(&mut self.ctx, key),
            Some(Task::Concession(_)) => self.buyers.abort_concession(&mut self.ctx, key),
            Some(Task::Finished(_)) | None => {}
        }
    }

    /// Finishes an input: delivers messages to this node itself and applies unblocked transfers.
    fn settle(&mut self) {
        loop {
            while let Some(message) = self.ctx.local.own.pop_front() {
                self.on_message(self.ctx.local.id, message);
            }
            if !self.seller.take_unblocked_transfers() {
                return;
            }
            self.settle_transfers();
        }
    }

    fn may_buy(&self) -> bool {
        self.ctx.local.leads && !self.paused && !self.recovery.is_learning()
    }

    /// Starts loading the prices of all cells; see [`opus_core::cache`].
    pub(crate) fn prefetch(&self) {
        self.ctx.views.prefetch();
    }
}

impl Machine for Market {
    const PROTOCOL: &'static str = opus_core::protocol!("market");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.ctx.local.now = now;
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Connected(peer) => {
                self.ctx.local.on_connected(peer);
                self.ctx.send_again(peer);
            }
            Input::Disconnected(peer) | Input::DialFailed(peer) => {
                self.ctx.local.on_disconnected(peer);
            }
            Input::Received { from, message } => self.on_message(from, message),
        }
        self.settle();
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.poll_timeout().is_none_or(|deadline| deadline.at > now) {
            return;
        }
        self.ctx.local.now = now;
        while let Some(timer) = self.ctx.local.timers.pop_due(now) {
            match timer {
                Timer::Epoch => self.on_epoch(),
                Timer::Round => self.on_round(),
                Timer::Call(serial) => self.on_call_due(serial),
            }
            self.settle();
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.ctx.local.timers.next(|timer| match timer {
            Timer::Epoch => "epoch",
            Timer::Round => "round",
            Timer::Call(_) => "call",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.ctx.local.outputs.pop_front()
    }
}

#[cfg(test)]
mod tests;
