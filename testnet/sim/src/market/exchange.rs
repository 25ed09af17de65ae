//! A lightweight simulator for the exchange protocol, with one agent machine per cell.
//!
//! It needs no [`crate::Driver`], hierarchy or leasing nodes. The market scenarios and the tests in
//! `tests/exchange` use it. Messages can be delayed, lost, duplicated and reordered, and prices
//! arrive late. Committed trades are logged so that [`super::replay`] can check them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use opus_core::{Deadline, Input, Machine, NodeId, Output, OverlayId, Rng, Seed, Time};
use opus_market::{
    Bidder, Cell, Money, Region,
    exchange::{
        Certificate, Command, Config, Event, Explanation, Lead, Market, Message, Moved,
        wire::{HopPrices, PRICES, Price, Quote, RATES, Savings, Slots, Trade},
    },
};
use rand::RngExt;

use super::replay::{Scene, TradeRecord};
use crate::driver::id_of;

/// Network conditions for messages and prices.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExchangeConditions {
    /// Seed of all random draws.
    pub seed: u64,
    /// Extra rounds by which prices are delayed.
    pub staleness: u32,
    /// Fraction of messages and prices lost.
    pub loss: f64,
    /// Fraction of messages duplicated.
    pub copies: f64,
    /// Minimum message delay.
    pub delay: Duration,
    /// Maximum random extra delay, which reorders messages.
    pub jitter: Duration,
}

impl Default for ExchangeConditions {
    fn default() -> Self {
        Self {
            seed: 0,
            staleness: 0,
            loss: 0.0,
            copies: 0.0,
            delay: Duration::from_millis(20),
            jitter: Duration::ZERO,
        }
    }
}

/// Message and event counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExchangeCounts {
    /// Price announcements. Each goes to all agents.
    pub prices: u64,
    /// Messages between agents, including lost and duplicated ones.
    pub trades: u64,
    /// Messages lost.
    pub lost: u64,
    /// Number of times that an agent declared a cell unresponsive.
    pub silent: u64,
    /// Number of times that an agent corrected the holdings of a bidder.
    pub mended: u64,
    /// By kind, in the order of [`opus_market::exchange::wire::Payload`].
    pub kinds: [u64; 10],
}

/// An input in flight to an agent.
#[derive(Clone, Debug)]
enum Arrival {
    Message {
        from: NodeId,
        to: NodeId,
        message: Message,
    },
    Price(Price),
}

/// One agent machine per cell, and the messages in flight between them.
#[derive(Debug)]
pub struct ExchangeNetwork {
    conditions: ExchangeConditions,
    config: Config,
    rng: Rng,
    now: Time,
    sequence: u64,
    arrivals: BTreeMap<(Time, u64), (usize, Arrival)>,
    agents: Vec<Option<Market>>,
    /// Current agent of each cell. Its index also encodes the number of predecessors.
    nodes: Vec<NodeId>,
    /// Leases of cells without an agent.
    leases: BTreeMap<usize, Vec<(Bidder, u32)>>,
    /// Partition side of each cell. Messages do not cross between sides.
    sides: Vec<u8>,
    /// Next timeout of each agent.
    due: Vec<Option<Time>>,
    wake: BTreeSet<(Time, usize)>,
    pairs: Vec<Bidder>,
    /// Index of each pair.
    index: BTreeMap<Bidder, usize>,
    /// Committed trades in decision order, with their time and verified gain.
    committed: Vec<(Time, Trade, Money)>,
    moves: BTreeMap<Trade, Vec<Moved>>,
    counts: ExchangeCounts,
    certificates: BTreeMap<u64, Vec<Certificate>>,
}

