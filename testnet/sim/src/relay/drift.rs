//! A link of a plan turns bad: the nodes measure it, and the source plans anew.
//!
//! All nodes are about as far from each other. There is time for two links one after the other, and
//! none to send again: the cheapest plan is a link to each sink, and what one of them loses is
//! missed until there is another way.

use std::time::Duration;

use opus_apps::{Kind, Spec};
use opus_core::{NodeId, Seed, Time};
use opus_model::Matrix;
use opus_net::{Conditions, Loss, Shape, Topology};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{
    Totals,
    outcome::{DriftRow, SinkRow},
    whole::Whole,
};

/// Round trips between nodes, milliseconds.
const RTT_MS: std::ops::Range<f64> = 36.0..44.0;
const DEADLINE_MS: u32 = 54;
/// A sink may know that it is served, but not yet how well; frames flow so long before the drift.
const SETTLED: Duration = Duration::from_secs(30);
/// The plan is looked at this often.
const LOOK: Duration = Duration::from_millis(50);

/// The trial.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drift {
    /// Nodes; the first one sends to all others.
    pub nodes: usize,
    /// Share of the frames that is promised.
    pub target: f64,
    /// Share of its sends that each link loses,
    pub loss: f64,
    /// and that one of the plan loses from a moment on.
    pub loss_after: f64,
    /// Frames a second.
    pub rate: u32,
    /// Seconds from that moment to the end.
    pub measured_s: u32,
}

impl Drift {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(4..=64).contains(&self.nodes) {
            return Err(("nodes", "is not within 4 and 64"));
        }
        if !(0.995..1.0).contains(&self.target) {
            return Err((
                "target",
                "is not within .995 and below 1: nothing is planned",
            ));
        }
        let lawful = |share: f64| (0.0..=0.5).contains(&share);
        if !(lawful(self.loss) && lawful(self.loss_after)) {
            return Err(("loss", "is not within 0 and .5"));
        }
        if !(1..=10_000).contains(&self.rate) {
            return Err(("rate", "is not within 1 and 10,000"));
        }
        if !(5..=3_600).contains(&self.measured_s) {
            return Err(("measured_s", "is not within 5 and 3,600"));
        }
        Ok(())
    }

    pub(super) fn run(&self, seed: Seed, totals: &mut Totals) -> (DriftRow, Vec<SinkRow>) {
        let mut wish = Spec::new("drift", Kind::Multicast, 1).expect("a lawful name");
        wish.sla.reliability = self.target;
        (wish.sla.deadline_ms, wish.sla.latency_ms) = (DEADLINE_MS, DEADLINE_MS);
        let topology = self.topology(seed);
        let mut whole = Whole::new(topology, conditions(self.loss), (&wish, vec![0]), seed);
        let gap = Duration::from_secs(1) / self.rate;
        whole.stream(gap, SETTLED, seed.derive("stream", 0));
        let mut row = DriftRow::default();
        whole.begin_count();
        let begins = whole.driver.now();
        let first = whole.hot().first().copied();
        if let Some((from, to)) = first {
            let index = |node: NodeId| usize::try_from(node.index()).expect("few nodes");
            (row.from, row.to) = (index(from), index(to));
            let shape = Shape {
                conditions: conditions(self.loss_after),
                ..Shape::default()
            };
            let shaped = whole.driver.shape(&[row.from], &[row.to], shape);
            shaped.expect("both are nodes of the network");
        }
        let end = begins + Duration::from_secs(self.measured_s.into());
        for number in 1.. {
            if whole.driver.now() >= end {
                break;
            }
            whole.stream(gap, LOOK, seed.derive("stream", number));
            let relies = first.is_none_or(|first| relies_on(&whole.hot(), first));
            if !relies && row.replanned_s.is_none() {
                row.replanned_s = Some(since(begins, whole.driver.now()));
            }
        }
        let sinks = whole.sinks(totals);
        (row, sinks)
    }

    fn topology(&self, seed: Seed) -> Topology {
        let mut rng = seed.derive("matrix", 0).rng();
        let matrix = Matrix::from_fn(self.nodes, |_, _| rng.random_range(RTT_MS));
        Topology::from(matrix.expect("lawful delays"))
    }
}

fn conditions(loss: f64) -> Conditions {
    Conditions {
        jitter: 0.02,
        loss: Loss::Bernoulli { rate: loss },
        ..Conditions::default()
    }
}

/// Whether all frames for the end of `link` come over it alone.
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
    fn a_sink_with_a_second_way_does_not_rely_on_the_first() {
        let link = |from, to| (id_of(from), id_of(to));
        let first = link(0, 1);
        assert!(relies_on(&[first, link(0, 2), link(1, 3)], first));
        assert!(!relies_on(&[first, link(0, 2), link(2, 1)], first));
        assert!(!relies_on(&[link(0, 2), link(2, 1)], first));
    }
}
