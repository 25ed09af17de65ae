//! Runs an overlay scenario with one seed: complete nodes, their applications and faults.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{Contact, Seed, Time};
use opus_model::Matrix;
use opus_net::{BadMembers, Network, Parameters, Topology, TransitStub};
use opus_stack::{OverlayConfig, OverlayNode};
use rand::{RngExt, seq::IteratorRandom};

mod application;
mod faults;
mod knob;
pub(crate) mod measure;
mod nat;
mod prices;

use self::{application::Application, prices::ProviderPrices};
use crate::{
    checks::Violation,
    driver::{Driver, DriverOptions, id_of},
    failure::Failure,
    host::Host,
    kind::{RunOptions, ScenarioError},
    outcome::Outcome,
    programs::{RETRY, Retry},
    rounding::to_count,
    scenario::Scenario,
};

/// Deployment time of the application. Its source attaches shortly afterwards.
const DEPLOY: Time = Time::from_millis(100);
const ATTACH_SOURCE: Time = Time::from_millis(500);
/// Interval between invariant checks.
const CHECK: Duration = Duration::from_secs(1);
/// Poll interval while waiting for attachment or convergence.
const WATCH: Duration = Duration::from_millis(100);
/// Maximum violations kept with their node history. Overflow: only counted.
const BROKEN_MAX: usize = 16;

/// The source of a scenario's topology.
#[derive(Clone, Debug, Default)]
pub enum Delays {
    /// A generated transit-stub topology.
    #[default]
    Generated,
    /// All pairs.
    Matrix(Matrix),
    /// Routers and links.
    Graph(opus_model::Graph),
}

/// A scheduled action. The first field of the application actions is the application index.
#[derive(Clone, Debug)]
enum Action {
    Deploy(usize),
    AttachSource(usize),
    AttachSink(usize, usize),
    Publish(usize),
    /// The scenario's fault with this index begins.
    Fault(usize),
    /// The given nodes restart.
    Restart(Vec<usize>),
    /// A cut is repaired.
    Repair(Vec<opus_net::CutId>),
    /// One random node crashes and restarts later.
    Churn,
    /// The tree should have adapted to a price change by now.
    PriceSettled,
    Check,
    Watch,
}

/// A run in progress.
#[derive(Debug)]
struct Experiment<'a> {
    name: &'a str,
    scenario: &'a Scenario,
    seed: Seed,
    seed_number: u64,
    driver: Driver<OverlayNode>,
    /// At least one.
    apps: Vec<Application>,
    prices: Option<ProviderPrices>,
    /// Scheduled actions, keyed by time and sequence number.
    agenda: BTreeMap<(Time, u64), Action>,
    sequence: u64,
    broken: Vec<Failure>,
    broken_total: u64,
    /// Crashed nodes that have not restarted, in crash order.
    dead: VecDeque<usize>,
    watching: bool,
}

/// Builds the topology of a scenario for one seed. Errors: it has no place for so many nodes.
pub fn topology(scenario: &Scenario, seed: u64) -> Result<Topology, ScenarioError> {
    let seed = Seed::new(seed);
    let nodes = scenario.nodes.unwrap_or(2);
    let topology = match &scenario.delays {
        Delays::Generated => {
            let parameters = Parameters::for_members(nodes);
            let network = TransitStub::new(&parameters, seed.derive("topology", 0))
                .map_err(|error| ScenarioError::new("topology", error))?;
            Topology::of_transit_stub(network, nodes, seed.derive("members", 0))
        }
        Delays::Matrix(matrix) => {
            let places = matrix.len();
            let asked = scenario.nodes.unwrap_or(places);
            if asked > places {
                let error = BadMembers::Number { asked, places };
                return Err(ScenarioError::new("nodes", error));
            }
            let rows = matrix.restricted_to(&(0..asked).collect::<Vec<_>>());
            let rows = rows.map_err(|error| ScenarioError::new("topology", error))?;
            Ok(Topology::from(rows))
        }
        Delays::Graph(graph) => Topology::of_graph(graph, nodes, seed.derive("members", 0)),
    };
    topology.map_err(|error| ScenarioError::new("nodes", error))
}

/// Runs a valid scenario with one seed. Errors: its topology or a fault does not fit its nodes.
pub(crate) fn run(
    scenario: &Scenario,
    seed: u64,
    options: RunOptions<'_>,
) -> Result<Outcome, ScenarioError> {
    let mut experiment = Experiment::new(scenario, seed, options)?;
    experiment.finish()?;
    Ok(experiment.into_outcome())
}