impl ExchangeNetwork {
    /// Creates the agents of `scene` with their books and bidders. All agents start out knowing
    /// `prices`, which has one entry per cell.
    pub fn new(
        scene: &Scene,
        prices: &[Money],
        config: &Config,
        conditions: ExchangeConditions,
    ) -> Self {
        let seed = Seed::new(conditions.seed);
        let count = scene.cells.len();
        let agent = |index: usize| {
            let rng = seed.derive("agent", index as u64).rng();
            Market::new(id_of(index), config.clone(), rng)
        };
        let pair = |demand: &super::replay::Demand| Bidder {
            region: Region {
                cell: cell(demand.home),
                part: demand.region,
            },
            app: OverlayId(demand.app.into()),
        };
        let pairs: Vec<_> = scene.pairs.iter().map(pair).collect();
        let mut network = Self {
            conditions,
            config: config.clone(),
            rng: seed.derive("network", 0).rng(),
            now: Time::ZERO,
            sequence: 0,
            arrivals: BTreeMap::new(),
            agents: (0..count).map(|index| Some(agent(index))).collect(),
            nodes: (0..count).map(id_of).collect(),
            leases: BTreeMap::new(),
            sides: vec![0; count],
            due: vec![None; count],
            wake: BTreeSet::new(),
            index: pairs
                .iter()
                .enumerate()
                .map(|(at, &pair)| (pair, at))
                .collect(),
            pairs,
            committed: Vec::new(),
            moves: BTreeMap::new(),
            counts: ExchangeCounts::default(),
            certificates: BTreeMap::new(),
        };
        network.connect();
        network.announce_prices(scene, prices);
        network.lead(scene);
        network.value(scene);
        network
    }

    fn connect(&mut self) {
        let count = self.agents.len();
        for at in 0..count {
            for other in (0..count).filter(|&other| other != at) {
                self.input(at, Input::Connected(id_of(other)));
            }
        }
    }

    fn lead(&mut self, scene: &Scene) {
        let count = scene.cells.len();
        let mut books = vec![Vec::new(); count];
        let mut held = vec![Vec::new(); count];
        for &(pair, at, slots) in &scene.held {
            books[at].push((self.pairs[pair], slots));
            held[scene.pairs[pair].home].push((self.pairs[pair], cell(at), slots));
        }
        for (at, (book, held)) in books.into_iter().zip(held).enumerate() {
            let lead = Lead {
                cell: cell(at),
                clock_ms: 0,
                book,
                held: Some(held),
            };
            self.command(at, Command::Lead(lead));
        }
    }

    /// Gives each agent the supply of its cell and the marginal values of its bidders.
    pub fn value(&mut self, scene: &Scene) {
        for (at, &(slots, reserve)) in scene.cells.iter().enumerate() {
            self.command(at, Command::Slots { slots, reserve });
        }
        for pair in 0..scene.pairs.len() {
            self.table(scene, pair);
        }
    }

    fn table(&mut self, scene: &Scene, at: usize) {
        let demand = &scene.pairs[at];
        let alive = demand.costs.iter();
        let alive = alive.filter(|&&(cell, _)| scene.cells[cell].0 > 0);
        let table = Command::Table {
            id: at as u64,
            bidder: self.pairs[at],
            marginals: Arc::clone(&demand.marginals),
            floor: demand.floor,
            raise: demand.raise,
            costs: alive.map(|&(at, cost)| (cell(at), cost)).collect(),
        };
        self.command(demand.home, table);
        let terms = Command::Terms {
            id: at as u64,
            bidder: self.pairs[at],
            move_cost: demand.toll,
        };
        self.command(demand.home, terms);
    }

    fn announce_prices(&mut self, scene: &Scene, prices: &[Money]) {
        let mut held = vec![0; scene.cells.len()];
        for &(_, cell, slots) in &scene.held {
            held[cell] += slots;
        }
        for (at, &(slots, reserve)) in scene.cells.iter().enumerate() {
            let ask = if slots == 0 {
                Money::NEVER
            } else {
                prices[at].max(reserve)
            };
            let price = Price {
                cell: cell(at),
                agent: id_of(at),
                epoch: 0,
                fixed: [ask; RATES],
                quote: Quote {
                    version: 0,
                    reserve,
                    asks: HopPrices([ask; PRICES]),
                    free: Slots(slots.saturating_sub(held[at])),
                    leaves: None,
                    liked: Savings::default(),
                },
            };
            for other in 0..self.agents.len() {
                self.command(other, Command::Price(price));
            }
        }
    }

