//! A multicast flow, and the result of planning it.

use crate::{
    flow::{Plan, Reach},
    network::{Flow, Network},
    paths::remaining_to_any,
    plan::Goal,
};

/// Maximum outgoing neighbours of a node in a plan, and maximum incoming ones. One message can list
/// this many.
pub const NEIGHBOURS_MAX: usize = 32;

/// A flow from one source to many sinks. Nodes are indices.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sinks<'a> {
    /// The source node.
    pub source: usize,
    /// The sink nodes, in any order.
    pub sinks: &'a [usize],
    /// Maximum delay of a frame, milliseconds; may be infinite.
    pub deadline_ms: f64,
}

/// A plan with a forecast for each sink.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MulticastPlan {
    /// The plan for all nodes.
    pub plan: Plan,
    /// In the order of the flow's sinks.
    pub sinks: Vec<SinkForecast>,
}

/// The predicted delivery to one sink.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SinkForecast {
    /// The node.
    pub sink: usize,
    /// Lower bound of the fraction of frames that arrive in time.
    pub predicted: f64,
    /// Upper bound of that fraction if all links were used. No plan achieves more.
    pub attainable: f64,
    /// Whether `predicted` meets the target.
    pub feasible: bool,
}

impl Sinks<'_> {
    /// The minimum delays that the nodes of `plan` need to apply the standard rule.
    ///
    /// A node's *remaining* is its minimum delay to any sink over links of the plan. A copy is
    /// worth sending while it can reach one sink in time. Panics without sinks, and if a node or
    /// link is out of range.
    pub fn reach<'a>(&self, network: &'a Network, plan: &Plan) -> Reach<'a> {
        let standby = plan.standby.iter().flat_map(|at| at.links.iter().copied());
        let mut used = vec![false; network.links().len()];
        for link in plan.hot.iter().map(|hot| hot.link).chain(standby) {
            used[link] = true;
        }
        Reach {
            remaining_ms: remaining_to_any(network, self.sinks, |link| used[link]),
            ..Reach::new(network, self.to(self.sinks[0]))
        }
    }

    pub(super) const fn to(&self, destination: usize) -> Flow {
        Flow {
            source: self.source,
            destination,
            deadline_ms: self.deadline_ms,
        }
    }
}

impl SinkForecast {
    pub(super) fn new(sink: usize, predicted: f64, attainable: f64, goal: Goal) -> Self {
        Self {
            sink,
            predicted,
            attainable: attainable.max(predicted),
            feasible: predicted >= goal.target,
        }
    }
}
