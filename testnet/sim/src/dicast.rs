//! Dicast scenarios: drifting values, marks and faults, checked against an oracle.
//!
//! Every node runs only probe and dicast. Once per virtual second, the oracle compares each live
//! node's aggregates with the true values of all nodes. A monitor also inspects every agent role
//! and member entry. The results are collected in a [`DicastOutcome`].
//!
//! A *mark* is an increment of a sum key at one node. It measures how long an update takes to reach
//! all other nodes.

mod directory;
mod faults;
mod figures;
mod history;
mod leaf_delay;
mod misreport;
mod monitor;
mod oracle;
mod outcome;
mod scenario;
mod sites;
pub(crate) mod workload;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use opus_core::{Contact, Rng, Seed, Time};
use opus_dicast::{Command, Config, Event, Refusal, aggregate::KeyId, label::Label};
use opus_net::{Conditions, Network, Regions, Topology};
use opus_probe as probe;
use opus_stack::{DicastNode, NodeEvent};
use rand::RngExt;

use self::{
    directory::Directory,
    faults::{Action, Faults},
    monitor::Monitor,
    workload::Workload,
};
pub use self::{
    figures::bytes_over_first,
    history::HistorySample,
    outcome::{CrashRecovery, DicastOutcome, PartitionRecovery},
    scenario::{
        ChurnSettings, Crash, Cut, CutKind, DicastScenario, MisreportingAgents, Pauses, Sites,
    },
};
use crate::{
    driver::{Driver, DriverOptions, Transport, id_of},
    hierarchy::Hierarchy,
    kind::{RunOptions, ScenarioError},
};

/// Key of the mean load.
const LOAD: KeyId = KeyId(1);
/// Keys of the eager and the lazy sum of marks.
const MARKS: [KeyId; 2] = [KeyId(2), KeyId(3)];
/// First of the additional keys, which behave like the load.
const FIRST_EXTRA_KEY: u16 = 4;

/// Interval at which nodes are polled for marks.
const MARK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a valid scenario with one seed.
fn run(
    scenario: &DicastScenario,
    seed: u64,
    run_options: RunOptions<'_>,
) -> Result<DicastOutcome, ScenarioError> {
    let seed = Seed::new(seed);
    let regions = Regions::new(scenario.nodes, seed.derive("regions", 0))
        .map_err(|error| ScenarioError::new("nodes", error))?;
    let conditions = Conditions {
        jitter: scenario.jitter,
        duplicate: scenario.duplicate,
        reorder: scenario.reorder,
        ..Conditions::lossy(scenario.loss)
    };
    let network = Network::new(Topology::from(regions.clone()), conditions, seed)
        .map_err(|error| ScenarioError::new("loss", error))?;
    let options = DriverOptions {
        transport: Transport::Datagrams,
        recent: 0,
        count_probes: false,
        idle: Duration::from_secs(10),
        // Forged messages must pass the codec, as they would on a real network.
        encode: run_options.encode || scenario.liars > 0.0 || scenario.lying_agents.is_some(),
        ..DriverOptions::default()
    };
    let mut driver = Driver::new(network, options);
    driver.use_threads(run_options.threads.for_nodes(scenario.nodes));
    driver.filter_events(needs_reaction);
    let adversity = Faults::new(scenario, &driver, seed)?;
    let labels = scenario.sites.as_ref().map_or_else(
        || vec![None; scenario.nodes],
        |sites| sites::draw(sites, &regions, scenario.nodes, seed),
    );
    let mut config = Config::default();
    config.audit.take_if(|_| !scenario.audits);
    let mut run = DicastRun {
        configs: (Arc::default(), Arc::new(config)),
        workload: Workload::new(scenario, &regions, seed),
        monitor: Monitor::new(scenario, adversity.misreporters.clone(), labels.clone()),
        labels,
        scenario,
        seed,
        driver,
        rng: seed.derive("scenario", 0).rng(),
        regions,
        faults: adversity,
        directory: Directory::new(seed),
        boots: vec![0; scenario.nodes],
        starts: Vec::new(),
        agenda: BTreeMap::new(),
    };
    run.run_to_end();
    Ok(run.monitor.outcome(scenario, run.driver, run_options.weigh))
}

/// Whether [`DicastRun::second`] may react to an event. The others are most events of a formation.
const fn needs_reaction(event: &NodeEvent) -> bool {
    !matches!(
        event,
        NodeEvent::Dicast(
            Event::Joined(_)
                | Event::Address(_)
                | Event::MemberUp(_)
                | Event::MemberDown(_)
                | Event::AgentChanged(_)
                | Event::RootChanged(_)
        )
    )
}

struct DicastRun<'a> {
    scenario: &'a DicastScenario,
    /// Shared by all nodes.
    configs: (Arc<probe::Config>, Arc<Config>),
    seed: Seed,
    driver: Driver<DicastNode>,
    rng: Rng,
    regions: Regions,
    workload: Workload,
    monitor: Monitor,
    faults: Faults,
    directory: Directory,
    /// Site label of each node.
    labels: Vec<Option<Label>>,
    /// Number of starts of each node.
    boots: Vec<u64>,
    /// First start of each node, in time order.
    starts: Vec<(Time, usize)>,
    /// Scheduled actions, keyed by time and sequence number.
    agenda: BTreeMap<(Time, usize), Action>,
}

