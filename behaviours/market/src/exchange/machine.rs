//! The state machine of the exchange, which dispatches inputs to its parts.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{Deadline, Input, Machine, NodeId, Offence, Output, Rng, Time};

use crate::{
    Cell, Pair,
    exchange::{
        Command, Config, Event, Message,
        book::Book,
        calls::{CallStage, Caller, Calls, Key, Task, Tasks},
        certify::EpochPrices,
        deal::Buyer,
        give::PendingTransfer,
        holding::MarginalValues,
        local::{Local, Timer},
        mismatch::Mismatches,
        renew::Learning,
        view::Views,
        wire::{Body, Vote, Why},
    },
};

/// The exchange at the agent of one cell. See the [module documentation](super) for the protocol
/// and [`Machine`] for the calling convention.
#[derive(Debug)]
pub struct Market {
    pub(crate) local: Local,
    pub(crate) calls: Calls,
    pub(crate) tasks: Tasks,
    pub(crate) views: Views,
    /// The slots of this cell.
    pub(crate) book: Book,
    /// What our cell tells for the certificate.
    pub(crate) rate: EpochPrices,
    /// Orders that wait for their slots.
    pub(crate) gives: Vec<PendingTransfer>,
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
    pub(crate) apart: Mismatches,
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
    /// Creates the machine of node `id`, which is not an agent yet.
    pub fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        Self {
            calls: Calls::default(),
            tasks: Tasks::default(),
            views: Views::new(config.cells_max),
            book: Book::default(),
            rate: EpochPrices::default(),
            gives: Vec::new(),
            version: 0,
            buyers: BTreeMap::new(),
            learning: None,
            heirs: BTreeMap::new(),
            carried: BTreeMap::new(),
            ended: 0,
            doubts: BTreeSet::new(),
            apart: Mismatches::default(),
            missing: BTreeMap::new(),
            unheard: BTreeMap::new(),
            paused: false,
            traders: BTreeMap::new(),
            local: Local::new(id, config, rng),
        }
    }

    /// The slots of the local bidders by cell, excluding purchases that are not handed over yet.
    pub fn held(&self) -> impl Iterator<Item = (Pair, Cell, u32)> {
        let buyers = self.buyers.iter();
        buyers.flat_map(|(&pair, buyer)| {
            let held = buyer.holding.held();
            held.map(move |(cell, slots)| (pair, cell, slots))
        })
    }

    /// The cells in which pending trades may give slots to local bidders.
    ///
    /// The delay costs of [`Command::MarginalValues`] must include these cells. Otherwise the slots are
    /// worthless on arrival and would be sold at any price.
    pub fn coming(&self) -> impl Iterator<Item = (Pair, Cell)> {
        let buyers = self.buyers.iter();
        let bought = buyers.flat_map(|(&pair, buyer)| {
            let cells = buyer.coming();
            cells.map(move |cell| (pair, cell))
        });
        let moved = self.tasks.iter().filter_map(|(_, task)| match task {
            Task::Concession(concession) => concession.leads_to(),
            Task::Sale(_) | Task::Finished(_) => None,
        });
        bought.chain(moved)
    }

    /// The holders of this cell's slots.
    pub fn book(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.book.holders()
    }

    /// A counter that changes whenever [`Self::book`] does.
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
                let table = MarginalValues {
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
        // Ignore a sender until a price identifies it as the agent of its cell.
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
                Some(Task::Finished(done)) => {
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

    /// Executes a request at most once. A duplicate gets the same reply.
    fn on_request(&mut self, key: Key, cell: Cell, request: Body) {
        if !self.tasks.is_new(key) {
            return;
        }
        if let Some(task) = self.tasks.get(key) {
            if let Task::Finished(done) = task {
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
            Body::Exits(report) => self.on_exits(key, cell, &report),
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
        if call.stage == CallStage::Committed && vote.why == Why::Epoch {
            return self.lose_call(serial);
        }
        if call.stage != CallStage::Asked {
            return;
        }
        self.views.bid_for(call.to, -call.bids_for());
        call.stage = CallStage::Voted;
        let caller = call.caller;
        self.local.timers.clear(Timer::Call(serial));
        if vote.costs.0.is_empty() {
            self.close_call(serial);
        }
        self.tell(caller, serial, Some(vote));
    }

    /// Passes a vote to the local caller. `None` means that no vote will arrive.
    pub(crate) fn tell(&mut self, caller: Caller, serial: u64, vote: Option<&Vote>) {
        match caller {
            Caller::Purchase => self.on_deal_vote(serial, vote),
            Caller::Sale(key, at) => self.on_share_vote(key, at, vote),
            Caller::Concession(key) => self.on_move_vote(key, vote),
            Caller::Notification | Caller::Hint => {}
        }
    }

    fn on_done(&mut self, serial: u64, swapped: &[(Pair, crate::exchange::wire::Slots)]) {
        let Some(call) = self.calls.get(serial) else {
            return;
        };
        let caller = call.caller;
        if call.stage != CallStage::Committed
            && !matches!(caller, Caller::Notification | Caller::Hint)
        {
            return;
        }
        let call = self.close_call(serial);
        match caller {
            Caller::Purchase => self.on_deal_done(serial, swapped),
            Caller::Sale(key, at) => self.on_share_done(key, at, swapped),
            Caller::Concession(key) => self.leave(key, true),
            Caller::Notification => {}
            Caller::Hint => {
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
            Some(Task::Finished(_)) | None => {}
        }
    }

    /// Finishes an input: delivers messages to this node itself and applies unblocked transfers.
    fn settle(&mut self) {
        loop {
            while let Some(message) = self.local.own.pop_front() {
                self.on_message(self.local.id, message);
            }
            if !self.book.take_unblocked() || self.gives.is_empty() {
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
            Input::Disconnected(peer) | Input::DialFailed(peer) => self.local.on_disconnected(peer),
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
