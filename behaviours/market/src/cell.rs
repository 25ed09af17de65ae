//! The trader: what a node does in the market, whatever its post.
//!
//! `opus-market` trades slots between cells and knows neither nodes nor applications; dicast knows
//! who leads a cell and measures no value. The [`Trader`] is what joins them, on every node:
//!
//! - *A node* offers its slots to the agent of its cell, says what its programs could use, signs
//!   leases for those who get slots, gives notice before one ends, and counts what was used
//!   (`host.rs`).
//! - *The agent of a cell* adds up what its nodes have and want, makes tables of values from specs
//!   (`value.rs`), runs the market's machine, and seats its tenants on nodes (`desk.rs`). Its
//!   successor begins with what the nodes' leases say.
//! - *The agent of a cluster of clusters* is the hub through which cells hear each other's prices
//!   (`hub.rs`). On the same ways certificates go up, and the verdict comes down.
//!
//! Each word is a state, not a change, so that the next one mends a lost one.
//!
//! Weaknesses. A node is believed in what it offers and wants; an agent in what it does with that,
//! but for the leases, which are signed by who has the slots. A hub can hide cells. Floors and
//! ceilings are split over regions by demand as it was up to an epoch ago: for that long regions
//! may together have a slot more or fewer.
//!
//! Source: Opus 2, 3.2 and 3.3.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{
    BoundedMap, Bucket, Deadline, Input, Lane, Machine, NodeId, Offence, Output, OverlayId, Rng,
    Time, Timers,
};

use crate::{
    Cell, Money, Pair,
    exchange::{
        Limit, Market,
        wire::{Price, Slots},
    },
    lease::SignedLease,
    ledger::{Head, Seal, Used},
};

mod agent;
mod ask;
mod budget;
mod choose;
mod clock;
mod config;
mod desk;
mod host;
mod hub;
mod legacy;
mod member;
mod near;
mod replicas;
mod standing;
mod tell;
mod terms;
mod value;
pub mod why;
mod wire;

pub use self::{
    config::Config,
    standing::{Post, Standing},
    terms::AppTerms,
    wire::{Among, Choice, Listed, Message, Offered, Offers, Verdict},
};
use self::{desk::Desk, host::Host, hub::Hub, legacy::Legacy, value::Sold, wire::Offer};

/// A wish of our own node, or news that it has.
#[derive(Clone, Debug)]
pub enum Command {
    /// Our place in the hierarchy, whenever it changed.
    Standing(Box<Standing>),
    /// The operator offers another number of slots, or wants another price.
    Slots {
        /// All slots.
        slots: u32,
        /// See [`Config::reserve`].
        reserve: Money,
    },
    /// Only these applications may have slots here from now on.
    Serve(Choice),
    /// What an application is worth; `None`: it is retired.
    App {
        /// The overlay of the application.
        app: OverlayId,
        /// Its terms.
        terms: Option<Box<AppTerms>>,
    },
    /// Slots that an application could use for the requests that come in at this node.
    Demand {
        /// The overlay of the application.
        app: OverlayId,
        /// How many; 0: none any more.
        slots: f64,
    },
    /// Programs of an application answered so many requests here since this was said last, and so
    /// many of them in time; for the ledger.
    Served(OverlayId, [u64; 2]),
    /// What could an application buy? Answered by [`Event::Offers`], or not at all if the agent of
    /// the cell goes meanwhile.
    Ask {
        /// Chosen by the caller.
        id: u64,
        /// The overlay of the application, which need not exist.
        app: OverlayId,
    },
    /// The node's ledger ends so after an epoch: the agent of the cell shall sign that.
    Close {
        /// Which.
        epoch: u64,
        /// The end of the chain.
        head: Head,
    },
    /// The system's clock was corrected. It replaces [`Config::clock_ms`].
    Clock(u64),
    /// Take nobody in any more; who has slots hears that they end.
    Drain,
}

/// What the trader tells our own node.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// An application has so many slots of this node from now on, until it hears otherwise.
    Leased(Box<SignedLease>),
    /// Slots of an application end after this.
    Notice {
        /// Of which lease.
        lease: u64,
        /// Whose.
        pair: Pair,
        /// How many.
        slots: u32,
        /// When.
        after: Duration,
        /// Since no agent renewed the lease, and not because the market wants them elsewhere.
        lapsed: bool,
    },
    /// A lease is over.
    Ended {
        /// Which.
        lease: u64,
        /// Whose it was.
        pair: Pair,
    },
    /// The answer to [`Command::Ask`].
    Offers {
        /// Of the command.
        id: u64,
        /// `None`: our cell has no agent that trades.
        offers: Option<Box<Offers>>,
    },
    /// The agent of the cell signed the end of our ledger.
    Sealed(Box<Seal>),
    /// What leases cost in the epoch that has ended.
    Billed(Vec<Used>),
    /// The market of our cell, whose agent we are, said something that an operator wants to know.
    Told(String),
}