    /// The current virtual time.
    pub const fn now(&self) -> Time {
        self.now
    }

    /// Messages so far.
    pub const fn counts(&self) -> ExchangeCounts {
        self.counts
    }

    /// Crashes the agent of a cell. The cell's nodes keep running and keep their leases.
    pub fn crash(&mut self, at: usize) {
        if let Some(agent) = self.agents[at].take() {
            self.leases.insert(at, agent.book().collect());
        }
        self.wake.retain(|&(_, of)| of != at);
        self.due[at] = None;
    }

    /// Replaces a crashed agent with another node. The successor knows the cell's leases and its
    /// bidders' values, but not their holdings in other cells.
    pub fn replace_agent(&mut self, at: usize, scene: &Scene) {
        let Some(book) = self.leases.remove(&at) else {
            return;
        };
        let count = self.agents.len();
        let before = self.nodes[at].index() as usize / count;
        let next = at + count * (before + 1);
        self.nodes[at] = id_of(next);
        let rng = Seed::new(self.conditions.seed).derive("agent", next as u64);
        self.agents[at] = Some(Market::new(id_of(next), self.config.clone(), rng.rng()));
        for other in (0..count).filter(|&other| other != at) {
            self.input(at, Input::Connected(self.nodes[other]));
            self.input(other, Input::Connected(id_of(next)));
        }
        let lead = Lead {
            cell: cell(at),
            clock_ms: u64::try_from((self.now - Time::ZERO).as_millis()).unwrap_or(0),
            book,
            held: None,
        };
        self.command(at, Command::Lead(lead));
        let (slots, reserve) = scene.cells[at];
        self.command(at, Command::Slots { slots, reserve });
        for pair in (0..scene.pairs.len()).filter(|&pair| scene.pairs[pair].home == at) {
            self.table(scene, pair);
        }
    }

    /// Partitions the network. `sides` gives the side of each cell.
    pub fn partition(&mut self, sides: Vec<u8>) {
        self.sides = sides;
    }

    /// Stops new trades and lets those in progress finish.
    pub fn finish(&mut self) {
        for at in 0..self.agents.len() {
            self.command(at, Command::Pause(true));
        }
        self.run(4);
    }

    /// Runs for `rounds` rounds.
    pub fn run(&mut self, rounds: u32) {
        self.run_until(self.now + self.config.round * rounds);
    }

    /// Processes all events before `end`.
    pub fn run_until(&mut self, end: Time) {
        loop {
            let arrival = self.arrivals.first_key_value().map(|(&(at, _), _)| at);
            let timer = self.wake.first().map(|&(at, _)| at);
            let next = arrival.into_iter().chain(timer).min();
            let Some(next) = next.filter(|&next| next < end) else {
                self.now = end;
                return;
            };
            self.now = next;
            if arrival == Some(next) {
                self.arrive();
            } else if let Some(&(_, at)) = self.wake.first() {
                if let Some(agent) = &mut self.agents[at] {
                    agent.handle_timeout(next);
                }
                self.drain(at);
            }
        }
    }

    fn arrive(&mut self) {
        let Some((_, (at, arrival))) = self.arrivals.pop_first() else {
            return;
        };
        match arrival {
            Arrival::Message { from, to, message } => {
                if self.nodes[at] == to {
                    self.input(at, Input::Received { from, message });
                }
            }
            Arrival::Price(price) => self.command(at, Command::Price(price)),
        }
    }

    /// Gives a command to the agent of a cell.
    pub fn command(&mut self, at: usize, command: Command) {
        self.input(at, Input::Command(command));
    }

