//! Figure 5 of the paper: S reaches J through A and through B, and J forwards to D. Each row uses a
//! different forwarding strategy.

use std::time::Duration;

use opus_core::Seed;
use opus_model::{
    Flow, Link, Network,
    flow::{Plan, Reach, Standby},
    plan::{Goal, plan},
};
use opus_relay::Config;
use serde::{Deserialize, Serialize};

use super::{
    Totals,
    flow_run::{FlowRun, node_ids, plan_parts},
    frame_log::{FrameCounts, Join},
    outcome::Figure5Row,
};
use crate::kind::{ScenarioError, within};

/// S, A, B, J and D.
const NODES: usize = 5;
const JOIN: usize = 3;
const END: usize = 4;
/// Forward links with their loss rates. 3 % and 1 % give the paper's figures before rounding.
const LINKS: [(usize, usize, f64); 5] = [
    (0, 1, 0.03),
    (0, 2, 0.03),
    (1, JOIN, 0.03),
    (2, JOIN, 0.03),
    (JOIN, END, 0.01),
];
const DELAY_MS: f64 = 10.0;
const DEADLINE_MS: f64 = 100.0;
/// A deadline that leaves no time for a retransmission.
const TIGHT_MS: f64 = 35.0;
/// Reliability target of the planned rows.
const TARGET: f64 = 0.98;
/// Interval between frames.
const GAP: Duration = Duration::from_millis(1);

/// Maximum frames per row. Each frame takes one byte of memory.
const FRAMES_MAX: u32 = 100_000_000;

/// Settings of the figure 5 trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Figure5 {
    /// Frames of each row.
    pub frames: u32,
}

impl Figure5 {
    pub(super) const NODES: usize = NODES;

    /// Validates the settings. The error holds the field name and the problem.
    pub(super) fn check(self) -> Result<(), ScenarioError> {
        within("frames", self.frames, 1..=FRAMES_MAX)
    }

    pub(super) fn run(self, seed: Seed, totals: &mut Totals) -> Vec<Figure5Row> {
        let network = network();
        let of = |deadline_ms| {
            let flow = Flow {
                source: 0,
                destination: END,
                deadline_ms,
            };
            Reach::new(&network, flow)
        };
        let (slack, tight) = (of(DEADLINE_MS), of(TIGHT_MS));
        let single = Plan::eager([0, 2, 4]);
        let both = Plan::eager(0..LINKS.len());
        let mut resending = both.clone();
        resending.standby.push(Standby {
            node: JOIN,
            links: Vec::new(),
        });
        let goal = Goal {
            target: TARGET,
            recovery: true,
        };
        let each = Config {
            forward_each: true,
            ..Config::default()
        };
        let one = Config::default;
        let rows = [
            ("single", &slack, single, one()),
            ("forward_one", &slack, both.clone(), one()),
            ("forward_each", &slack, both, each),
            ("resend", &slack, resending, one()),
            ("auto_tight", &tight, plan(&tight, goal), one()),
            ("auto_slack", &slack, plan(&slack, goal), one()),
        ];
        let names = node_ids(&network);
        let mut done = Vec::new();
        for (number, (name, reach, plan, config)) in (0..).zip(rows) {
            let flow_run = FlowRun {
                config,
                join: Some(Join {
                    node: JOIN,
                    from: [1, 2],
                }),
                ..FlowRun::new(reach, plan_parts(reach, &plan, &names), self.frames)
            };
            let net = flow_run.stream(GAP, seed.derive("figure 5", number), |_, _| {});
            totals.add(&net);
            done.push(row(name, net.ledger.counts(), &net));
        }
        done
    }
}

/// Builds the network. Reverse links are lossless, so no acknowledgement is lost.
fn network() -> Network {
    let there = LINKS.iter().map(|&(from, to, loss)| Link {
        loss,
        ..Link::new(from, to, DELAY_MS)
    });
    let back = LINKS
        .iter()
        .map(|&(from, to, _)| Link::new(to, from, DELAY_MS));
    Network::new(NODES, there.chain(back).collect(), Vec::new()).expect("the links are valid")
}

fn row(name: &str, counts: FrameCounts, net: &super::core_network::CoreNetwork) -> Figure5Row {
    let per_frame = |count: u64| count as f64 / counts.offered as f64;
    Figure5Row {
        name: name.to_owned(),
        offered: counts.offered,
        on_time: counts.on_time,
        late: counts.late,
        lost: counts.lost,
        duplicates_delivered: net.ledger.duplicates,
        tx_per_frame: per_frame(net.all_sends()),
        join_tx_per_frame: per_frame(net.sends(JOIN, END)),
        at_join: per_frame(counts.at_join),
        both_at_join: per_frame(counts.both_at_join),
    }
}
