//! The role of a node in its cell.
//!
//! The [`exchange`](crate::exchange) trades slots between cells but knows neither nodes nor
//! applications. Dicast elects the agents of cells but knows no prices. The [`Trader`] runs on
//! every node and connects the two. It has up to three roles:
//!
//! - A *member* offers its slots to the agent of its cell and reports local demand. It signs
//!   leases, gives notice before they end, and bills them.
//! - The *agent* of a cell adds up the supply and demand of its members and computes marginal
//!   values. It runs the exchange and places the tenants on nodes. A new agent starts from the
//!   leases of the members.
//! - A *price hub* is the agent of a cluster above level 1. It distributes prices between cells and
//!   adds up their certificates.
//!
//! Messages carry state instead of changes, so the next message repairs a lost one.
//!
//! # Limits
//!
//! The agent trusts the supply and demand that members report. Members trust the agent, but sign
//! their own leases. A hub can hide cells. Floors and ceilings are split by demand that is up to
//! one epoch old, so the regions together may have one slot too many or too few for that time.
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
mod clock;
mod config;
mod distance;
mod hub;
mod lease_table;
mod legacy;
mod member;
mod placement;
mod position;
mod replicas;
mod sample;
mod tell;
mod terms;
mod value;
pub mod why;
mod wire;

pub use self::{
    config::Config,
    position::{Post, Standing},
    terms::AppTerms,
    wire::{Among, Choice, Listed, Message, Offered, Offers, Verdict},
};
use self::{
    hub::Hub, lease_table::LeaseTable, legacy::Legacy, placement::Placement, value::AppDemand,
    wire::MemberOffer,
};

/// A request or update from the local node.
#[derive(Clone, Debug)]
pub enum Command {
    /// Updates this node's position in the hierarchy.
    // RENAME-PUB Standing Position
    Standing(Box<Standing>),
    /// Changes the number of slots on offer and their reserve price.
    Slots {
        /// Total number of slots.
        slots: u32,
        /// See [`Config::reserve`].
        reserve: Money,
    },
    /// Restricts the applications that may lease slots on this node.
    Serve(Choice),
    /// Sets the terms of an application, or removes a retired application.
    App {
        /// The overlay of the application.
        app: OverlayId,
        /// The new terms, or `None` to remove the application.
        terms: Option<Box<AppTerms>>,
    },
    /// Sets an application's demand from the requests that arrive at this node.
    Demand {
        /// The overlay of the application.
        app: OverlayId,
        /// Demand in slots; 0 removes the entry.
        slots: f64,
    },
    /// Records an application's requests since the last report, for the ledger: all answered
    /// requests, then those answered in time.
    Served(OverlayId, [u64; 2]),
    /// Queries the prices that an application would pay. The reply is [`Event::Offers`]. There is
    /// no reply if the cell loses its agent in the meantime.
    Ask {
        /// Chosen by the caller.
        id: u64,
        /// The overlay of the application, which need not exist.
        app: OverlayId,
    },
    /// Asks the agent of the cell to seal this node's ledger at the end of an epoch.
    Close {
        /// The epoch that ended.
        epoch: u64,
        /// The end of the chain.
        head: Head,
    },
    /// The system's clock was corrected. It replaces [`Config::clock_ms`].
    Clock(u64),
    /// Stops granting leases and gives notice on the current ones.
    Drain,
}

/// An event for the local node.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A lease was granted, changed or renewed.
    Leased(Box<SignedLease>),
    /// Some slots of a lease will end.
    Notice {
        /// The number of the lease.
        lease: u64,
        /// The tenant.
        pair: Pair,
        /// Number of slots that end.
        slots: u32,
        /// Time until they end.
        after: Duration,
        /// Whether the lease expired without renewal. Otherwise the market reassigned the slots.
        lapsed: bool,
    },
    /// A lease has ended.
    Ended {
        /// The number of the lease.
        lease: u64,
        /// The former tenant.
        pair: Pair,
    },
    /// The reply to [`Command::Ask`].
    Offers {
        /// The ID of the command.
        id: u64,
        /// `None` if the cell has no agent that trades.
        offers: Option<Box<Offers>>,
    },
    /// The agent of the cell sealed this node's ledger.
    Sealed(Box<Seal>),
    /// Usage of all leases in the epoch that ended.
    Billed(Vec<Used>),
    /// A message for the operator from the exchange that this node runs as agent.
    // RENAME-PUB Told Diagnostic
    Told(String),
}

