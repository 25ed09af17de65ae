//! Degrades one link of a plan and measures how soon the source replans.
//!
//! All nodes are about equally far apart. The deadline allows two hops but no retransmission. The
//! cheapest plan therefore uses one direct link per sink, and frames lost on that link are missed
//! until the plan adds a second path.

use std::time::Duration;

use opus_apps::{AppKind, Spec};
use opus_core::{NodeId, Seed, Time};
use opus_model::Matrix;
use opus_net::{Conditions, Shape, Topology};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{
    Totals,
    node_network::NodeNetwork,
    outcome::{DriftRow, SinkRow},
};
use crate::kind::{ScenarioError, ensure, within};

/// Round trips between nodes, milliseconds.
const RTT_MS: std::ops::Range<f64> = 36.0..44.0;
const DEADLINE_MS: u32 = 54;
/// Warm-up before the link degrades, which lets the sinks measure their delivery rate.
const SETTLED: Duration = Duration::from_secs(30);
/// Interval at which the plan is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Settings of the link degradation trial.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drift {
    /// Nodes; the first one sends to all others.
    pub nodes: usize,
    /// Target fraction of frames delivered on time.
    pub target: f64,
    /// Loss rate of every link.
    pub loss: f64,
    /// Loss rate of the degraded link.
    pub loss_after: f64,
    /// Frames a second.
    pub rate: u32,
    /// Seconds from the degradation to the end of the run.
    pub measured_s: u32,
}

impl Drift {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes, 4..=64)?;
        ensure(
            (0.995..1.0).contains(&self.target),
            "target",
            "must be at least 0.995 and below 1; lower targets need no plan",
        )?;
        within("loss", self.loss, 0.0..=0.5)?;
        within("loss_after", self.loss_after, 0.0..=0.5)?;
        within("rate", self.rate, 1..=10_000)?;
        within("measured_s", self.measured_s, 5..=3_600)
    }

    pub(super) fn run(&self, seed: Seed, totals: &mut Totals) -> (DriftRow, Vec<SinkRow>) {
        let mut spec = Spec::new("drift", AppKind::Multicast, 1).expect("the name is valid");
        spec.sla.reliability = self.target;
        (spec.sla.deadline_ms, spec.sla.latency_ms) = (DEADLINE_MS, DEADLINE_MS);
        let topology = self.topology(seed);
        let mut network = NodeNetwork::new(topology, conditions(self.loss), (&spec, vec![0]), seed);
        let gap = Duration::from_secs(1) / self.rate;
        network.stream(gap, SETTLED, seed.derive("stream", 0));
        let mut row = DriftRow::default();
        network.begin_count();
        let begins = network.driver.now();
        let first = network.hot().first().copied();
        if let Some((from, to)) = first {
            let index = |node: NodeId| usize::try_from(node.index()).expect("few nodes");
            (row.from, row.to) = (index(from), index(to));
            let shape = Shape {
                conditions: conditions(self.loss_after),
                ..Shape::default()
            };
            let shaped = network.driver.shape(&[row.from], &[row.to], shape);
            shaped.expect("both are nodes of the network");
        }
        let end = begins + Duration::from_secs(self.measured_s.into());
        for number in 1.. {
            if network.driver.now() >= end {
                break;
            }
            network.stream(gap, POLL_INTERVAL, seed.derive("stream", number));
            let relies = first.is_none_or(|first| relies_on(&network.hot(), first));
            if !relies && row.replanned_s.is_none() {
                row.replanned_s = Some(since(begins, network.driver.now()));
            }
        }
        let sinks = network.sinks(totals);
        (row, sinks)
    }

    fn topology(&self, seed: Seed) -> Topology {
        let mut rng = seed.derive("matrix", 0).rng();
        let matrix = Matrix::from_fn(self.nodes, |_, _| rng.random_range(RTT_MS));
        Topology::from(matrix.expect("the delays are valid"))
    }
}

fn conditions(loss: f64) -> Conditions {
    Conditions {
        jitter: 0.02,
        ..Conditions::lossy(loss)
    }
}

/// Whether `link` is the only primary link into its destination.
fn relies_on(hot: &[(NodeId, NodeId)], link: (NodeId, NodeId)) -> bool {
    let mut into = hot.iter().filter(|(_, to)| *to == link.1);
    into.all(|&into| into == link)
}

fn since(begins: Time, now: Time) -> f64 {
    now.since(begins).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::id_of;

    #[test]
    fn sink_with_second_path_does_not_rely_on_first() {
        let link = |from, to| (id_of(from), id_of(to));
        let first = link(0, 1);
        assert!(relies_on(&[first, link(0, 2), link(1, 3)], first));
        assert!(!relies_on(&[first, link(0, 2), link(2, 1)], first));
        assert!(!relies_on(&[link(0, 2), link(2, 1)], first));
    }
}
