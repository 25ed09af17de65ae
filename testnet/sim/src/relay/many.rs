//! Multi-sender delivery over a spanner. Each node picks its eager peers by which copies arrive
//! first.

use std::time::Duration;

use opus_apps::{AppKind, Spec};
use opus_core::Seed;
use opus_net::{Conditions, Parameters, Topology, TransitStub};
use serde::{Deserialize, Serialize};

use super::{Totals, node_network::NodeNetwork, outcome::SinkRow};
use crate::{
    kind::{ScenarioError, ensure, within},
    rounding::thousandths,
};

/// Settings of the multi-sender trial. All nodes receive, and the first `senders` nodes send.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Many {
    /// Nodes.
    pub nodes: usize,
    /// Number of senders.
    pub senders: usize,
    /// Stretch bound of the spanner.
    pub k: f64,
    /// Target fraction of frames delivered on time.
    pub target: f64,
    /// Delivery deadline.
    pub deadline_ms: u32,
    /// Loss rate of every link.
    pub loss: f64,
    /// Frames per second, per sender.
    pub rate: u32,
    /// Warm-up time, in which frames are not counted.
    pub settle_s: u32,
    /// Measurement time.
    pub measured_s: u32,
}

impl Many {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes, 2..=1_000)?;
        within("senders", self.senders, 1..=self.nodes.min(64))?;
        within("k", self.k, 1.0..=16.0)?;
        let target = (0.5..1.0).contains(&self.target);
        ensure(target, "target", "must be at least 0.5 and below 1")?;
        within("deadline_ms", self.deadline_ms, 10..=60_000)?;
        within("loss", self.loss, 0.0..=0.5)?;
        within("rate", self.rate, 1..=1_000)?;
        within("settle_s", self.settle_s, 0..=3_600)?;
        within("measured_s", self.measured_s, 1..=3_600)
    }

    pub(super) fn run(&self, seed: Seed, totals: &mut Totals) -> Vec<SinkRow> {
        let parameters = Parameters::for_members(self.nodes);
        let routers = TransitStub::new(&parameters, seed.derive("topology", 0));
        let routers = routers.expect("the parameters are derived from the member count");
        let members = seed.derive("members", 0);
        let topology = Topology::of_transit_stub(routers, self.nodes, members);
        let conditions = Conditions {
            jitter: 0.1,
            ..Conditions::lossy(self.loss)
        };
        let mut spec = Spec::new("many", AppKind::MultiSender, 1).expect("the name is valid");
        spec.sla.reliability = self.target;
        spec.sla.deadline_ms = self.deadline_ms;
        spec.sla.latency_ms = spec.sla.latency_ms.min(self.deadline_ms);
        spec.sla.knob_milli = Some(thousandths(self.k));
        let senders = (0..self.senders).collect();
        let topology = topology.expect("as many places as members");
        let mut network = NodeNetwork::new(topology, conditions, (&spec, senders), seed);
        let gap = Duration::from_secs(1) / self.rate;
        let secs = |secs: u32| Duration::from_secs(secs.into());
        network.stream(gap, secs(self.settle_s), seed.derive("stream", 0));
        network.begin_count();
        network.stream(gap, secs(self.measured_s), seed.derive("stream", 1));
        network.sinks(totals)
    }
}
