//! The machine: inputs to the cell that sells and the pairs that buy. Dispatch only.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{Deadline, Input, Machine, NodeId, Offence, Output, Rng, Time};

use crate::{
    Cell, Pair,
    exchange::{
        Command, Config, Event, Message,
        apart::Apart,
        book::Book,
        calls::{Asker, Calls, Key, Stage, Task, Tasks},
        certify::Rate,
        deal::Buyer,
        give::Waiting,
        holding::Table,
        local::{Local, Timer},
        renew::Learning,
        view::Views,
        wire::{Body, Vote, Why},
    },
};

/// The market as the agent of one cell runs it. See the crate for how, [`Machine`] for the calls.
#[derive(Debug)]
pub struct Market {
    pub(crate) local: Local,
    pub(crate) calls: Calls,
    pub(crate) tasks: Tasks,
    pub(crate) views: Views,
    /// The slots of this cell.
    pub(crate) book: Book,
    /// What our cell tells for the certificate.
    pub(crate) rate: Rate,
    /// Orders that wait for their slots.
    pub(crate) gives: Vec<Waiting>,
    /// Of the last quote of this cell.
    pub(crate) version: u64,
    /// The pairs of this cell; at most `Config::pairs_max`. Overflow: `Table` is refused.
    pub(crate) buyers: BTreeMap<Pair, Buyer>,
    /// As a new agent: what it still has to hear.
    pub(crate) learning: Option<Learning>,
    /// Cells that have become part of others, these, and since which round.
    pub(crate) heirs: BTreeMap<Cell, (Cell, u64)>,
    /// Regions whose slots went or came with a node, and in which round they hear it; at most one a
    /// holder and one a cell that we know.
    pub(crate) carried: BTreeMap<Cell, u64>,
    /// Receivers of orders that ended in this round who have heard it.
    pub(crate) ended: u32,
    /// Regions that may count otherwise than our book; at most one a cell that we know.
    pub(crate) doubts: BTreeSet<Cell>,
    /// Where regions and cells count otherwise.
    pub(crate) apart: Apart,
    /// Cells that are said to be no more, and since when; at most as many as are known.
    pub(crate) missing: BTreeMap<Cell, Time>,
    /// Regions with slots here of which we never heard, and since when. At most one a slot.
    pub(crate) unheard: BTreeMap<Cell, Time>,
    /// Whether no trade is begun.
    pub(crate) paused: bool,
    /// Whose bid a request is.
    pub(crate) traders: BTreeMap<u64, Pair>,
}

