//! A town of whole nodes: users who want applications, and who sees what they have.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use opus_core::{Contact, OverlayId, Rng, Seed, Time};
use opus_dicast as dicast;
use opus_market::{
    Cell, Money,
    cell::{AppTerms, Command, Config, Event},
};
use opus_model::{
    availability::Consistency,
    money::micro,
    service::Service,
    terms::{Terms, Worth},
    utility::{Curve, Shape},
};
use opus_net::{Conditions, Network, Regions, Topology};
use opus_optimum::allocate::Row;
use opus_probe as probe;
use opus_stack::{MachineCommand, MarketNode, NodeEvent};
use rand::RngExt;

use super::{best::Leased, ledgers::Ledgers};
use crate::driver::{Driver, Options, id_of};

/// Below this price slots idle.
pub(super) const RESERVE: f64 = 0.001;
/// Answers that take longer serve nobody.
pub(super) const LATENCY_MS: u32 = 250;
/// How long ahead who loses a slot hears it.
const NOTICE: Duration = Duration::from_secs(1);
/// What slots are for: equal for all nodes.
pub(super) struct Town {
    pub(super) apps: Vec<AppTerms>,
    /// Slots that each node's users could use of each application.
    pub(super) demand: Vec<Vec<(usize, f64)>>,
    pub(super) topology: Topology,
}

impl Town {
    /// So many applications, and users of two at each node, who could use `load` of all slots.
    pub(super) fn new(
        regions: &Regions,
        (apps, slots, load): (usize, u32, f64),
        rng: &mut Rng,
    ) -> Self {
        let nodes = regions.len();
        let terms = (0..apps).map(|_| app(rng)).collect();
        let all = nodes as f64 * f64::from(slots) * load;
        // Each node's users use two applications, some far more than others.
        let mut demand: Vec<Vec<(usize, f64)>> = (0..nodes)
            .map(|_| {
                let mut of = || (rng.random_range(0..apps), libm::exp(2.0 * normal(rng)));
                vec![of(), of()]
            })
            .collect();
        let sum: f64 = demand.iter().flatten().map(|(_, slots)| slots).sum();
        for (_, slots) in demand.iter_mut().flatten() {
            *slots *= all / sum;
        }
        Self {
            apps: terms,
            demand,
            topology: Topology::from(regions.clone()),
        }
    }
}

/// A node with `slots` that knows nobody, for its life number `boots`.
pub(super) fn host(node: usize, slots: u32, seed: Seed, boots: u64) -> MarketNode {
    let config = Config {
        slots,
        reserve: Money(micro(RESERVE)),
        // Leases of an earlier life have lower numbers.
        clock_ms: 0,
        // Nobody reads the signatures.
        secret: None,
        ..Config::default()
    };
    let (probe, dicast): (Arc<probe::Config>, Arc<dicast::Config>) = Default::default();
    let seed = seed.derive("node", node as u64);
    MarketNode::new(
        probe,
        dicast,
        config,
        Contact::bare(id_of(node)),
        &seed,
        boots,
    )
}

/// Some nodes that a newcomer knows, of the first `among`.
pub(super) fn introduce(driver: &mut Driver<MarketNode>, node: usize, among: usize, rng: &mut Rng) {
    let seeds = (0..among.min(3)).map(|_| rng.random_range(0..among));
    let seeds = seeds.map(|seed| Contact::bare(id_of(seed))).collect();
    let start = dicast::Command::Start { id: 1, seeds };
    driver.command(node, MachineCommand::Dicast(start));
}

/// All nodes of a town, started within ten seconds.
pub(super) fn start(town: &Town, slots: u32, seed: Seed, rng: &mut Rng) -> Driver<MarketNode> {
    let network = Network::new(town.topology.clone(), Conditions::default(), seed);
    let network = network.expect("the best conditions are lawful");
    let options = Options {
        recent: 0,
        ..Options::default()
    };
    let mut driver = Driver::new(network, options);
    let nodes = driver.len();
    for node in 0..nodes {
        driver.start(node, host(node, slots, seed, 1));
        introduce(&mut driver, node, node, rng);
        let at = 10_000_000 * (node as u64 + 1) / nodes as u64;
        driver.run_until(Time(at));
    }
    driver
}