impl<'a> Experiment<'a> {
    /// Starts all nodes and schedules the scenario's actions.
    fn new(
        scenario: &'a Scenario,
        seed_number: u64,
        run_options: RunOptions<'a>,
    ) -> Result<Self, ScenarioError> {
        let seed = Seed::new(seed_number);
        let topology = topology(scenario, seed_number)?;
        let nodes = topology.len();
        let apps = (0..scenario.apps)
            .map(|number| Application::new(scenario, number, &topology, &seed))
            .collect::<Result<_, _>>()
            .map_err(|error| ScenarioError::new("topology", error))?;
        let network = Network::new(topology, scenario.conditions, seed)
            .map_err(|error| ScenarioError::new("conditions", error))?;
        let options = DriverOptions {
            transport: scenario.transport,
            encode: run_options.encode,
            record: run_options.record,
            circuits: scenario.homes.is_some(),
            ..DriverOptions::default()
        };
        let mut experiment = Self {
            name: run_options.name,
            scenario,
            seed,
            seed_number,
            driver: Driver::new(network, options),
            apps,
            prices: scenario
                .prices
                .map(|prices| ProviderPrices::new(prices, nodes, &seed)),
            agenda: BTreeMap::new(),
            sequence: 0,
            broken: Vec::new(),
            broken_total: 0,
            dead: VecDeque::new(),
            watching: false,
        };
        experiment.begin(nodes);
        Ok(experiment)
    }

    fn begin(&mut self, nodes: usize) {
        if let Some(homes) = self.scenario.homes {
            self.hide(homes, nodes);
        } else {
            let mut rng = self.seed.derive("contacts", 0).rng();
            for node in 1..nodes {
                for contact in (0..node).sample(&mut rng, self.scenario.contacts) {
                    self.driver.keep(node, contact);
                }
            }
        }
        for node in 0..nodes {
            let host = self.host(node, 0);
            self.driver.start(node, host);
        }
        self.name_helpers();
        self.set_prices(0..nodes);
        for app in 0..self.apps.len() {
            self.begin_programs(app, nodes);
        }
        for (index, fault) in self.scenario.faults.iter().enumerate() {
            self.schedule(at(fault.at_s), Action::Fault(index));
        }
        self.schedule(Time::ZERO + CHECK, Action::Check);
        self.await_attached(at(self.scenario.app.attach_s.1));
    }

    /// Schedules the actions of one application's programs.
    fn begin_programs(&mut self, app: usize, nodes: usize) {
        self.schedule(DEPLOY, Action::Deploy(app));
        self.schedule(ATTACH_SOURCE, Action::AttachSource(app));
        let settings = &self.scenario.app;
        let root = self.apps[app].programs.root;
        let mut rng = self.seed.derive("attach", app as u64).rng();
        for node in (0..nodes).filter(|&node| node != root) {
            let attaches = rng.random_bool(settings.sinks) && self.has_programs(node);
            let (from, until) = settings.attach_s;
            let when = at(from + (until - from) * rng.random::<f64>());
            if attaches {
                self.apps[app].measure.wanted[node] = true;
                self.schedule(when, Action::AttachSink(app, node));
            }
        }
        if settings.rate > 0.0 {
            self.schedule(at(settings.publish_s.0), Action::Publish(app));
        }
    }

    fn host(&self, node: usize, boots: u64) -> OverlayNode {
        let seed = self.seed.derive("node", node as u64);
        let mut config = OverlayConfig::default();
        config.probe.datagram.enabled = self.scenario.datagrams;
        config.site.cap = self.scenario.app.cap;
        config.overlay.is_cap_strict = true;
        config.site.cost_price = self.scenario.app.cost_price;
        config.site.secret = seed.derive("secret", 0).bytes();
        OverlayNode::new(config, Contact::bare(id_of(node)), &seed, boots)
    }

    /// Runs to the end of the scenario. Errors: an invalid fault.
    fn finish(&mut self) -> Result<(), ScenarioError> {
        let end = Time::from_secs(u64::from(self.scenario.duration_s));
        while let Some((&(when, _), _)) = self.agenda.first_key_value() {
            if when > end {
                break;
            }
            self.run_until(when);
            if let Some((_, due)) = self.agenda.pop_first() {
                self.on_due(due)?;
                self.dispatch_events();
            }
        }
        self.run_until(end);
        self.final_checks();
        Ok(())
    }

    fn run_until(&mut self, until: Time) {
        while self.driver.step(until) {
            self.dispatch_events();
        }
    }

    /// Passes the nodes' events to their programs.
    fn dispatch_events(&mut self) {
        let mut broken = Vec::new();
        while let Some((node, event)) = self.driver.poll_event() {
            let Some(app) = self.apps.iter().position(|app| app.programs.owns(&event)) else {
                continue;
            };
            let programs = &mut self.apps[app].programs;
            let again = programs.on_event(&mut self.driver, node, event, &mut broken);
            let when = self.driver.now() + RETRY;
            match again {
                Some(Retry::Source) => self.schedule(when, Action::AttachSource(app)),
                Some(Retry::Sink(node)) => self.schedule(when, Action::AttachSink(app, node)),
                None => {}
            }
        }
        self.report_violations(broken);
    }