/// Names of the timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    /// Tell the agent of the cell what we have and want.
    Offer,
    /// Leases end.
    Leases,
    /// An epoch ends: leases are billed.
    Bill,
    /// As a new agent: begin, whoever has not told its leases.
    Lead,
    /// Seat the tenants.
    Seat,
    /// Nodes want something else: look at the tables.
    Value,
    /// A round of the cell: demand, supply, other cells.
    Round,
    /// As a hub: tell those below.
    Board(u8),
    /// As a hub: add up what is there of the epoch's certificate.
    Sum(u8),
}

/// Timers of a node, and those of each level.
const TIMERS_MAX: usize = 7 + 2 * opus_core::LEVELS_MAX as usize;

/// See the module.
#[derive(Debug)]
pub struct Trader {
    config: Config,
    me: NodeId,
    now: Time,
    timers: Timers<Name>,
    /// Drained after each mutation; holds what one mutation makes.
    outputs: VecDeque<Output<Message, Event>>,
    links: BoundedMap<NodeId, Bucket>,
    standing: Standing,
    host: Host,
    /// Who may have slots of it.
    choice: Choice,
    /// What our programs could use; at most `Config::apps_max`.
    demand: BTreeMap<OverlayId, f64>,
    /// The same as the agent of our cell heard it last.
    offered: BTreeMap<OverlayId, f64>,
    apps: BoundedMap<OverlayId, AppTerms>,
    /// The cell as the market knows it, and how many nodes it has.
    cell: Option<(Cell, u32)>,
    /// The agent who said so.
    told: Option<NodeId>,
    /// What a slot of the cell costs.
    price: Money,
    /// Its slots that nobody has.
    free: u32,
    verdict: Option<Verdict>,
    draining: bool,
    market: Market,
    /// As the agent of the cell.
    desk: Option<Desk>,
    /// What nodes offered that we do not know to be seated.
    early: BTreeMap<NodeId, Offer>,
    /// Who was it before us: it may be dead, and will not say what it has.
    predecessor: Option<NodeId>,
    /// What our cell left when it became part of another, until that has told its name.
    legacy: Option<Legacy>,
    /// Where no node serves an application, and when we heard it.
    unserved: BTreeMap<(OverlayId, Cell), Time>,
    /// Whether the market's machine leads.
    leads: bool,
    /// What slots cost when all nodes of the cell were told last; 0 until they have a price.
    told_price: Money,
    /// What that machine knows of our slots, and of applications that some nodes do not serve.
    supplied: Option<(desk::Supply, BTreeMap<OverlayId, Limit>)>,
    /// The price of our cell as it is, and as the hub above heard it.
    asked: (Option<Price>, Option<Price>),
    /// Whether the hub above knows that nothing is traded here.
    idle: bool,
    /// Applications for which we bid. At most `Config::apps_max`.
    sold: BTreeMap<OverlayId, Sold>,
    /// When offers of nodes had us look at the tables last.
    valued: Time,
    /// When we looked at the tables last. `None`: what they are made of may have changed since.
    looked: Option<Time>,
    /// Other cells, as the hub above tells of them.
    listed: BTreeMap<Cell, Listed>,
    /// Agents of cells as the hub named them last, also of cells that are no more. At most
    /// `VOUCHED_MAX`. Overflow: of those that are listed alone.
    vouched: BTreeMap<Cell, NodeId>,
    /// Where our region stands among all that could use an application's slots.
    among: BTreeMap<u64, Among>,
    /// Slots that fit into the budgets of applications.
    fits: BTreeMap<u64, Slots>,
    /// Cells in which applications may have slots at all, and the epoch in which we heard it.
    replicas: BTreeMap<u64, (u64, Vec<Cell>)>,
    /// Agents who heard our price from ourselves in this epoch.
    introduced: (u64, BTreeSet<NodeId>),
    /// Agents who introduced themselves in this epoch, and for which cell each speaks.
    met: BTreeMap<NodeId, (Cell, u64)>,
    hubs: BTreeMap<u8, Hub>,
    /// Ours that the agent has not answered.
    questions: BTreeSet<u64>,
    /// How far the shared clock is ahead of the system's, milliseconds.
    ahead_ms: i64,
    /// When `ahead_ms` was confirmed last; `None` since the last correction of the system's clock.
    clock_known: Option<Time>,
}