fn app(rng: &mut Rng) -> AppTerms {
    let scale = rng.random_range(0.2..1.0);
    let curve = Curve {
        shape: Shape::Log(rng.random_range(1.0..20.0)),
        scale,
        cap: 1.0,
    };
    AppTerms {
        worth: Worth {
            curve,
            service: Service::Linear,
        },
        terms: Terms {
            tier: 2,
            ..Terms::default()
        },
        consistency: Consistency::None,
        budget: None,
        delay_cost: 0.1 * scale / f64::from(LATENCY_MS),
        latency_ms: LATENCY_MS,
        notice: NOTICE,
    }
}

fn overlay(app: usize) -> OverlayId {
    OverlayId(app as u64 + 1)
}

/// What applications there are, and what the users of a node want of them.
pub(super) fn tell(
    driver: &mut Driver<MarketNode>,
    node: usize,
    apps: &[AppTerms],
    demand: &[(usize, f64)],
) {
    for (app, terms) in apps.iter().enumerate() {
        let terms = Some(Box::new(terms.clone()));
        let app = overlay(app);
        driver.command(node, MachineCommand::Trader(Command::App { app, terms }));
    }
    want(driver, node, demand);
}

/// What the users of a node want.
pub(super) fn want(driver: &mut Driver<MarketNode>, node: usize, demand: &[(usize, f64)]) {
    let mut sums: BTreeMap<usize, f64> = BTreeMap::new();
    for &(app, slots) in demand {
        *sums.entry(app).or_default() += slots;
    }
    for (app, slots) in sums {
        let app = overlay(app);
        let demand = Command::Demand { app, slots };
        driver.command(node, MachineCommand::Trader(demand));
    }
}

/// Who sees all nodes.
#[derive(Default)]
pub(super) struct Look {
    /// Nodes by the name of their cell, as they knew it last; also of names that are no more, while
    /// somebody has slots in one.
    named: BTreeMap<Cell, Vec<usize>>,
    pub(super) oversold: u64,
    pub(super) short: u64,
    pub(super) moves: u64,
    pub(super) ledgers: Ledgers,
}

impl Look {
    pub(super) fn hear(&mut self, driver: &mut Driver<MarketNode>, of_node: u32) {
        while let Some((node, event)) = driver.poll_event() {
            match event {
                NodeEvent::Trader(Event::Notice { slots, after, .. }) => {
                    self.short += u64::from(after < NOTICE);
                    self.moves += u64::from(slots);
                }
                NodeEvent::Trader(Event::Billed(used)) => {
                    self.ledgers.bill(node, of_node, &used);
                }
                NodeEvent::Trader(_)
                | NodeEvent::Dicast(_)
                | NodeEvent::Site(_)
                | NodeEvent::Relay(_)
                | NodeEvent::Delivery(_) => {}
            }
        }
    }