/// Timers of the trader. The order of the variants breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    /// Send supply and demand to the agent of the cell.
    Offer,
    /// A notice period ends or a lease expires.
    Leases,
    /// An epoch ends: leases are billed.
    Bill,
    /// A new agent starts trading even if some members have not reported their leases.
    Lead,
    /// Place the tenants on nodes.
    Seat,
    /// Recompute marginal values after a change of demand.
    Value,
    /// Update the exchange with demand, supply and the prices of other cells.
    Round,
    /// The hub at this level sends price updates to its children.
    Board(u8),
    /// The hub at this level adds up the certificates that have arrived.
    Sum(u8),
}

/// Seven timers per node and two per hub level.
const TIMERS_MAX: usize = 7 + 2 * opus_core::LEVELS_MAX as usize;

/// The market's state machine on one node. See the [module documentation](self).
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
    host: LeaseTable,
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
    desk: Option<Placement>,
    /// What nodes offered that we do not know to be seated.
    early: BTreeMap<NodeId, MemberOffer>,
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
    supplied: Option<(placement::Supply, BTreeMap<OverlayId, Limit>)>,
    /// The price of our cell as it is, and as the hub above heard it.
    asked: (Option<Price>, Option<Price>),
    /// Whether the hub above knows that nothing is traded here.
    idle: bool,
    /// Applications for which we bid. At most `Config::apps_max`.
    sold: BTreeMap<OverlayId, AppDemand>,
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
    demand_ranges: BTreeMap<u64, Among>,
    /// Slots that fit into the budgets of applications.
    affordable: BTreeMap<u64, Slots>,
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
    /// Creates the trader of node `id`, which has no position in the hierarchy yet.
    pub fn new(config: Config, id: NodeId, rng: Rng) -> Self {
        // Leases of an earlier run have lower numbers: the ledger knows these as ended.
        let mut host = LeaseTable::new(config.clock_ms);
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
            demand_ranges: BTreeMap::new(),
            affordable: BTreeMap::new(),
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

    /// Returns the number of slots on offer and the number in use.
    pub fn slots(&self) -> (u32, u32) {
        (self.host.slots(), self.host.taken())
    }

    /// The last known price of a slot in this cell, per second.
    pub const fn price(&self) -> Money {
        self.price
    }

    /// The last known optimality gap of the whole market.
    // RENAME-PUB verdict optimality_gap
    pub const fn verdict(&self) -> Option<&Verdict> {
        self.verdict.as_ref()
    }

    /// The ID of this node's cell.
    pub fn cell(&self) -> Option<Cell> {
        self.cell.map(|(cell, _)| cell)
    }

    /// Returns the last known number of nodes and of free slots in this cell.
    // RENAME-PUB room cell_capacity
    pub fn room(&self) -> (u32, u32) {
        (self.cell.map_or(0, |(_, size)| size), self.free)
    }

    /// The tenants of this node and their slots, excluding slots under notice.
    pub fn tenants(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.host.tenants().map(|(pair, slots)| (pair, slots.0))
    }

    /// The tenants of this node and their slots, including slots under notice.
    pub fn running(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.host.running()
    }

    /// The exchange, while this node trades as the agent of its cell.
    pub fn market(&self) -> Option<&Market> {
        self.leads.then_some(&self.market)
    }

    /// The other cells that this node may trade with as agent.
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
                self.host.dismiss(|app| !choice.allows(app));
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
        if !message.is_plausible_from(from) {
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
            Message::Merge(heir) => self.on_heir(from, &heir),
            Message::Ask { id, app } => self.on_ask(from, id, OverlayId(app)),
            Message::AskReply { id, offers } => self.on_told(from, id, offers),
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
            hub.resync(peer);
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

    /// Sends a message. A message to this node itself is handled immediately.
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
        // A timer of the trader may make a timer of the exchange due, and vice versa.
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