impl Trader {
    /// The trader of node `id`, which has no place in the hierarchy yet.
    pub fn new(config: Config, id: NodeId, rng: Rng) -> Self {
        // Leases of an earlier run have lower numbers: the ledger knows these as ended.
        let mut host = Host::new(config.clock_ms);
        host.resize(config.slots, config.reserve);
        Self {
            me: id,
            now: Time::ZERO,
            timers: Timers::new(TIMERS_MAX),
            outputs: VecDeque::new(),
            links: BoundedMap::new(config.peers_max),
            standing: Standing::default(),
            host,
            choice: Choice::default(),
            demand: BTreeMap::new(),
            offered: BTreeMap::new(),
            apps: BoundedMap::new(config.apps_max),
            cell: None,
            told: None,
            price: Money::ZERO,
            free: 0,
            verdict: None,
            draining: false,
            market: Market::new(id, config.market.clone(), rng),
            desk: None,
            early: BTreeMap::new(),
            predecessor: None,
            legacy: None,
            unserved: BTreeMap::new(),
            leads: false,
            told_price: Money::ZERO,
            supplied: None,
            asked: (None, None),
            idle: false,
            sold: BTreeMap::new(),
            valued: Time::ZERO,
            looked: None,
            listed: BTreeMap::new(),
            vouched: BTreeMap::new(),
            among: BTreeMap::new(),
            fits: BTreeMap::new(),
            replicas: BTreeMap::new(),
            introduced: (0, BTreeSet::new()),
            met: BTreeMap::new(),
            hubs: BTreeMap::new(),
            questions: BTreeSet::new(),
            ahead_ms: 0,
            clock_known: None,
            config,
        }
    }

    /// Slots of this node: all, and those that somebody has.
    pub fn slots(&self) -> (u32, u32) {
        (self.host.slots(), self.host.taken())
    }

    /// What a slot of our cell costs a second, as far as we know.
    pub const fn price(&self) -> Money {
        self.price
    }

    /// How far all cells together are from the best, as far as we know.
    pub const fn verdict(&self) -> Option<&Verdict> {
        self.verdict.as_ref()
    }

    /// Our cell, as the market knows it.
    pub fn cell(&self) -> Option<Cell> {
        self.cell.map(|(cell, _)| cell)
    }

    /// Nodes of our cell, and its slots that nobody has, as far as we know.
    pub fn room(&self) -> (u32, u32) {
        (self.cell.map_or(0, |(_, size)| size), self.free)
    }

    /// Whose the slots of this node are.
    pub fn tenants(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.host.tenants().map(|(pair, slots)| (pair, slots.0))
    }

    /// Whose programs run in them: also of those who have heard that they lose their slots.
    pub fn running(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.host.running()
    }

    /// The machine of the market, which trades while we are the agent of our cell.
    pub fn market(&self) -> Option<&Market> {
        self.leads.then_some(&self.market)
    }

