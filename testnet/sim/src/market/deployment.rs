//! A deployment of complete nodes with applications and demand, and an observer of their leases.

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
use opus_optimum::allocate::AllotmentRow;
use opus_probe as probe;
use opus_stack::{MachineCommand, MarketNode, NodeEvent};
use rand::RngExt;

use super::{ledgers::Ledgers, optimum::LeaseSnapshot};
use crate::{
    dicast::workload::normal,
    driver::{Driver, DriverOptions, id_of},
    threads::Threads,
};

/// Reserve price, below which slots stay idle.
pub(super) const RESERVE: f64 = 0.001;
/// Latency limit. Slower replies have no value.
pub(super) const LATENCY_MS: u32 = 250;
/// Notice period before a slot is withdrawn.
const NOTICE: Duration = Duration::from_secs(1);
/// The applications, demand and topology shared by all nodes.
pub(super) struct Deployment {
    pub(super) apps: Vec<AppTerms>,
    /// Demand in slots, per node and application.
    pub(super) demand: Vec<Vec<(usize, f64)>>,
    pub(super) topology: Topology,
}

impl Deployment {
    /// Generates `apps` applications and gives each node demand for two of them. Total demand is
    /// the fraction `load` of all slots.
    pub(super) fn new(
        regions: &Regions,
        (apps, slots, load): (usize, u32, f64),
        rng: &mut Rng,
    ) -> Self {
        let nodes = regions.len();
        let terms = (0..apps).map(|_| app(rng)).collect();
        let all = nodes as f64 * f64::from(slots) * load;
        // Demand is log-normal, so a few nodes have far more than the rest.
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

/// The configurations of probe and dicast, which all nodes share.
type SharedConfigs = (Arc<probe::Config>, Arc<dicast::Config>);

/// Creates a node with `slots` slots and no contacts.
fn host(node: usize, slots: u32, seed: Seed, (probe, dicast): SharedConfigs) -> MarketNode {
    let config = Config {
        slots,
        reserve: Money(micro(RESERVE)),
        // Leases of an earlier incarnation have lower numbers.
        clock_ms: 0,
        // The simulation does not verify signatures.
        secret: None,
        ..Config::default()
    };
    let seed = seed.derive("node", node as u64);
    MarketNode::new(probe, dicast, config, Contact::bare(id_of(node)), &seed, 1)
}

/// Starts dicast at `node` with seeds sampled from the first `among` nodes.
pub(super) fn introduce(driver: &mut Driver<MarketNode>, node: usize, among: usize, rng: &mut Rng) {
    let seeds = (0..among.min(3)).map(|_| rng.random_range(0..among));
    let seeds = seeds.map(|seed| Contact::bare(id_of(seed))).collect();
    let start = dicast::Command::Start { id: 1, seeds };
    driver.command(node, MachineCommand::Dicast(start));
}

/// Starts all nodes within ten seconds.
pub(super) fn start(
    deployment: &Deployment,
    slots: u32,
    seed: Seed,
    threads: Threads,
    rng: &mut Rng,
) -> Driver<MarketNode> {
    let network = Network::new(deployment.topology.clone(), Conditions::default(), seed);
    let network = network.expect("the default conditions are valid");
    let options = DriverOptions {
        recent: 0,
        count_probes: false,
        ..DriverOptions::default()
    };
    let mut driver = Driver::new(network, options);
    let threads = threads.for_nodes(driver.len());
    driver.use_threads(threads);
    driver.filter_events(|event| matches!(event, NodeEvent::Trader(_)));
    let (nodes, configs) = (driver.len(), SharedConfigs::default());
    for node in 0..nodes {
        driver.start(node, host(node, slots, seed, configs.clone()));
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
        is_on_demand: false,
    }
}

fn overlay(app: usize) -> OverlayId {
    OverlayId(app as u64 + 1)
}

/// Registers all applications at every node and sets its demand.
pub(super) fn register_apps(driver: &mut Driver<MarketNode>, deployment: &Deployment) {
    for (node, demand) in deployment.demand.iter().enumerate() {
        for (app, terms) in deployment.apps.iter().enumerate() {
            let terms = Some(Box::new(terms.clone()));
            let app = overlay(app);
            driver.command(node, MachineCommand::Trader(Command::App { app, terms }));
        }
        driver.command_all(demand_commands(node, demand));
    }
}

/// Returns the commands that set the demand of a node.
pub(super) fn demand_commands(
    node: usize,
    demand: &[(usize, f64)],
) -> impl Iterator<Item = (usize, MachineCommand)> {
    let mut sums: BTreeMap<usize, f64> = BTreeMap::new();
    for &(app, slots) in demand {
        *sums.entry(app).or_default() += slots;
    }
    sums.into_iter().map(move |(app, slots)| {
        let app = overlay(app);
        (node, MachineCommand::Trader(Command::Demand { app, slots }))
    })
}

/// Observes the events and leases of all nodes.
#[derive(Default)]
pub(super) struct Observer {
    /// Last known members of each cell. A dissolved cell is kept while any slot still runs for it.
    named: BTreeMap<Cell, Vec<usize>>,
    pub(super) oversold: u64,
    pub(super) late_notices: u64,
    pub(super) moves: u64,
    pub(super) ledgers: Ledgers,
}

impl Observer {
    pub(super) fn drain_events(&mut self, driver: &mut Driver<MarketNode>, of_node: u32) {
        while let Some((node, event)) = driver.poll_event() {
            match event {
                NodeEvent::Trader(Event::Notice { slots, after, .. }) => {
                    self.late_notices += u64::from(after < NOTICE);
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
        self.ledgers.write_due(driver.threads());
    }

    /// Takes a snapshot of all cells with their demand and running slots.
    pub(super) fn snapshot(
        &mut self,
        driver: &Driver<MarketNode>,
        deployment: &Deployment,
        slots: u32,
    ) -> LeaseSnapshot {
        for (_, host) in driver.hosts() {
            let (all, taken) = host.trader().slots();
            self.oversold += u64::from(taken > all);
        }
        let agent_of = agents(driver);
        let agents: BTreeSet<usize> = agent_of.values().copied().collect();
        let agents: Vec<usize> = agents.into_iter().collect();
        let at = |node| agents.binary_search(agent_of.get(&node)?).ok();
        let places = self.places(driver, &agents, at);
        let mut demand = vec![vec![0.0; deployment.apps.len()]; agents.len()];
        let mut count = vec![0; agents.len()];
        let mut rows: BTreeMap<(usize, usize, usize), u32> = BTreeMap::new();
        for (node, host) in driver.hosts() {
            let Some(at) = at(node) else { continue };
            count[at] += u64::from(slots);
            for &(app, slots) in &deployment.demand[node] {
                demand[at][app] += slots;
            }
            // A slot under notice keeps serving until the notice expires.
            for (pair, slots) in host.trader().running() {
                // If all nodes of the home cell have crashed, the slots serve the nearest users,
                // which are those of the hosting cell.
                let region = places.get(&pair.home()).copied().unwrap_or(at);
                let app = usize::try_from(pair.app.0 - 1).unwrap_or(usize::MAX);
                *rows.entry((app, region, at)).or_default() += slots;
            }
        }
        let rows = rows
            .into_iter()
            .map(|((app, region, cell), slots)| AllotmentRow {
                app,
                region,
                cell,
                slots,
            });
        LeaseSnapshot {
            rows: rows.collect(),
            agents,
            demand,
            slots: count,
        }
    }

    /// Maps each cell to the index in `agents` at which its users are located. Slots keep serving
    /// while their home cell has no trading agent, such as after a crash, a handover or a merge.
    /// The users are then placed where most of the cell's last known members are.
    fn places(
        &mut self,
        driver: &Driver<MarketNode>,
        agents: &[usize],
        at: impl Fn(usize) -> Option<usize>,
    ) -> BTreeMap<Cell, usize> {
        let mut known: BTreeMap<Cell, Vec<usize>> = BTreeMap::new();
        let (mut leads, mut wanted) = (BTreeMap::new(), BTreeSet::new());
        let mut cell_of = BTreeMap::new();
        for (node, host) in driver.hosts() {
            wanted.extend(host.trader().running().map(|(pair, _)| pair.home()));
            let Some(at) = at(node) else { continue };
            cell_of.insert(node, at);
            if let Some(cell) = host.trader().cell() {
                known.entry(cell).or_default().push(node);
                if host.trader().market().is_some() && agents[at] == node {
                    leads.insert(cell, at);
                }
            }
        }
        self.named.retain(|cell, _| wanted.contains(cell));
        // The last nodes to learn that a cell dissolved are not representative, so keep the earlier
        // member list.
        for (cell, nodes) in known {
            let before = self.named.entry(cell).or_default();
            if before.is_empty() || leads.contains_key(&cell) {
                *before = nodes;
            }
        }
        let places = self.named.iter().filter_map(|(&cell, nodes)| {
            let mut count: BTreeMap<usize, usize> = BTreeMap::new();
            for at in nodes.iter().filter_map(|node| cell_of.get(node)) {
                *count.entry(*at).or_default() += 1;
            }
            let majority = count.into_iter().max_by_key(|&(_, count)| count);
            Some((
                cell,
                leads.get(&cell).copied().or(majority.map(|(at, _)| at))?,
            ))
        });
        places.collect()
    }
}

/// Maps each node to the agent of its cell. This uses dicast membership, because the trader's own
/// view may be a minute old. During a handover the nodes of one cell follow different agents, and
/// the agent with the later epoch is used.
fn agents(driver: &Driver<MarketNode>) -> BTreeMap<usize, usize> {
    let memberships = driver.hosts().filter_map(|(node, host)| {
        let (view, _) = host.dicast().leaf()?;
        Some((node, view.cluster, view.agent.id.index() as usize))
    });
    let memberships: Vec<_> = memberships.collect();
    let mut latest: BTreeMap<u64, (u32, usize)> = BTreeMap::new();
    for &(_, cluster, agent) in &memberships {
        let known = latest.entry(cluster.id).or_default();
        *known = (cluster.epoch, agent).max(*known);
    }
    let agents = memberships.into_iter();
    agents
        .map(|(node, cluster, _)| (node, latest[&cluster.id].1))
        .collect()
}
