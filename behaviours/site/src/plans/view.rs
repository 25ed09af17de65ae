//! A read-only view of a plan.

use opus_core::NodeId;

use super::{Forecast, PlanTarget};

/// A plan as the node displays it.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanView {
    /// The plan's epoch. Later plans have higher epochs.
    pub epoch: u64,
    /// Number of relay nodes, including the source and the sinks.
    pub carriers: usize,
    /// Primary links, which carry first copies, as `(from, to)`.
    pub hot: Vec<(NodeId, NodeId)>,
    /// Standby links as `(from, to)`, with the best of each node first.
    pub standby: Vec<(NodeId, NodeId)>,
    /// Whether frames already follow the plan.
    pub followed: bool,
    /// Expected delivery to each sink.
    pub sinks: Vec<Forecast>,
    /// The target, if link prices made it worthwhile to exceed the promise.
    pub aim: Option<PlanTarget>,
}
