//! The TOML format of overlay scenarios. Each file tests one claim.
//!
//! ```toml
//! name = "first-light"
//! claim = "every member receives every frame"
//! topology = "transit-stub"          # or "matrix FILE", "ts600 FILE"
//! nodes = 30                         # of a matrix: all rows, if not given
//! duration_s = 60
//! seeds = [1, 2, 3]
//!
//! [app]
//! alpha = 1.5
//! reliability = 1.0
//! rate = 20.0
//! payload = 256
//!
//! [[faults]]
//! at_s = 30.0
//! kind = "crash"
//! share = 0.1
//!
//! [expect]
//! violators_end = 0
//! delivered = 1.0
//! ```
//!
//! Unknown keys are rejected with their line number. Node 0 is the source and the root of the tree.
//! With `apps = 2`, a second copy of `[app]` runs on the same nodes with its source at node 1.

mod fault;

use opus_net::Conditions;
use serde::{Deserialize, Serialize};

pub use self::fault::{FaultKind, ScheduledFault};
pub use crate::driver::Transport;
use crate::{
    ci::CiOverrides,
    expect::{Bound, Expect, field},
    experiment::{self, Delays},
    file::DEFAULT_KIND,
    kind::{RunOptions, ScenarioError, ScenarioKind, ensure, within},
    outcome::Outcome,
    rounding::to_count,
};

/// Maximum number of nodes.
pub const NODES_MAX: usize = 12_000;
/// Maximum duration: one day.
pub const DURATION_S_MAX: u32 = 86_400;
/// Maximum utility of the stream per sink.
const WORTH_MAX: f64 = 1e6;
/// Maximum frames per second of a source.
pub const RATE_MAX: f64 = 10_000.0;
/// Maximum payload size, which is the relay's limit.
pub const PAYLOAD_MAX: usize = 64 << 10;
/// Minimum payload size. The payload holds the frame number that receivers check.
pub const PAYLOAD_MIN: usize = 8;
/// Maximum knob value.
pub const KNOB_MAX: f64 = 16.0;
/// Valid range of the cost factor for links within a provider.
const INSIDE: std::ops::RangeInclusive<f64> = 0.001..=10.0;
/// Maximum number of applications.
pub const APPS_MAX: usize = 16;
/// Maximum number of faults.
pub const LIST_MAX: usize = 1_000;

/// An overlay scenario.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// Source of the delays between nodes.
    pub topology: Topology,
    /// The contents of the file that `topology` names. The caller reads it.
    #[serde(skip)]
    pub delays: Delays,
    /// Number of nodes. For a matrix, the default is all rows.
    pub nodes: Option<usize>,
    /// Virtual seconds.
    pub duration_s: u32,
    /// Jitter, loss and capacity of the links.
    #[serde(default)]
    pub conditions: Conditions,
    /// How messages travel.
    #[serde(default)]
    pub transport: Transport,
    /// Whether delays to unconnected peers are measured by datagram. Otherwise nodes dial, as in a
    /// private network.
    #[serde(default = "yes")]
    pub datagrams: bool,
    /// Bootstrap contacts per node, sampled from the nodes with lower indices.
    #[serde(default = "contacts")]
    pub contacts: usize,
    /// Nodes behind home routers.
    pub homes: Option<Homes>,
    /// Provider prices of the links.
    pub prices: Option<ProviderSettings>,
    /// Number of applications, 1 to 16. Application n has its source at node n. The expectations
    /// apply to each.
    #[serde(default = "one")]
    pub apps: usize,
    /// Settings of each application.
    #[serde(default)]
    pub app: App,
    /// Scheduled faults.
    #[serde(default)]
    pub faults: Vec<ScheduledFault>,
}

/// The source of a scenario's delays.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Topology {
    /// A transit-stub topology generated from the seed and sized for the number of nodes.
    TransitStub,
    /// A square matrix of round trips in milliseconds.
    Matrix(String),
    /// A GT-ITM graph. Nodes are placed at routers chosen by the seed.
    Ts600(String),
}