    /// All cells, what users want there, and what runs.
    pub(super) fn see(&mut self, driver: &Driver<MarketNode>, town: &Town, slots: u32) -> Leased {
        for (_, host) in driver.hosts() {
            let (all, taken) = host.trader().slots();
            self.oversold += u64::from(taken > all);
        }
        let agent_of = agents(driver);
        let agents: BTreeSet<usize> = agent_of.values().copied().collect();
        let agents: Vec<usize> = agents.into_iter().collect();
        let at = |node| agents.binary_search(agent_of.get(&node)?).ok();
        let places = self.places(driver, &agents, at);
        let mut demand = vec![vec![0.0; town.apps.len()]; agents.len()];
        let mut count = vec![0; agents.len()];
        let mut rows: BTreeMap<(usize, usize, usize), u32> = BTreeMap::new();
        for (node, host) in driver.hosts() {
            let Some(at) = at(node) else { continue };
            count[at] += u64::from(slots);
            for &(app, slots) in &town.demand[node] {
                demand[at][app] += slots;
            }
            // Who has heard that it loses a slot serves in it until then.
            for (pair, slots) in host.trader().running() {
                // Where all who came from a cell are dead, its slots are there for others, and the
                // nearest are those beside them.
                let region = places.get(&pair.home()).copied().unwrap_or(at);
                let app = usize::try_from(pair.app.0 - 1).unwrap_or(usize::MAX);
                *rows.entry((app, region, at)).or_default() += slots;
            }
        }
        let rows = rows.into_iter().map(|((app, region, cell), slots)| Row {
            app,
            region,
            cell,
            slots,
        });
        Leased {
            rows: rows.collect(),
            agents,
            demand,
            slots: count,
        }
    }

    /// Where among `agents` the users of each cell are. *Slots serve also while nobody trades for
    /// their cell*, since its agent is gone or new, or it has become part of another: then they are
    /// where most nodes are that knew its name last.
    fn places(
        &mut self,
        driver: &Driver<MarketNode>,
        agents: &[usize],
        at: impl Fn(usize) -> Option<usize>,
    ) -> BTreeMap<Cell, usize> {
        let mut known: BTreeMap<Cell, Vec<usize>> = BTreeMap::new();
        let (mut leads, mut wanted) = (BTreeMap::new(), BTreeSet::new());
        let mut sits = BTreeMap::new();
        for (node, host) in driver.hosts() {
            wanted.extend(host.trader().running().map(|(pair, _)| pair.home()));
            let Some(at) = at(node) else { continue };
            sits.insert(node, at);
            if let Some(cell) = host.trader().cell() {
                known.entry(cell).or_default().push(node);
                if host.trader().market().is_some() && agents[at] == node {
                    leads.insert(cell, at);
                }
            }
        }
        self.named.retain(|cell, _| wanted.contains(cell));
        // Of a name that nobody leads the last ones who hear of its end say little.
        for (cell, nodes) in known {
            let before = self.named.entry(cell).or_default();
            if before.is_empty() || leads.contains_key(&cell) {
                *before = nodes;
            }
        }
        let places = self.named.iter().filter_map(|(&cell, nodes)| {
            let mut count: BTreeMap<usize, usize> = BTreeMap::new();
            for at in nodes.iter().filter_map(|node| sits.get(node)) {
                *count.entry(*at).or_default() += 1;
            }
            let most = count.into_iter().max_by_key(|&(_, count)| count);
            Some((cell, leads.get(&cell).copied().or(most.map(|(at, _)| at))?))
        });
        places.collect()
    }
}

/// Who speaks for the cell of each node: its seat says. What it last heard of its cell may be a
/// minute old. *While the post changes hands* some nodes follow the old agent and some the new one,
/// and are one cell all the same: the later one speaks for it.
fn agents(driver: &Driver<MarketNode>) -> BTreeMap<usize, usize> {
    let seats = driver.hosts().filter_map(|(node, host)| {
        let (view, _) = host.dicast().leaf()?;
        Some((node, view.cluster, view.agent.id.index() as usize))
    });
    let seats: Vec<_> = seats.collect();
    let mut latest: BTreeMap<u64, (u32, usize)> = BTreeMap::new();
    for &(_, cluster, agent) in &seats {
        let known = latest.entry(cluster.id).or_default();
        *known = (cluster.epoch, agent).max(*known);
    }
    let agents = seats.into_iter();
    agents
        .map(|(node, cluster, _)| (node, latest[&cluster.id].1))
        .collect()
}

/// Box and Muller.
fn normal(rng: &mut Rng) -> f64 {
    let (u, v): (f64, f64) = (rng.random_range(1e-12..1.0), rng.random_range(0.0..1.0));
    libm::sqrt(-2.0 * libm::log(u)) * libm::cos(std::f64::consts::TAU * v)
}