    fn input(&mut self, at: usize, input: Input<Command, Message>) {
        if let Some(agent) = &mut self.agents[at] {
            agent.handle(self.now, input);
            self.drain(at);
        }
    }

    fn drain(&mut self, at: usize) {
        while let Some(output) = self.agents[at].as_mut().and_then(Machine::poll_output) {
            match output {
                Output::Send { to, message, .. } => self.send(at, to, &message),
                Output::Event(event) => self.on_event(at, &event),
                Output::Dial(_) | Output::Release(_) | Output::Penalise(..) => {}
            }
        }
        let due = self.agents[at].as_ref().and_then(Machine::poll_timeout);
        let due = due.map(|Deadline { at, .. }| at);
        if due != self.due[at] {
            if let Some(old) = self.due[at] {
                self.wake.remove(&(old, at));
            }
            self.due[at] = due;
            self.wake.extend(due.map(|due| (due, at)));
        }
    }

    fn send(&mut self, at: usize, to: NodeId, message: &Message) {
        let count = self.agents.len();
        let at_other = to.index() as usize % count;
        if self.nodes[at_other] != to || self.sides[at] != self.sides[at_other] {
            return;
        }
        self.counts.trades += 1;
        self.counts.kinds[message.body.kind() as usize] += 1;
        let copies = 1 + usize::from(self.rng.random_bool(self.conditions.copies));
        for copy in 0..copies {
            self.counts.trades += u64::from(copy > 0);
            if self.rng.random_bool(self.conditions.loss) {
                self.counts.lost += 1;
                continue;
            }
            let jitter = u64::try_from(self.conditions.jitter.as_micros()).unwrap_or(0);
            let jitter = Duration::from_micros(self.rng.random_range(0..=jitter));
            let (from, message) = (self.nodes[at], message.clone());
            let arrival = Arrival::Message { from, to, message };
            self.schedule(self.conditions.delay + jitter, at_other, arrival);
        }
    }

    fn schedule(&mut self, delay: Duration, to: usize, arrival: Arrival) {
        self.sequence += 1;
        let key = (self.now + delay, self.sequence);
        self.arrivals.insert(key, (to, arrival));
    }

    fn on_event(&mut self, at: usize, event: &Event) {
        match *event {
            Event::Priced(price) => {
                self.counts.prices += 1;
                let late = self.config.round * self.conditions.staleness + self.conditions.delay;
                for other in (0..self.agents.len()).filter(|&other| other != at) {
                    if self.sides[at] == self.sides[other]
                        && !self.rng.random_bool(self.conditions.loss)
                    {
                        self.schedule(late, other, Arrival::Price(price));
                    }
                }
            }
            Event::Traded { trade, gain } => self.committed.push((self.now, trade, gain)),
            Event::Moved(moved) => self.moves.entry(moved.trade).or_default().push(moved),
            Event::Certified(certificate) => {
                let of = self.certificates.entry(certificate.epoch).or_default();
                of.push(certificate);
            }
            Event::Corrected { .. } => self.counts.mended += 1,
            Event::Silent(_) => self.counts.silent += 1,
            Event::Refused { .. } | Event::Unserved { .. } => {}
        }
    }

    /// Returns the trades decided before `end`, in decision order. The moves of the most recent
    /// trades are complete only a few rounds later.
    pub fn trades(&self, end: Time) -> Vec<TradeRecord> {
        let round = self.config.round.as_micros();
        let decided = self.committed.iter().filter(|(at, ..)| *at < end);
        let trade_record = |&(at, trade, verified): &(Time, Trade, Money)| {
            let moves = self.moves.get(&trade).into_iter().flatten();
            let moves = moves.map(|moved| {
                let place = |cell: Option<Cell>| cell.map(index);
                let pair = self.index[&moved.bidder];
                (pair, place(moved.from), place(moved.to), moved.slots)
            });
            TradeRecord {
                round: u32::try_from(u128::from(at.as_micros()) / round).unwrap_or(0) + 1,
                verified,
                gain: 0,
                moves: moves.collect(),
            }
        };
        decided.map(trade_record).collect()
    }

