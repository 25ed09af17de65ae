//! The TOML format of scenarios with `kind = "dicast"`.

use serde::{Deserialize, Serialize};

use super::DicastExpect;
use crate::ci::CiOverrides;

/// Maximum number of nodes.
const NODES_MAX: usize = 100_000;

/// Maximum number of keys, excluding the member count and the marks.
const KEYS_MAX: usize = 32;

/// A dicast scenario. Times are virtual seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DicastScenario {
    /// Always `dicast`.
    pub kind: String,
    /// File name without directory and extension.
    pub name: String,
    /// The claim that the scenario tests, in one sentence.
    pub claim: String,
    /// Nodes.
    pub nodes: usize,
    /// Network sizes to run instead of `nodes`. Traffic is compared with that of the first size.
    #[serde(default)]
    pub sizes: Vec<usize>,
    /// Duration of the run.
    pub duration_s: u32,
    /// Seeds to run.
    pub seeds: Vec<u64>,
    /// Window in which all nodes start.
    pub start_s: f64,
    /// Fraction of datagrams lost.
    pub loss: f64,
    /// Delay variation as a fraction of the delay.
    pub jitter: f64,
    /// Fraction of datagrams duplicated.
    #[serde(default)]
    pub duplicate: f64,
    /// Fraction of datagrams delayed so that later ones overtake them.
    #[serde(default)]
    pub reorder: f64,
    /// Maximum clock drift. If it is positive, clocks also differ by up to an hour.
    #[serde(default)]
    pub skew_ppm: u32,
    /// Fraction of nodes that cannot be dialled.
    #[serde(default)]
    pub unreachable: f64,
    /// Fraction of nodes that send forged values in their heartbeats.
    #[serde(default)]
    pub liars: f64,
    /// Agents that misreport.
    #[serde(default)]
    pub lying_agents: Option<MisreportingAgents>,
    /// Whether deputies audit their agents, as they do in real nodes.
    #[serde(default)]
    pub audits: bool,
    /// Whether a node that requests seeds receives two running nodes, as if it were connected to
    /// them.
    #[serde(default)]
    pub neighbours: bool,
    /// Whether nodes start without seeds and find each other only through the directory.
    #[serde(default)]
    pub strangers: bool,
    /// Number of load-like keys. Only the first is checked.
    #[serde(default = "one")]
    pub keys: usize,
    /// Tolerance of these keys: the maximum half width of an aggregate. A load is about 1.
    #[serde(default = "eps")]
    pub eps: f32,
    /// Window in which traffic and accuracy are measured.
    pub steady_s: (u64, u64),
    /// Window in which one eager and one lazy mark are set per second.
    pub marks_s: Option<(u64, u64)>,
    /// Start, end and load increase per second for the tenth of all nodes closest to one region.
    pub surge: Option<(u64, u64, f64)>,
    /// Start, end and load increase per second for all nodes.
    pub drift: Option<(u64, u64, f64)>,
    /// Silent crashes.
    #[serde(default)]
    pub crashes: Vec<Crash>,
    /// Temporary network cuts.
    #[serde(default)]
    pub cuts: Vec<Cut>,
    /// Nodes that stall.
    #[serde(default)]
    pub pauses: Option<Pauses>,
    /// Nodes that leave and rejoin.
    #[serde(default)]
    pub churn: Option<ChurnSettings>,
    /// Public nodes that restart.
    #[serde(default)]
    pub restarts: Option<Restarts>,
    /// Labelled sites whose nodes must be co-located.
    #[serde(default)]
    pub sites: Option<Sites>,
    /// Bounds on the results.
    #[serde(default)]
    pub expect: DicastExpect,
    /// Reduced settings for CI.
    #[serde(default)]
    pub ci: Option<CiOverrides>,
}

const fn one() -> usize {
    1
}

const fn eps() -> f32 {
    0.01
}

/// Nodes that crash.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Crash {
    /// Time of the crash.
    pub at_s: u64,
    /// Fraction of live nodes that crash, 0 to 1.
    pub share: f64,
    /// Whether the crash hits the nodes closest to one region instead of random nodes.
    #[serde(default)]
    pub by_region: bool,
}

/// A temporary network cut.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cut {
    /// Start time.
    pub at_s: u64,
    /// Duration.
    pub for_s: u64,
    /// Fraction of nodes affected, 0 to 1.
    pub share: f64,
    /// The links to cut.
    pub kind: CutKind,
    /// Repeat interval, with new nodes each time. Zero disables repetition.
    #[serde(default)]
    pub every_s: u64,
    /// Time at which repetition stops.
    #[serde(default)]
    pub until_s: u64,
}

