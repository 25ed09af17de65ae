//! Many that send to all: frames over the edges of the spanner, along trees that nodes choose by
//! whom they are fed first.

use std::time::Duration;

use opus_apps::{Kind, Spec};
use opus_core::Seed;
use opus_net::{Conditions, Loss, Parameters, Topology, TransitStub};
use serde::{Deserialize, Serialize};

use super::{Totals, outcome::SinkRow, whole::Whole};

/// The trial: all nodes receive, the first of them send.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Many {
    /// Nodes.
    pub nodes: usize,
    /// How many of them send.
    pub senders: usize,
    /// Of the spanner.
    pub k: f64,
    /// Share of the frames that is promised.
    pub target: f64,
    /// Milliseconds.
    pub deadline_ms: u32,
    /// Share of its sends that each link loses.
    pub loss: f64,
    /// Frames a second, of each sender.
    pub rate: u32,
    /// Frames flow so long before they count,
    pub settle_s: u32,
    /// and so long while they do.
    pub measured_s: u32,
}

impl Many {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let of = |holds: bool, field, problem| if holds { Ok(()) } else { Err((field, problem)) };
        of(
            (2..=1_000).contains(&self.nodes),
            "nodes",
            "is not within 2 and 1,000",
        )?;
        of(
            (1..=64.min(self.nodes)).contains(&self.senders),
            "senders",
            "is not within 1 and 64, or more than the nodes",
        )?;
        of(
            (1.0..=16.0).contains(&self.k),
            "k",
            "is not within 1 and 16",
        )?;
        of(
            (0.5..1.0).contains(&self.target),
            "target",
            "is not within .5 and below 1",
        )?;
        of(
            (10..=60_000).contains(&self.deadline_ms),
            "deadline_ms",
            "is not within 10 and 60,000",
        )?;
        of(
            (0.0..=0.5).contains(&self.loss),
            "loss",
            "is not within 0 and .5",
        )?;
        of(
            (1..=1_000).contains(&self.rate),
            "rate",
            "is not within 1 and 1,000",
        )?;
        of(
            self.settle_s <= 3_600 && (1..=3_600).contains(&self.measured_s),
            "measured_s",
            "or settle_s is above an hour, or nothing is measured",
        )
    }

    pub(super) fn run(&self, seed: Seed, totals: &mut Totals) -> Vec<SinkRow> {
        let parameters = Parameters::for_members(self.nodes);
        let routers = TransitStub::new(&parameters, seed.derive("topology", 0));
        let routers = routers.expect("made for so many members");
        let members = seed.derive("members", 0);
        let topology = Topology::of_transit_stub(routers, self.nodes, members);
        let conditions = Conditions {
            jitter: 0.1,
            loss: Loss::Bernoulli { rate: self.loss },
            ..Conditions::default()
        };
        let mut wish = Spec::new("many", Kind::MultiSender, 1).expect("a lawful name");
        wish.sla.reliability = self.target;
        wish.sla.deadline_ms = self.deadline_ms;
        wish.sla.latency_ms = wish.sla.latency_ms.min(self.deadline_ms);
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "1 to 16"
        )]
        let knob_milli = (self.k * 1_000.0).round() as u32;
        wish.sla.knob_milli = Some(knob_milli);
        let senders = (0..self.senders).collect();
        let topology = topology.expect("as many places as members");
        let mut whole = Whole::new(topology, conditions, (&wish, senders), seed);
        let gap = Duration::from_secs(1) / self.rate;
        let secs = |secs: u32| Duration::from_secs(secs.into());
        whole.stream(gap, secs(self.settle_s), seed.derive("stream", 0));
        whole.begin_count();
        whole.stream(gap, secs(self.measured_s), seed.derive("stream", 1));
        whole.sinks(totals)
    }
}