    /// Other cells that ours may trade with, as its agent knows them.
    pub fn listed(&self) -> impl Iterator<Item = &Listed> {
        self.listed.values()
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Standing(standing) => self.on_standing(*standing),
            Command::Slots { slots, reserve } => {
                let slots = slots.min(crate::exchange::wire::COUNT_MAX);
                self.host.resize(slots, reserve.clamped().max(Money::ZERO));
                self.settle_leases();
                self.offer_soon();
            }
            Command::Serve(choice) => {
                self.host.dismiss(|app| !choice.lets(app));
                self.choice = choice;
                self.settle_leases();
                self.offer_soon();
            }
            Command::App { app, terms } => self.on_app(app, terms),
            Command::Demand { app, slots } => self.on_demand(app, slots),
            Command::Served(app, counts) => self.host.served(app, counts),
            Command::Ask { id, app } => self.ask(id, app),
            Command::Close { epoch, head } => {
                if let Some(agent) = self.standing.agent {
                    self.say(agent, Message::Close { epoch, head });
                }
            }
            Command::Clock(clock_ms) => self.on_clock(clock_ms),
            Command::Drain => {
                self.draining = true;
                self.host.clear();
                self.settle_leases();
                self.offer_soon();
            }
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        if !message.is_of(from) {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Forged));
            return;
        }
        match message {
            Message::Trade(message) => self.trade(Input::Received { from, message }),
            Message::Introduce(price) => self.on_introduced(&price),
            Message::Offer(offer) => self.on_offer(from, &offer),
            Message::Tenants(tenants) => self.on_tenants(from, &tenants),
            Message::Gather => {
                if self.standing.agent == Some(from) {
                    self.offer_soon();
                }
            }
            Message::Report(report) => self.on_report(from, *report),
            Message::Board(board) => self.on_board(from, &board),
            Message::Close { epoch, head } => self.on_close(from, epoch, head),
            Message::Sealed(seal) => {
                let agent = seal.agent == from && self.standing.agent == Some(from);
                if agent && seal.verify(&self.me, &self.config.network).is_ok() {
                    self.tell(Event::Sealed(seal));
                }
            }
            Message::Heir(heir) => self.on_heir(from, &heir),
            Message::Ask { id, app } => self.on_ask(from, id, OverlayId(app)),
            Message::Told { id, offers } => self.on_told(from, id, offers),
        }
    }

    fn on_connected(&mut self, peer: NodeId) {
        if !self.links.contains_key(&peer) {
            let allowance = Bucket::new(self.config.messages_per_s, self.config.messages_burst);
            if self.links.insert(peer, allowance).is_err() {
                return;
            }
        }
        if self.standing.agent == Some(peer) {
            self.offer_soon();
        }
        for hub in self.hubs.values_mut() {
            hub.greet_again(peer);
        }
        let levels: Vec<u8> = self.hubs.keys().copied().collect();
        for level in levels {
            self.board_soon(level);
        }
        if self.standing.hub == Some(peer) {
            self.asked.1 = None;
            self.report_cell();
        }
    }

    fn admit(&mut self, from: NodeId, message: &Message) -> bool {
        let Some(allowance) = self.links.get_mut(&from) else {
            return false;
        };
        let admitted = allowance.take_many(self.now, message.cost());
        if !admitted {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Flood));
        }
        admitted
    }

    fn on_timer(&mut self, name: Name) {
        match name {
            Name::Offer => self.offer(),
            Name::Leases => self.settle_leases(),
            Name::Bill => self.bill(),
            Name::Lead => self.lead(),
            Name::Seat => self.seat(false),
            Name::Value => {
                self.valued = self.now;
                self.value();
            }
            Name::Round => self.on_round(),
            Name::Board(level) => self.tell_below(level),
            Name::Sum(level) => self.sum_up(level),
        }
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.links.contains_key(&peer)
    }

    /// Sends to a peer; to ourselves at once.
    fn say(&mut self, to: NodeId, message: Message) {
        if to == self.me {
            self.on_message(to, message);
        } else if self.is_connected(to) {
            let lane = Lane::Control;
            self.outputs.push_back(Output::Send { to, message, lane });
        }
    }

    fn tell(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}

impl Machine for Trader {
    const PROTOCOL: &'static str = "/opus/trader/1";
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.now = now;
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Connected(peer) => {
                self.on_connected(peer);
                self.trade(Input::Connected(peer));
            }
            Input::Disconnected(peer) => {
                self.links.remove(&peer);
                self.trade(Input::Disconnected(peer));
            }
            Input::DialFailed(peer) => self.trade(Input::DialFailed(peer)),
            Input::Received { from, message } => {
                if self.admit(from, &message) {
                    self.on_message(from, message);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.poll_timeout().is_none_or(|deadline| deadline.at > now) {
            return;
        }
        self.now = now;
        // What one does may make the other due at once.
        loop {
            let trades = self.market.poll_timeout();
            if trades.is_some_and(|deadline| deadline.at <= now) {
                self.market.handle_timeout(now);
                self.carry();
            } else if let Some(name) = self.timers.pop_due(now) {
                self.on_timer(name);
            } else {
                return;
            }
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let own = self.timers.next(|name| match name {
            Name::Offer => "offer",
            Name::Leases => "leases",
            Name::Bill => "bill",
            Name::Lead => "lead",
            Name::Seat => "seat",
            Name::Value => "value",
            Name::Round => "round",
            Name::Board(_) => "board",
            Name::Sum(_) => "sum",
        });
        let deadlines = [own, self.market.poll_timeout()].into_iter().flatten();
        deadlines.min_by_key(|deadline| deadline.at)
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}

#[cfg(test)]
mod tests;