impl DicastRun<'_> {
    fn run_to_end(&mut self) {
        self.draw_starts();
        self.prepare();
        for second in 0..u64::from(self.scenario.duration_s) {
            self.second(second);
        }
    }

    fn draw_starts(&mut self) {
        let all = Duration::from_secs_f64(self.scenario.start_s);
        let all_us = u64::try_from(all.as_micros()).unwrap_or(u64::MAX);
        let at = |node: usize, rng: &mut Rng| match node {
            0 => Time::ZERO,
            _ => Time::ZERO + Duration::from_micros(rng.random_range(1..all_us.max(2))),
        };
        let nodes = 0..self.scenario.nodes;
        self.starts = nodes.map(|node| (at(node, &mut self.rng), node)).collect();
        self.starts.sort_unstable();
        for (rank, (at, _)) in self.starts.iter().enumerate() {
            self.agenda.insert((*at, rank), Action::Start(rank));
        }
    }

    fn second(&mut self, second: u64) {
        let now = Time::from_secs(second);
        self.begin_faults(second);
        self.workload.step(second);
        self.driver.command_all(self.workload.values());
        self.mark(second);
        let end = Time::from_secs(second + 1);
        self.act_until(end);
        if self.scenario.is_marked_soon(second) {
            let mut at = now;
            while at < end {
                at = at + MARK_POLL_INTERVAL;
                self.driver.run_until(at.min(end));
                self.monitor.poll_marks(&self.driver, at.min(end));
            }
        }
        self.driver.run_until(end);
        while let Some((node, event)) = self.driver.poll_event() {
            let NodeEvent::Dicast(event) = event else {
                continue;
            };
            match event {
                Event::Refused { reason, .. } if !self.is_late_reply(node, reason) => {
                    self.monitor.refused += 1;
                }
                Event::WantSeeds if self.scenario.neighbours => self.introduce_others(node),
                Event::Want(name) => self.look_up(node, name),
                Event::Publish { name, contacts } => {
                    let now = self.driver.now();
                    self.directory.publish(now, name, contacts);
                }
                Event::Left => self.on_left(node),
                Event::AgentRemoved(agent) => self.monitor.deposed(agent, second),
                Event::Refused { .. }
                | Event::Joined(_)
                | Event::Measure { .. }
                | Event::Address(_)
                | Event::WantSeeds
                | Event::Unresponsive(_)
                | Event::MemberUp(_)
                | Event::MemberDown(_)
                | Event::AgentChanged(_)
                | Event::RootChanged(_) => {}
            }
        }
        let hierarchy = Hierarchy::of(&self.driver);
        self.monitor.observe(
            &self.driver,
            &hierarchy,
            second + 1,
            &self.workload,
            &self.regions,
        );
    }

    /// Whether a node refused a reply that it no longer needed. A node that has left is stopped
    /// only at the end of that second, so the result of a lookup may still reach it.
    fn is_late_reply(&self, node: usize, reason: Refusal) -> bool {
        let has_left = reason == Refusal::NotStarted && !self.driver.is_running(node);
        has_left || reason == Refusal::UnknownMeasurement
    }

    /// Runs the actions scheduled before `end`, each at its time.
    fn act_until(&mut self, end: Time) {
        while let Some(entry) = self.agenda.first_entry() {
            let (at, _) = *entry.key();
            if at >= end {
                return;
            }
            let act = entry.remove();
            self.driver.run_until(at);
            match act {
                Action::Start(rank) => self.start(rank),
                Action::Leave(node) => self.leave(node),
                Action::Stop(node) => self.stop(node),
                Action::Crash(node) => {
                    self.driver.crash(node, true);
                }
                Action::Return(node) => self.restart(node),
                Action::Answer(node, name) => self.answer(node, name),
            }
        }
    }

    /// Starts a node. Its seeds are up to three nodes that started earlier, or none if the scenario
    /// sets `strangers`.
    fn start(&mut self, rank: usize) {
        let (_, node) = self.starts[rank];
        let host = self.host(node);
        self.driver.start(node, host);
        let mut seeds = Vec::new();
        let known = if self.scenario.strangers { 0 } else { rank };
        while seeds.len() < known.min(3) {
            let (_, seed) = self.starts[self.rng.random_range(0..rank)];
            // The first node is always dialable, so this loop terminates.
            if !self.driver.is_hidden(seed) {
                seeds.push(seed);
            }
        }
        self.introduce(node, seeds);
        if rank == 0 {
            for command in self.workload.specs() {
                self.driver.command(node, command);
            }
        }
        self.give_values(node);
    }

    fn host(&mut self, node: usize) -> DicastNode {
        self.boots[node] += 1;
        let (probe, dicast) = &self.configs;
        DicastNode::new(
            Arc::clone(probe),
            Arc::clone(dicast),
            Contact::bare(id_of(node)),
            &self.seed.derive("node", node as u64),
            self.boots[node],
        )
    }

    fn introduce(&mut self, node: usize, seeds: Vec<usize>) {
        if self.driver.is_hidden(node) {
            self.driver.command(node, Command::Reachable(false));
        }
        let label = self.labels[node];
        if label.is_some() {
            self.driver.command(node, Command::Label { id: 2, label });
        }
        let seeds = seeds.into_iter().map(|seed| Contact::bare(id_of(seed)));
        let seeds = seeds.collect();
        self.driver.command(node, Command::Start { id: 1, seeds });
    }

    fn give_values(&mut self, node: usize) {
        let values: Vec<Command> = self.workload.values_of(node).collect();
        for command in values {
            self.driver.command(node, command);
        }
    }

    fn mark(&mut self, second: u64) {
        if !self.scenario.is_marked(second) {
            return;
        }
        for which in 0..MARKS.len() {
            let alive: Vec<usize> = self.driver.hosts().map(|(node, _)| node).collect();
            let node = alive[self.rng.random_range(0..alive.len())];
            let command = self.workload.mark(node, which);
            self.driver.command(node, command);
            self.monitor.marked(which, Time::from_secs(second));
        }
    }
}
