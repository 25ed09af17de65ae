//! The TOML format of scenarios with `kind = "dicast"`.

use serde::{Deserialize, Serialize};

use super::{DicastOutcome, figures};
use crate::{
    ci::CiOverrides,
    driver::SKEW_PPM_MAX,
    expect::{Bound, Expect},
    kind::{RunOptions, ScenarioError, ScenarioKind, below_one, ensure, within},
};

/// Maximum number of nodes.
const NODES_MAX: usize = 100_000;

/// Maximum number of keys, excluding the member count and the marks.
const KEYS_MAX: usize = 32;

/// A dicast scenario. Times are virtual seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DicastScenario {
    /// Nodes.
    pub nodes: usize,
    /// Network sizes to run instead of `nodes`. Traffic is compared with that of the first size.
    #[serde(default)]
    pub sizes: Vec<usize>,
    /// Duration of the run.
    pub duration_s: u32,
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
    #[serde(default = "crate::scenario::one")]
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
    pub pauses: Option<Pauses>,
    /// Nodes that leave and rejoin.
    pub churn: Option<ChurnSettings>,
    /// Public nodes that restart.
    pub restarts: Option<Restarts>,
    /// Labelled sites whose nodes must be co-located.
    pub sites: Option<Sites>,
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

impl ScenarioKind for DicastScenario {
    type Outcome = DicastOutcome;

    const KIND: &str = "dicast";
    const INVARIANTS: &[&str] = &["defects", "penalties", "commands_refused"];
    const USES_THREADS: bool = true;

    fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes, 2..=NODES_MAX)?;
        for &nodes in &self.sizes {
            within("sizes", nodes, 2..=NODES_MAX)?;
        }
        within("duration_s", self.duration_s, 1..=86_400)?;
        within("start_s", self.start_s, 0.0..=f64::from(self.duration_s))?;
        below_one("loss", self.loss)?;
        below_one("jitter", self.jitter)?;
        within("duplicate", self.duplicate, 0.0..=1.0)?;
        within("reorder", self.reorder, 0.0..=1.0)?;
        within("unreachable", self.unreachable, 0.0..=1.0)?;
        within("liars", self.liars, 0.0..=1.0)?;
        ensure(self.steady_s.0 < self.steady_s.1, "steady_s", "must ascend")?;
        within("keys", self.keys, 1..=KEYS_MAX)?;
        within("skew_ppm", self.skew_ppm, 0..=SKEW_PPM_MAX.unsigned_abs())?;
        self.check_faults()
    }

    fn run(&self, seed: u64, options: RunOptions<'_>) -> Result<DicastOutcome, ScenarioError> {
        self.check()?;
        super::run(self, seed, options)
    }

    fn resize(&mut self, nodes: usize) -> bool {
        self.nodes = nodes;
        true
    }

    fn shrink(&mut self, ci: &CiOverrides, _: &mut Expect) -> Result<Vec<String>, ScenarioError> {
        let Some(sizes) = &ci.sizes else {
            return Ok(Vec::new());
        };
        let old = std::mem::replace(&mut self.sizes, sizes.clone());
        Ok(vec![format!("sizes {sizes:?} instead of {old:?}")])
    }

    fn sizes(&self) -> Vec<Self> {
        if self.sizes.is_empty() {
            return vec![self.clone()];
        }
        let sized = |&nodes| Self {
            nodes,
            ..self.clone()
        };
        self.sizes.iter().map(sized).collect()
    }

    fn bounds(&self, key: &str, limit: f64) -> Vec<Bound> {
        Vec::from_iter(figures::bound(key, limit))
    }

    fn figure(&self, outcome: &DicastOutcome, name: &str) -> Option<Vec<f64>> {
        figures::figure(outcome, name)
    }

    fn figure_of_all(&self, outcomes: &[&DicastOutcome], name: &str) -> Option<Vec<f64>> {
        let seeds = outcomes.chunks(self.sizes.len().max(1));
        (name == "bytes_over_first").then(|| seeds.flat_map(figures::bytes_over_first).collect())
    }
}

impl DicastScenario {
    fn check_faults(&self) -> Result<(), ScenarioError> {
        for crash in &self.crashes {
            within("crashes.share", crash.share, 0.0..=1.0)?;
        }
        for cut in &self.cuts {
            within("cuts.share", cut.share, 0.0..=1.0)?;
            ensure(cut.for_s > 0, "cuts.for_s", "must be at least 1")?;
        }
        if let Some(pauses) = self.pauses {
            within("pauses.share", pauses.share, 0.0..=1.0)?;
            ensure(pauses.every_s > 0, "pauses.every_s", "must be at least 1")?;
            within("pauses.for_s", pauses.for_s, 0.001..=3_600.0)?;
        }
        if let Some(Restarts { away_s, .. }) = self.restarts {
            ensure(away_s >= 5, "restarts.away_s", "must be at least 5")?;
        }
        if let Some(sites) = self.sites {
            within("sites.least", sites.least, 1..=sites.most)?;
            within("sites.scattered", sites.scattered, 0.0..=1.0)?;
        }
        if let Some(agents) = self.lying_agents {
            within("lying_agents.share", agents.share, 0.0..=1.0)?;
        }
        if let Some(churn) = self.churn {
            within("churn.crash", churn.crash, 0.0..=1.0)?;
            within("churn.per_min", churn.per_min, 0.0..=60.0)?;
            let (min, max) = churn.away_s;
            within("churn.away_s", min, 5.0..=86_400.0)?;
            within("churn.away_s", max, min..=86_400.0)?;
            let lasts = churn.from_s < churn.until_s;
            ensure(lasts, "churn", "ends before it begins")?;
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