impl Market {
    /// The machine of node `id`, the agent of no cell.
    pub fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        Self {
            calls: Calls::default(),
            tasks: Tasks::default(),
            views: Views::new(config.cells_max),
            book: Book::default(),
            rate: Rate::default(),
            gives: Vec::new(),
            version: 0,
            buyers: BTreeMap::new(),
            learning: None,
            heirs: BTreeMap::new(),
            carried: BTreeMap::new(),
            ended: 0,
            doubts: BTreeSet::new(),
            apart: Apart::default(),
            missing: BTreeMap::new(),
            unheard: BTreeMap::new(),
            paused: false,
            traders: BTreeMap::new(),
            local: Local::new(id, config, rng),
        }
    }

    /// What our pairs hold, by cell; what is not handed over yet is left out.
    pub fn held(&self) -> impl Iterator<Item = (Pair, Cell, u32)> {
        let buyers = self.buyers.iter();
        buyers.flat_map(|(&pair, buyer)| {
            let held = buyer.holding.held();
            held.map(move |(cell, slots)| (pair, cell, slots))
        })
    }

    /// Where trades that are under way may give slots to our pairs. *A table that leaves such a
    /// cell out* makes them worth nothing before they come: they would go at any price.
    pub fn coming(&self) -> impl Iterator<Item = (Pair, Cell)> {
        let buyers = self.buyers.iter();
        let bought = buyers.flat_map(|(&pair, buyer)| {
            let cells = buyer.coming();
            cells.map(move |cell| (pair, cell))
        });
        let moved = self.tasks.iter().filter_map(|(_, task)| match task {
            Task::Concession(concession) => concession.leads_to(),
            Task::Sale(_) | Task::Over(_) => None,
        });
        bought.chain(moved)
    }

    /// Whose the slots of our cell are.
    pub fn book(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.book.holders()
    }

    /// A number that is another whenever [`Self::book`] is.
    pub const fn book_changes(&self) -> u64 {
        self.book.changes()
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Lead(lead) => self.lead(lead),
            Command::Resign => self.resign(),
            Command::Slots { slots, reserve } => self.on_slots(slots, reserve),
            Command::Limits(limits) => self.book.limits = limits,
            Command::Table {
                id,
                pair,
                marginals,
                floor,
                raise,
                costs,
            } => {
                let table = Table {
                    marginals,
                    floor,
                    raise,
                };
                let taken = self.on_table(pair, table, costs);
                self.refuse(id, taken);
            }
            Command::Terms { id, pair, toll } => {
                let taken = self.on_terms(pair, toll);
                self.refuse(id, taken);
            }
            Command::Lost { pair, slots } => self.on_lost(pair, slots),
            Command::Found { pair, slots } => self.on_found(pair, slots),
            Command::Missing { cell } => self.on_missing(cell),
            Command::Heir { cell, heir } => self.on_heir(cell, heir),
            Command::Inherited { pair, cell, slots } => self.on_inherited(pair, cell, slots),
            Command::Pause(paused) => self.paused = paused,
            Command::Heard(price) => {
                let own = self.local.leads && price.cell == self.local.cell;
                let old = (!own).then(|| self.views.on_price(self.local.now, &price));
                if let Some(old) = old.flatten().filter(|_| self.local.leads) {
                    self.on_successor(price.cell, old);
                }
            }
        }
    }

    fn refuse(&mut self, id: u64, result: Result<(), crate::exchange::Refusal>) {
        if let Err(reason) = result {
            self.local.event(Event::Refused { id, reason });
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        let Message {
            cell,
            serial,
            floor,
            body,
        } = message;
        // Who is not known to speak for its cell waits until dicast has told us of it.
        if !self.local.leads || self.views.agent(cell) != Some(from) {
            return;
        }
        self.views.on_heard(self.local.now, cell);
        for key in self.tasks.raise(from, floor) {
            self.abort_task(key);
        }
        let answers = matches!(body, Body::Vote(_) | Body::Done(_));
        let asked = self.calls.get(serial).map(|call| call.to);
        if let Some(asked) = asked.filter(|&asked| answers && asked != cell) {
            return self.on_other_answer(serial, asked, from);
        }
        let key = (from, serial);
        match body {
            Body::Vote(vote) => self.on_vote(cell, serial, &vote),
            Body::Done(swapped) => self.on_done(serial, &swapped.0),
            Body::Outcome => self.on_outcome(from, serial),
            Body::Commit(commit) => match self.tasks.get(key) {
                Some(Task::Sale(_)) => self.on_sale_commit(key, commit),
                Some(Task::Concession(_)) => self.on_concession_commit(key, commit),
                Some(Task::Over(done)) => {
                    let done = done.clone();
                    self.answer(key, done);
                }
                None => self.disown(key),
            },
            Body::Abort => self.abort_task(key),
            request @ (Body::Exits(_)
            | Body::Bid(_)
            | Body::Prepare(_)
            | Body::Give(_)
            | Body::Gone(_)
            | Body::Renew(_)) => self.on_request(key, cell, request),
        }
    }

    /// Carries a request out unless it was before; a copy gets the same answer.
    fn on_request(&mut self, key: Key, cell: Cell, request: Body) {
        if !self.tasks.is_new(key) {
            return;
        }
        if let Some(task) = self.tasks.get(key) {
            if let Task::Over(done) = task {
                let done = done.clone();
                self.answer(key, done);
            }
            return;
        }
        if !self.tasks.has_room(&self.local.config, key.0) {
            return;
        }
        match request {
            Body::Bid(bid) if bid.pair.home() == cell => self.on_bid(key, *bid),
            Body::Prepare(prepare) if prepare.holder.home() == self.local.cell => {
                self.on_prepare(key, cell, *prepare);
            }
            Body::Give(give) if give.pair.home() == cell => self.on_give(key, give),
            Body::Gone(gone) if gone.pair.home() == self.local.cell => {
                self.on_gone(key, cell, gone);
            }
            Body::Exits(exits) => self.on_exits(key, cell, &exits),
            Body::Renew(counts) => self.on_renew(key, cell, &counts),
            Body::Bid(_) | Body::Prepare(_) | Body::Give(_) | Body::Gone(_) => {
                let penalty = Output::Penalise(key.0, Offence::Protocol);
                self.local.outputs.push_back(penalty);
            }
            Body::Vote(_) | Body::Commit(_) | Body::Abort | Body::Done(_) | Body::Outcome => {}
        }
    }

    fn on_vote(&mut self, of: Cell, serial: u64, vote: &Vote) {
        if let Some(quote) = vote.quote {
            self.views.on_quote(of, quote);
        }
        let Some(call) = self.calls.get_mut(serial) else {
            return self.abort_late(of, serial, vote);
        };
        if call.stage == Stage::Committed && vote.why == Why::Epoch {
            return self.lose_call(serial);
        }
        if call.stage != Stage::Asked {
            return;
        }
        self.views.bid_for(call.to, -call.bids_for());
        call.stage = Stage::Voted;
        let asker = call.asker;
        self.local.timers.clear(Timer::Call(serial));
        if vote.costs.0.is_empty() {
            self.close_call(serial);
        }
        self.tell(asker, serial, Some(vote));
    }

    /// Hands an answer to whoever of us waits for it; `None`: there will be none.
    pub(crate) fn tell(&mut self, asker: Asker, serial: u64, vote: Option<&Vote>) {
        match asker {
            Asker::Deal => self.on_deal_vote(serial, vote),
            Asker::Sale(key, at) => self.on_share_vote(key, at, vote),
            Asker::Concession(key) => self.on_move_vote(key, vote),
            Asker::Order | Asker::Hint => {}
        }
    }

    fn on_done(&mut self, serial: u64, swapped: &[(Pair, crate::exchange::wire::Slots)]) {
        let Some(call) = self.calls.get(serial) else {
            return;
        };
        let asker = call.asker;
        if call.stage != Stage::Committed && !matches!(asker, Asker::Order | Asker::Hint) {
            return;
        }
        let call = self.close_call(serial);
        match asker {
            Asker::Deal => self.on_deal_done(serial, swapped),
            Asker::Sale(key, at) => self.on_share_done(key, at, swapped),
            Asker::Concession(key) => self.leave(key, true),
            Asker::Order => {}
            Asker::Hint => {
                if let Some(call) = call {
                    self.on_renewed(&call, !swapped.is_empty());
                }
            }
        }
    }

    pub(crate) fn abort_task(&mut self, key: Key) {
        match self.tasks.get(key) {
            Some(Task::Sale(_)) => self.abort_sale(key),
            Some(Task::Concession(_)) => self.abort_concession(key),
            Some(Task::Over(_)) | None => {}
        }
    }

    /// Ends the mutation: what this node says to itself is heard at once, and orders whose slots
    /// are there now are carried out.
    fn settle(&mut self) {
        loop {
            while let Some(message) = self.local.own.pop_front() {
                self.on_message(self.local.id, message);
            }
            if !self.book.take_loosened() || self.gives.is_empty() {
                return;
            }
            self.carry_out();
        }
    }
}

impl Machine for Market {
    const PROTOCOL: &'static str = "/opus/market/1";
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.local.now = now;
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Connected(peer) => {
                self.local.on_connected(peer);
                self.send_again(peer);
            }
            Input::Disconnected(peer) | Input::DialFailed(peer) => self.local.on_gone(peer),
            Input::Received { from, message } => self.on_message(from, message),
        }
        self.settle();
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.poll_timeout().is_none_or(|deadline| deadline.at > now) {
            return;
        }
        self.local.now = now;
        while let Some(timer) = self.local.timers.pop_due(now) {
            match timer {
                Timer::Epoch => self.on_epoch(),
                Timer::Round => self.on_round(),
                Timer::Call(serial) => self.on_call_due(serial),
            }
            self.settle();
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.local.timers.next(|timer| match timer {
            Timer::Epoch => "epoch",
            Timer::Round => "round",
            Timer::Call(_) => "call",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.local.outputs.pop_front()
    }
}
