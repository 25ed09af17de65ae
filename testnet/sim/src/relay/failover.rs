//! Fails a link or a relay under load and measures the loss until the flow takes another path.
//!
//! Two paths of two links each lead from the source to the destination. Either both are primary, or
//! the second is a standby.

use std::time::Duration;

use opus_core::Seed;
use opus_model::{
    Flow, Link, Network,
    flow::{Plan, Reach, Standby},
};
use serde::{Deserialize, Serialize};

use super::{
    Totals,
    core_network::CoreNetwork,
    flow_run::{FlowRun, node_ids, plan_parts},
    outcome::CutRow,
};
use crate::kind::{ScenarioError, within};

const NODES: usize = 4;
const END: usize = 3;
/// The relay on the first path.
const RELAY: usize = 1;
/// The links of both paths. Each also has a reverse link.
const LINKS: [(usize, usize); 4] = [(0, RELAY), (RELAY, END), (0, 2), (2, END)];
const DELAY_MS: f64 = 10.0;
/// Round-trip time of the first path.
const ROUND_TRIP_MS: f64 = 4.0 * DELAY_MS;
/// Deadlines without and with time for a retransmission.
const TIGHT_MS: f64 = 25.0;
const SLACK_MS: f64 = 150.0;
/// Interval between frames.
const GAP: Duration = Duration::from_millis(1);

/// Settings of the failover trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Failover {
    /// Frames per row. The fault occurs after half of them.
    pub frames: u32,
}

#[derive(Clone, Copy)]
enum FailoverFault {
    /// The link silently drops all traffic.
    Link,
    /// The relay crashes, and its neighbours see their channels close.
    Relay,
}

impl Failover {
    pub(super) const NODES: usize = NODES;

    pub(super) fn check(self) -> Result<(), ScenarioError> {
        within("frames", self.frames, 1_000..=1_000_000)
    }

    pub(super) fn run(self, seed: Seed, totals: &mut Totals) -> Vec<CutRow> {
        let both = Plan::eager([0, 2, 4, 6]);
        let mut one = Plan::eager([0, 2]);
        let standby = [(0, vec![4]), (RELAY, Vec::new()), (2, vec![6])];
        let standby = standby.map(|(node, links)| Standby { node, links });
        one.standby = standby.to_vec();
        let rows = [
            ("two_branches_link", &both, TIGHT_MS, FailoverFault::Link),
            ("two_branches_relay", &both, TIGHT_MS, FailoverFault::Relay),
            ("standby_link", &one, SLACK_MS, FailoverFault::Link),
            ("standby_relay", &one, SLACK_MS, FailoverFault::Relay),
            ("standby_tight_link", &one, TIGHT_MS, FailoverFault::Link),
            ("standby_tight_relay", &one, TIGHT_MS, FailoverFault::Relay),
        ];
        let rows = (0..)
            .zip(rows)
            .map(|(number, (name, plan, deadline_ms, fault))| {
                let net = self.carry(plan, deadline_ms, fault, seed.derive("failover", number));
                totals.add(&net);
                self.row(name, &net)
            });
        rows.collect()
    }

    fn carry(self, plan: &Plan, deadline_ms: f64, fault: FailoverFault, seed: Seed) -> CoreNetwork {
        let links = LINKS.iter().flat_map(|&(a, b)| [(a, b), (b, a)]);
        let links = links.map(|(from, to)| Link::new(from, to, DELAY_MS));
        let network = Network::new(NODES, links.collect(), Vec::new());
        let network = network.expect("the links are valid");
        let flow = Flow {
            source: 0,
            destination: END,
            deadline_ms,
        };
        let reach = Reach::new(&network, flow);
        let parts = plan_parts(&reach, plan, &node_ids(&network));
        let flow_run = FlowRun::new(&reach, parts, self.frames);
        flow_run.stream(GAP, seed, |net, frame| match fault {
            FailoverFault::Link if frame == self.frames / 2 => net.cut(RELAY, END),
            FailoverFault::Relay if frame == self.frames / 2 => net.kill(RELAY),
            FailoverFault::Link | FailoverFault::Relay => {}
        })
    }

    fn row(self, name: &str, net: &CoreNetwork) -> CutRow {
        let counts = net.ledger.counts();
        let last = net.ledger.last_missed();
        // Missed frames that were sent before the fault do not count.
        let fault = u64::from(self.frames / 2);
        let after = last.map_or(0, |last| (last + 1).saturating_sub(fault));
        CutRow {
            name: name.to_owned(),
            offered: counts.offered,
            on_time: counts.on_time,
            late: counts.late,
            lost: counts.lost,
            duplicates_delivered: net.ledger.duplicates,
            missed_for_ms: after as f64 * GAP.as_secs_f64() * 1e3,
            missed_for_round_trips: after as f64 * GAP.as_secs_f64() * 1e3 / ROUND_TRIP_MS,
        }
    }
}