/// The links that a cut affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CutKind {
    /// Both directions between the sampled nodes and all others.
    Side,
    /// Like `Side`, with the nodes closest to one region.
    Region,
    /// One direction only, from each sampled node to one of its peers.
    OneWay,
}

/// Recurring stalls.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pauses {
    /// Time of the first stall.
    pub from_s: u64,
    /// Time at which stalls stop.
    pub until_s: u64,
    /// Interval between stalls. Each stall hits newly sampled nodes.
    pub every_s: u64,
    /// Fraction of nodes that stall, 0 to 1.
    pub share: f64,
    /// Duration of a stall.
    pub for_s: f64,
}

/// Nodes that leave or crash, and come back as a new incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChurnSettings {
    /// Start of the departure window.
    pub from_s: u64,
    /// End of the departure window, exclusive.
    pub until_s: u64,
    /// Fraction of all nodes that depart per minute.
    pub per_min: f64,
    /// Range of the downtime, sampled uniformly.
    pub away_s: (f64, f64),
    /// Fraction of departures that are silent crashes. The other nodes leave gracefully.
    pub crash: f64,
}

/// A rolling restart of public nodes, as during an upgrade. Nodes alternate between leaving
/// gracefully and crashing.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restarts {
    /// Time of the first restart.
    pub from_s: u64,
    /// Number of restarts.
    pub count: u64,
    /// Interval between restarts.
    pub apart_s: u64,
    /// Downtime of each node.
    pub away_s: u64,
}

/// Sites whose nodes share a label.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sites {
    /// Number of sites.
    pub count: usize,
    /// Minimum site size. Sizes are log-uniform.
    pub least: usize,
    /// Maximum site size.
    pub most: usize,
    /// Fraction of sites whose nodes are scattered. The others are concentrated around one region.
    pub scattered: f64,
}

/// Level-1 agents that overstate the load of their cluster.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MisreportingAgents {
    /// Time at which they start misreporting.
    pub at_s: u64,
    /// Fraction of the agents whose parent is another node, 0 to 1. At least one agent is chosen.
    pub share: f64,
}

/// An invalid scenario field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct DicastScenarioError {
    field: &'static str,
    problem: String,
}

impl DicastScenarioError {
    pub(super) const fn new(field: &'static str, problem: String) -> Self {
        Self { field, problem }
    }
}

impl DicastScenario {
    /// Parses a scenario. Errors: invalid TOML, a missing key or an unknown key.
    pub fn from_toml(text: &str) -> Result<Self, DicastScenarioError> {
        toml::from_str(text).map_err(|error| DicastScenarioError::new("file", error.to_string()))
    }

    /// Whether `text` declares this kind of scenario.
    pub fn matches_kind(text: &str) -> bool {
        let table = text.parse::<toml::Table>();
        table.is_ok_and(|table| table.get("kind").and_then(toml::Value::as_str) == Some("dicast"))
    }

    /// Applies the `[ci]` settings, if any, and returns a description of each change. Errors:
    /// `ci.without` names an unknown expectation.
    pub fn shrink(&mut self) -> Result<Vec<String>, DicastScenarioError> {
        let Some(small) = self.ci.clone() else {
            return Ok(Vec::new());
        };
        let mut changes = Vec::new();
        if let Some(nodes) = small.nodes {
            changes.push(format!("{nodes} nodes instead of {}", self.nodes));
            self.nodes = nodes;
        }
        if let Some(sizes) = &small.sizes {
            changes.push(format!("sizes {sizes:?} instead of {:?}", self.sizes));
            self.sizes.clone_from(sizes);
        }
        let applied = small.apply(&mut self.seeds, &mut self.expect);
        changes.extend(applied.map_err(|problem| DicastScenarioError::new("ci.without", problem))?);
        Ok(changes)
    }

    /// Returns the network sizes to run.
    pub fn all_sizes(&self) -> Vec<usize> {
        if self.sizes.is_empty() {
            vec![self.nodes]
        } else {
            self.sizes.clone()
        }
    }