/// Nodes that cannot be dialled, including the sources. Only they run programs; public nodes relay.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Homes {
    /// Fraction of nodes, 0 to 0.95.
    pub share: f64,
    /// Maximum overlays for which a public node relays at a time.
    pub helped_max: usize,
}

/// Network providers. The seed assigns each node to one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProviderSettings {
    /// Number of providers, 1 to 1,000.
    pub providers: u32,
    /// Cost of a link within a provider as a multiple of its round trip, 0.001 to 10. A link
    /// between providers costs its round trip.
    pub inside: f64,
}

/// One application: node 0 sends, the others receive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct App {
    /// The knob of the LAST tree, 1 to 16. With `inf`, members use the largest valid knob and the
    /// bound is not checked.
    pub alpha: f64,
    /// Stretch bound, 1 to 16. If set, the overlay is a k-spanner, every node may send, and `alpha`
    /// is ignored.
    pub k: Option<f64>,
    /// Maximum children per node.
    pub cap: u8,
    /// Target fraction of frames delivered. 1 selects the complete class.
    pub reliability: f64,
    /// Delivery deadline in the timed class.
    pub deadline_ms: u32,
    /// Utility per second of the complete, undelayed stream to one sink.
    pub worth: f64,
    /// Price per second of one millisecond of link cost. With zero, the spec alone determines the
    /// redundancy.
    pub cost_price: f64,
    /// Window in which sinks attach, at uniformly random times.
    pub attach_s: (f64, f64),
    /// Fraction of nodes with a sink.
    pub sinks: f64,
    /// Frames per second. Zero disables publishing.
    pub rate: f64,
    /// Bytes of a frame.
    pub payload: usize,
    /// Window in which the source sends. It must end at least 5 s before the run does.
    pub publish_s: (f64, f64),
    /// Time before which frames do not count as due, so that links can be measured and planned
    /// first.
    pub counted_s: f64,
}

impl Default for App {
    fn default() -> Self {
        Self {
            alpha: 1.5,
            k: None,
            cap: 12,
            reliability: 1.0,
            deadline_ms: 1_000,
            worth: 1.0,
            cost_price: 0.0,
            attach_s: (2.0, 5.0),
            sinks: 1.0,
            rate: 0.0,
            payload: 256,
            publish_s: (0.0, 0.0),
            counted_s: 0.0,
        }
    }
}

fn contacts() -> usize {
    3
}

pub(crate) fn one() -> usize {
    1
}

const fn yes() -> bool {
    true
}

impl ScenarioKind for Scenario {
    type Outcome = Outcome;

    const KIND: &str = DEFAULT_KIND;
    const INVARIANTS: &[&str] = &["invariants"];

    fn check(&self) -> Result<(), ScenarioError> {
        let nodes = self.nodes.unwrap_or(NODES_MAX);
        within("nodes", nodes, 2..=NODES_MAX)?;
        let given = self.nodes.is_some() || matches!(self.topology, Topology::Matrix(_));
        ensure(given, "nodes", "must be given except for a matrix")?;
        within("duration_s", self.duration_s, 1..=DURATION_S_MAX)?;
        within("contacts", self.contacts, 1..=64)?;
        within("apps", self.apps, 1..=APPS_MAX.min(nodes))?;
        let conditions = self.conditions.checked();
        conditions.map_err(|error| ScenarioError::new("conditions", error))?;
        if let Some(homes) = self.homes {
            within("share", homes.share, 0.0..=0.95)?;
        }
        if let Some(prices) = self.prices {
            within("providers", prices.providers, 1..=1_000)?;
            within("inside", prices.inside, INSIDE)?;
        }
        self.app.check(f64::from(self.duration_s))?;
        within("faults", self.faults.len(), 0..=LIST_MAX)?;
        for fault in &self.faults {
            let priced = fault.kind != FaultKind::Price || self.prices.is_some();
            ensure(priced, "prices", "must be given if a fault changes them")?;
            fault.check(self.duration_s, nodes)?;
        }
        Ok(())
    }

    fn run(&self, seed: u64, options: RunOptions<'_>) -> Result<Outcome, ScenarioError> {
        self.check()?;
        experiment::run(self, seed, options)
    }

