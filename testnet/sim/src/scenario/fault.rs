//! The `[[faults]]` entries of an overlay scenario.

use opus_net::Conditions;
use serde::{Deserialize, Serialize};

use super::{INSIDE, KNOB_MAX};
use crate::kind::{ScenarioError, ensure, within};

/// A fault or a repair. It affects the listed nodes or a random fraction of the running nodes.
/// Sources are never sampled.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduledFault {
    /// Start time.
    pub at_s: f64,
    /// Kind of fault.
    pub kind: FaultKind,
    /// Indices of the affected nodes.
    #[serde(default)]
    pub nodes: Vec<usize>,
    /// Fraction of all nodes to sample instead.
    #[serde(default)]
    pub share: f64,
    /// Whether to prefer inner nodes of the tree, largest subtree first.
    #[serde(default)]
    pub inner: bool,
    /// Whether peers detect a crash only by timeout.
    #[serde(default)]
    pub silent: bool,
    /// Duration of a partition or crash. Zero disables automatic recovery.
    #[serde(default)]
    pub for_s: f64,
    /// New link conditions.
    pub conditions: Option<Conditions>,
    /// New knob value, 1 to 16.
    pub alpha: Option<f64>,
    /// Indices of the providers whose prices change.
    #[serde(default)]
    pub providers: Vec<u32>,
    /// New price that their nodes charge per link end, in milliseconds. At most 10,000.
    pub half_ms: Option<f64>,
    /// New cost factor for links within these providers, 0.001 to 10.
    pub inside: Option<f64>,
}

/// Kinds of [`ScheduledFault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// Nodes are killed.
    Crash,
    /// The listed crashed nodes restart, or all if none are listed. They keep only their identity.
    Restart,
    /// Nodes are cut off from the others. Traffic on connections is held.
    Partition,
    /// All cuts end.
    Heal,
    /// The links between the nodes and their parents are cut in both directions.
    CutParents,
    /// For `for_s` seconds, the fraction `share` of all nodes crashes per minute. Each restarts
    /// after ten seconds.
    Churn,
    /// Programs end their attachments.
    Detach,
    /// All links change.
    Conditions,
    /// The owner changes the knob.
    Tune,
    /// Providers change their prices.
    Price,
}

impl ScheduledFault {
    pub(super) fn check(&self, duration_s: u32, nodes: usize) -> Result<(), ScenarioError> {
        let duration_s = f64::from(duration_s);
        within("at_s", self.at_s, 0.0..=duration_s)?;
        within("for_s", self.for_s, 0.0..=duration_s)?;
        within("share", self.share, 0.0..=1.0)?;
        let known = self.nodes.iter().all(|&node| node < nodes);
        ensure(known, "nodes", "listed in a fault must exist")?;
        let some = self.share > 0.0 || !self.nodes.is_empty();
        let needs = match self.kind {
            FaultKind::Crash | FaultKind::Partition | FaultKind::CutParents | FaultKind::Detach => {
                some
            }
            FaultKind::Churn => self.share > 0.0 && self.for_s > 0.0,
            FaultKind::Conditions => self.conditions.is_some(),
            FaultKind::Tune => self.alpha.is_some(),
            FaultKind::Price => {
                let change = self.half_ms.is_some() || self.inside.is_some();
                !self.providers.is_empty() && change
            }
            FaultKind::Restart | FaultKind::Heal => true,
        };
        ensure(
            needs,
            "a fault",
            "lacks a key: a node fault needs nodes or a share, churn also for_s, conditions needs \
             conditions, tune needs alpha, and price needs providers and a price",
        )?;
        within("inside", self.inside.unwrap_or(1.0), INSIDE)?;
        within("half_ms", self.half_ms.unwrap_or(0.0), 0.0..=1e4)?;
        within("alpha", self.alpha.unwrap_or(1.0), 1.0..=KNOB_MAX)?;
        let conditions = self.conditions.unwrap_or_default().checked();
        conditions.map_err(|error| ScenarioError::new("conditions", error))?;
        Ok(())
    }
}