    /// Validates the scenario. Errors: a value is out of range.
    pub fn check(&self) -> Result<(), DicastScenarioError> {
        let invalid =
            |field, problem: &str| Err(DicastScenarioError::new(field, problem.to_owned()));
        let fits = |nodes: &usize| (2..=NODES_MAX).contains(nodes);
        if !fits(&self.nodes) {
            return invalid("nodes", "must be between 2 and 100,000");
        }
        if !self.sizes.iter().all(fits) {
            return invalid("sizes", "must be between 2 and 100,000");
        }
        if !(1..=86_400).contains(&self.duration_s) {
            return invalid("duration_s", "must be between 1 s and one day");
        }
        if !(0.0..=f64::from(self.duration_s)).contains(&self.start_s) {
            return invalid("start_s", "must be within the duration");
        }
        if !(0.0..1.0).contains(&self.loss) || !(0.0..1.0).contains(&self.jitter) {
            return invalid("loss", "loss and jitter must be at least 0 and below 1");
        }
        if self.seeds.is_empty() {
            return invalid("seeds", "must not be empty");
        }
        if self.steady_s.0 >= self.steady_s.1 {
            return invalid("steady_s", "ends before it begins");
        }
        if !(1..=KEYS_MAX).contains(&self.keys) {
            return invalid("keys", "must be between 1 and 32");
        }
        if self.skew_ppm > crate::driver::SKEW_PPM_MAX.unsigned_abs() {
            return invalid("skew_ppm", "must be at most 100,000");
        }
        self.check_shares()?;
        self.check_faults()
    }

    fn check_shares(&self) -> Result<(), DicastScenarioError> {
        let invalid =
            |field, problem: &str| Err(DicastScenarioError::new(field, problem.to_owned()));
        let alone = [
            ("duplicate", self.duplicate),
            ("reorder", self.reorder),
            ("unreachable", self.unreachable),
            ("liars", self.liars),
        ];
        let pauses = self.pauses.iter().map(|it| ("pauses", it.share));
        let churn = self.churn.iter().map(|it| ("churn", it.crash));
        let crashes = self.crashes.iter().map(|it| ("crashes", it.share));
        let cuts = self.cuts.iter().map(|it| ("cuts", it.share));
        let sites = self.sites.iter().map(|it| ("sites", it.scattered));
        let agents = self.lying_agents.iter();
        let agents = agents.map(|it| ("lying_agents", it.share));
        let shares = alone.into_iter().chain(pauses).chain(churn).chain(agents);
        for (field, share) in shares.chain(crashes).chain(cuts).chain(sites) {
            if !(0.0..=1.0).contains(&share) {
                return invalid(field, "fractions must be between 0 and 1");
            }
        }
        Ok(())
    }

    fn check_faults(&self) -> Result<(), DicastScenarioError> {
        let invalid =
            |field, problem: &str| Err(DicastScenarioError::new(field, problem.to_owned()));
        if self.cuts.iter().any(|it| it.for_s == 0) {
            return invalid("cuts", "for_s must be at least 1");
        }
        if let Some(pauses) = &self.pauses
            && (pauses.every_s == 0 || !(0.001..=3_600.0).contains(&pauses.for_s))
        {
            return invalid(
                "pauses",
                "every_s must be at least 1, and for_s between 1 ms and one hour",
            );
        }
        if self.restarts.is_some_and(|it| it.away_s < 5) {
            return invalid("restarts", "away_s must be at least 5");
        }
        if let Some(sites) = &self.sites
            && (sites.least == 0 || sites.most < sites.least)
        {
            return invalid("sites", "`min` must be between 1 and `max`");
        }
        if let Some(churn) = &self.churn {
            if !(0.0..=60.0).contains(&churn.per_min) {
                return invalid("churn", "per_min must be between 0 and 60");
            }
            let (min, max) = churn.away_s;
            if !(5.0..=86_400.0).contains(&min) || !(min..=86_400.0).contains(&max) {
                return invalid("churn", "away_s must be between 5 s and one day");
            }
            if churn.from_s >= churn.until_s {
                return invalid("churn", "ends before it begins");
            }
        }
        Ok(())
    }

    pub(super) fn is_steady(&self, second: u64) -> bool {
        second > self.steady_s.0 && second <= self.steady_s.1
    }

    pub(super) fn is_marked(&self, second: u64) -> bool {
        // Leave time for the last marks to propagate.
        self.marks_s
            .is_some_and(|(from, to)| (from..to.saturating_sub(4)).contains(&second))
    }

    pub(super) fn is_marked_soon(&self, second: u64) -> bool {
        self.marks_s
            .is_some_and(|(from, to)| (from..to).contains(&second))
    }
}

impl Cut {
    /// Whether it begins at this second.
    pub(super) fn begins(&self, second: u64) -> bool {
        if second <= self.at_s || self.every_s == 0 {
            return second == self.at_s;
        }
        second < self.until_s && (second - self.at_s).is_multiple_of(self.every_s)
    }
}

impl Pauses {
    /// Whether a stall begins at this second.
    pub(super) fn begin(&self, second: u64) -> bool {
        (self.from_s..self.until_s).contains(&second)
            && (second - self.from_s).is_multiple_of(self.every_s)
    }
}