    /// Counts the trades left incomplete by a crash: slots were released or moved, but the buyer
    /// never received any. Trades whose buyer's agent crashed are excluded, because the cells
    /// complete those.
    pub fn torn(&self) -> usize {
        let lives = |trade: &Trade| {
            let at = index(trade.cell);
            self.agents[at].is_some() && self.nodes[at] == id_of(at)
        };
        let is_torn = |trade: &Trade| {
            let moves = self.moves.get(trade);
            moves.is_some_and(|moves| moves.iter().all(|moved| moved.bidder.home() != trade.cell))
        };
        let stands = self.committed.iter().map(|(_, trade, _)| trade);
        stands
            .filter(|trade| lives(trade) && is_torn(trade))
            .count()
    }

    /// Returns the certificates to which all agents contributed, as epoch, utility, upper bound and
    /// price per cell.
    pub fn certificates(&self) -> Vec<(u64, i128, i128, Vec<Money>)> {
        let full = self.certificates.iter();
        let full = full.filter(|(_, parts)| parts.len() == self.agents.len());
        let sum = |(&epoch, parts): (&u64, &Vec<Certificate>)| {
            let utility = parts.iter().map(|part| part.utility).sum();
            let bound = |at: usize| parts.iter().map(|part| part.bounds[at]).sum::<i128>();
            let min = (0..RATES).min_by_key(|&at| bound(at)).unwrap_or(0);
            let prices = parts.iter().map(|part| part.prices[min]).collect();
            (epoch, utility, bound(min), prices)
        };
        full.map(sum).collect()
    }

    /// Returns the holdings according to the bidders' agents, as sorted (bidder, cell, slots).
    pub fn held(&self) -> Vec<(usize, usize, u32)> {
        let agents = self.agents.iter().flatten();
        let held = agents.flat_map(Market::held);
        let mut held: Vec<_> = held
            .map(|(pair, cell, slots)| (self.index[&pair], index(cell), slots))
            .collect();
        held.sort_unstable();
        held
    }

    /// Returns each (bidder, cell) that may gain slots from a trade in progress.
    pub fn coming(&self) -> BTreeSet<(usize, usize)> {
        let agents = self.agents.iter().flatten();
        let coming = agents.flat_map(Market::coming);
        coming
            .map(|(pair, cell)| (self.index[&pair], index(cell)))
            .collect()
    }

    /// Returns the holdings according to the cells' books, as sorted (bidder, cell, slots).
    pub fn books(&self) -> Vec<(usize, usize, u32)> {
        let agents = self.agents.iter().enumerate();
        let mut held: Vec<_> = agents
            .filter_map(|(at, agent)| Some((at, agent.as_ref()?)))
            .flat_map(|(at, agent)| agent.book().map(move |(pair, slots)| (pair, at, slots)))
            .map(|(pair, at, slots)| (self.index[&pair], at, slots))
            .collect();
        held.sort_unstable();
        held
    }

    /// Returns the agent's explanation of a bidder's holdings, or `None` if the bidder's cell has
    /// no agent.
    pub fn explain(&self, scene: &Scene, pair: usize) -> Option<Explanation> {
        let agent = self.agents[scene.pairs[pair].home].as_ref()?;
        agent.explain(self.pairs[pair])
    }

    /// Returns the ask price of each cell.
    pub fn asks(&mut self) -> Vec<Money> {
        let agents = self.agents.iter_mut();
        agents
            .map(|agent| {
                agent
                    .as_mut()
                    .map_or(Money::NEVER, |agent| agent.quote().asks.last())
            })
            .collect()
    }
}

fn index(cell: Cell) -> usize {
    usize::try_from(cell.0).unwrap_or(usize::MAX)
}

const fn cell(index: usize) -> Cell {
    Cell(index as u64)
}