    fn schedule(&mut self, when: Time, due: Action) {
        self.sequence += 1;
        self.agenda.insert((when, self.sequence), due);
    }

    fn on_due(&mut self, due: Action) -> Result<(), ScenarioError> {
        match due {
            Action::Deploy(app) => self.apps[app].programs.deploy(&mut self.driver),
            Action::AttachSource(app) => self.apps[app].programs.attach_source(&mut self.driver),
            Action::AttachSink(app, node) => {
                let Application { programs, measure } = &mut self.apps[app];
                if measure.wanted[node] {
                    programs.attach_sink(&mut self.driver, node);
                }
            }
            Action::Publish(app) => {
                let settings = &self.scenario.app;
                if let Some(when) = self.apps[app].publish(&mut self.driver, settings) {
                    self.schedule(when, Action::Publish(app));
                }
            }
            Action::Fault(index) => self.on_fault(index)?,
            Action::Restart(nodes) => self.restart(&nodes),
            Action::Repair(cuts) => {
                for cut in cuts {
                    self.driver.repair(cut);
                }
                self.await_attached(self.driver.now());
            }
            Action::Churn => self.churn(),
            Action::PriceSettled => {
                for Application { programs, measure } in &mut self.apps {
                    measure.after_price(&self.driver, programs.overlay);
                }
            }
            Action::Check => self.on_check(),
            Action::Watch => self.on_watch(),
        }
        Ok(())
    }

    fn on_check(&mut self) {
        let now = self.driver.now();
        let overloads = self.overloaded_helpers();
        let checks = self.apps.iter_mut().map(|app| app.observe(&self.driver));
        let broken = checks.flatten().chain(overloads).collect();
        self.report_violations(broken);
        self.schedule(now + CHECK, Action::Check);
    }

    /// Starts timing, from `since`, how long all members take to attach.
    fn await_attached(&mut self, since: Time) {
        for app in &mut self.apps {
            app.measure.await_attached(since);
        }
        self.begin_watch(since);
    }

    fn begin_watch(&mut self, since: Time) {
        if !self.watching {
            self.watching = true;
            self.schedule(since, Action::Watch);
        }
    }

    fn on_watch(&mut self) {
        let watching = self.apps.iter_mut().map(|app| app.watch(&self.driver));
        // Avoid `any`, which would short-circuit: every application must be polled.
        self.watching = watching.fold(false, |any, one| any | one);
        if self.watching {
            self.schedule(self.driver.now() + WATCH, Action::Watch);
        }
    }

    /// Reports the defects that the driver detected. The periodic checks have just run.
    fn final_checks(&mut self) {
        let defects: Vec<Violation> = self
            .driver
            .defects()
            .iter()
            .map(|defect| Violation {
                node: defect.node,
                sentence: defect.sentence,
                expected: format!("no breach at {:?}", defect.at),
                got: defect.got.clone(),
            })
            .collect();
        self.report_violations(defects);
    }

    fn report_violations(&mut self, broken: Vec<Violation>) {
        for broken in broken {
            self.broken_total += 1;
            if self.broken.len() >= BROKEN_MAX {
                continue;
            }
            let show = |bytes: &[u8]| match OverlayNode::decode(bytes) {
                Ok(message) => format!("{message:?}"),
                Err(error) => error.to_string(),
            };
            let (name, seed) = (self.name, self.seed_number);
            self.broken.push(Failure {
                test: name.to_owned(),
                seed,
                at: self.driver.now(),
                node: broken.node,
                sentence: broken.sentence.to_owned(),
                expected: broken.expected,
                got: broken.got,
                recent: self.driver.trace.recent(broken.node, show),
                replay: format!(
                    "opus-testnet run testnet/scenarios/{name}.toml --seed {seed} --out out/"
                ),
            });
        }
    }

    /// The outcome of a finished run.
    fn into_outcome(self) -> Outcome {
        let mut outcomes = self.apps.iter().map(|app| app.outcome(&self.driver));
        let mut outcome = outcomes.next().unwrap_or_default();
        outcome.others = outcomes.map(|other| other.figures).collect();
        outcome.virtual_s = self.scenario.duration_s;
        outcome.broken = self.broken;
        outcome.broken_total = self.broken_total;
        outcome.trace = self.driver.trace.recorded().map(<[u8]>::to_vec);
        outcome
    }
}

/// Converts seconds since the start to a time.
fn at(seconds: f64) -> Time {
    Time::ZERO + Duration::from_secs_f64(seconds.max(0.0))
}

/// Rounds down to a whole number. Negative values give zero.
fn whole(value: f64) -> u64 {
    to_count((value + 1e-9).floor().max(0.0)) as u64
}

#[cfg(test)]
mod tests;