    fn resize(&mut self, nodes: usize) -> bool {
        self.nodes = Some(nodes);
        true
    }

    fn shrink(&mut self, ci: &CiOverrides, _: &mut Expect) -> Result<Vec<String>, ScenarioError> {
        ensure(ci.sizes.is_none(), "sizes", "apply only to dicast")?;
        Ok(Vec::new())
    }

    /// Some figures have only one sensible direction, and need no suffix.
    fn bounds(&self, key: &str, limit: f64) -> Vec<Bound> {
        Vec::from_iter(match key {
            "violators_end" | "unattached_end" | "duplicates" | "gaps_told" | "rdp_max" => {
                Some(Bound::at_most(key, key, limit))
            }
            "delivered" | "pairs_within" => Some(Bound::at_least(key, key, limit)),
            "delivered_each" => Some(Bound::at_least(key, "delivered_least", limit)),
            _ => Bound::parse(key, limit),
        })
    }

    /// The [`crate::outcome::OverlayFigures`], with one value per application.
    fn figure(&self, outcome: &Outcome, name: &str) -> Option<Vec<f64>> {
        if name == "invariants" {
            return Some(vec![outcome.broken_total as f64]);
        }
        let mut values = field(&outcome.figures, name)?;
        for figures in &outcome.others {
            values.extend(field(figures, name)?);
        }
        Some(values)
    }

    fn violations(outcome: &Outcome) -> Vec<String> {
        outcome.broken.iter().map(ToString::to_string).collect()
    }
}

impl App {
    /// The number of the first frame that counts as due.
    pub(crate) fn counted_from(&self) -> u64 {
        let before_s = (self.counted_s - self.publish_s.0).max(0.0);
        to_count((before_s * self.rate).ceil()) as u64
    }

    fn check(&self, duration_s: f64) -> Result<(), ScenarioError> {
        let unbounded = self.alpha.total_cmp(&f64::INFINITY).is_eq();
        let alpha = unbounded || (1.0..=KNOB_MAX).contains(&self.alpha);
        ensure(alpha, "alpha", "must be 1 to 16, or inf")?;
        within("k", self.k.unwrap_or(KNOB_MAX), 1.0..=KNOB_MAX)?;
        within("cap", self.cap, 1..=64)?;
        within("reliability", self.reliability, 0.0..=1.0)?;
        within("worth", self.worth, 0.001..=WORTH_MAX)?;
        let price = self.cost_price >= 0.0 && self.cost_price.is_finite();
        ensure(price, "cost_price", "must be 0 or more")?;
        within("deadline_ms", self.deadline_ms, 1..=60_000)?;
        let sinks = self.sinks > 0.0 && self.sinks <= 1.0;
        ensure(sinks, "sinks", "must be above 0, at most 1")?;
        within("rate", self.rate, 0.0..=RATE_MAX)?;
        within("payload", self.payload, PAYLOAD_MIN..=PAYLOAD_MAX)?;
        let attach = window(self.attach_s, duration_s);
        ensure(attach, "attach_s", "must ascend within the duration")?;
        let drained = self.rate <= 0.0 || self.publish_s.1 + 5.0 <= duration_s;
        ensure(
            window(self.publish_s, duration_s) && drained,
            "publish_s",
            "must be ascending and end at least 5 s before the run does",
        )?;
        within("counted_s", self.counted_s, 0.0..=self.publish_s.1)
    }
}

impl TryFrom<String> for Topology {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text
            .split_once(' ')
            .map_or((text.as_str(), ""), |(kind, file)| (kind, file.trim()))
        {
            ("transit-stub", "") => Ok(Self::TransitStub),
            ("matrix", file) if !file.is_empty() => Ok(Self::Matrix(file.to_owned())),
            ("ts600", file) if !file.is_empty() => Ok(Self::Ts600(file.to_owned())),
            _ => Err("topology must be \"transit-stub\", \"matrix FILE\" or \"ts600 FILE\"".into()),
        }
    }
}

fn window((from, until): (f64, f64), duration_s: f64) -> bool {
    0.0 <= from && from <= until && until <= duration_s
}

#[cfg(test)]
mod tests;
