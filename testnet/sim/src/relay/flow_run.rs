//! Sends the frames of one flow through the network according to a plan.

use std::time::Duration;

use opus_core::{NodeId, Seed};
use opus_model::{
    Network,
    flow::{Plan, Reach},
};
use opus_relay::{Config, Install, PlanParams, split_plan};

use super::{
    core_network::{CoreNetwork, SEQ_FIRST, flow_of},
    frame_log::{FrameLog, Join},
    link::{DirectedLinks, OUTAGE},
};
use crate::driver::id_of;

/// Renewal interval of plans, which expire after one minute.
const RENEWAL: Duration = Duration::from_secs(50);
/// Interval at which cores expire plans and frames. It is long because each check wakes a node, and
/// frames are seconds apart here.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Epoch of a flow's first plan.
const EPOCH: u64 = 1;

/// Spacing of independently sampled frames, in mean outage durations. Each frame then sees
/// different outages.
const OUTAGES_APART: u32 = 3;
/// Loss-free frames after which the cores have forgotten earlier losses and use the normal path.
const SETTLED: u32 = 2;

/// Frames before the first check of the stopping rule. Further checks follow at each doubling.
const FIRST_STOP_CHECK: u64 = 20_000;

/// Margin added to the deadline that cores see. Frames are still checked against the true deadline.
/// Each hop rounds the remaining time down to 10 us, and plans may use paths that need the entire
/// deadline.
const ROUNDING: Duration = Duration::from_micros(100);

/// Settings for sending one flow.
#[derive(Debug)]
pub(super) struct FlowRun<'a> {
    /// The true network and the flow.
    pub(super) reach: &'a Reach<'a>,
    /// The part of the plan that each node installs.
    pub(super) parts: Vec<(usize, Install)>,
    pub(super) config: Config,
    pub(super) frames: u32,
    /// An additional node at which arrivals are counted.
    pub(super) join: Option<Join>,
    /// Mean outage duration.
    pub(super) outage: Duration,
}

impl<'a> FlowRun<'a> {
    pub(super) fn new(reach: &'a Reach<'a>, parts: Vec<(usize, Install)>, frames: u32) -> Self {
        Self {
            reach,
            parts,
            config: Config {
                complete: opus_relay::CompleteConfig {
                    digest_interval: EXPIRY_INTERVAL,
                    ..Default::default()
                },
                ..Config::default()
            },
            frames,
            join: None,
            outage: OUTAGE,
        }
    }

    /// Sends frames at intervals of `gap` and runs past the last deadline. `before` is called with
    /// each frame number and may inject faults.
    pub(super) fn stream(
        &self,
        gap: Duration,
        seed: Seed,
        before: impl Fn(&mut CoreNetwork, u32),
    ) -> CoreNetwork {
        let mut net = self.net(seed);
        let mut renewed = net.now;
        for frame in 0..self.frames {
            before(&mut net, frame);
            self.renew(&mut net, &mut renewed);
            net.send(self.reach.flow.source);
            let until = net.now + gap;
            net.run_until(until);
        }
        // By then, every receiver has given up on its missing frames.
        let end = net.now + 2 * self.deadline();
        net.run_until(end);
        net
    }

    /// Sends frames one at a time, each under independent outage conditions. It stops after
    /// `frames` frames, or when `is_enough(offered, missed)` returns true.
    ///
    /// With `skip`, frames that would meet no loss are counted without being simulated, provided
    /// that the previous frame took the normal path. The result is the same.
    pub(super) fn one_by_one(
        &self,
        skip: bool,
        is_enough: impl Fn(u64, u64) -> bool,
        seed: Seed,
    ) -> CoreNetwork {
        let mut net = self.net(seed);
        let mut renewed = net.now;
        // There and back.
        let flight = 2 * self.deadline();
        let apart = flight.max(OUTAGES_APART * self.outage);
        let (mut offered, mut missed, mut loss_free) = (0, 0, 0);
        let mut enough = FIRST_STOP_CHECK.min(self.frames.into());
        while offered < enough {
            self.renew(&mut net, &mut renewed);
            net.send(self.reach.flow.source);
            let until = net.now + flight;
            net.run_until(until);
            net.advance_outages(apart.saturating_sub(flight));
            offered += 1;
            missed += u64::from(!net.ledger.is_on_time());
            loss_free = if net.was_loss_free() {
                loss_free + 1
            } else {
                0
            };
            if loss_free >= SETTLED {
                net.note_usual();
            }
            if skip && loss_free > 0 && net.was_usual() {
                let alike = net.skippable_frames(apart, flight).min(enough - offered);
                net.skip(alike);
                let times = u32::try_from(alike).expect("at most all frames");
                net.advance_outages(apart * times);
                offered += alike;
            }
            if offered == enough && !is_enough(offered, missed) {
                enough = (2 * enough).min(self.frames.into());
            }
        }
        net
    }

    fn deadline(&self) -> Duration {
        Duration::from_secs_f64(self.reach.flow.deadline_ms / 1e3)
    }

    fn net(&self, seed: Seed) -> CoreNetwork {
        let Reach { network, flow, .. } = self.reach;
        let deadline = self.deadline();
        let ledger = FrameLog::new(SEQ_FIRST, deadline, flow.destination, self.join);
        let ends = (flow.source, flow.destination);
        let mut net = CoreNetwork::new(
            network.nodes(),
            ends,
            deadline + ROUNDING,
            &self.config,
            ledger,
            DirectedLinks::new(network, self.outage, seed),
            seed,
        );
        self.install(&mut net);
        net
    }

    /// Reinstalls the plan at each node before its lease expires.
    fn renew(&self, net: &mut CoreNetwork, renewed: &mut opus_core::Time) {
        if net.now - *renewed >= RENEWAL {
            self.install(net);
            *renewed = net.now;
        }
    }

    fn install(&self, net: &mut CoreNetwork) {
        let source = self.reach.flow.source;
        let now = net.now;
        for (node, part) in &self.parts {
            let installed = net.forward(*node).install(now, id_of(source), part);
            installed.expect("a plan over the network's own links is valid");
        }
        let is_followed = net.forward(source).follow(now, flow_of(source), EPOCH);
        assert!(is_followed || self.parts.is_empty(), "it is installed");
    }
}

/// Splits a plan into per-node parts, keyed by node index. `names` lists the ids of the plan's
/// nodes.
pub(super) fn plan_parts(
    reach: &Reach<'_>,
    plan: &Plan,
    names: &[NodeId],
) -> Vec<(usize, Install)> {
    let terms = PlanParams {
        flow: flow_of(names[reach.flow.source].index() as usize),
        epoch: EPOCH,
        // Higher than any trial's rate, because delayed frames may arrive in a burst.
        rate: 5_000,
        burst: 100,
    };
    let parts = split_plan(reach, plan, names, terms).into_iter();
    let parts = parts.map(|(node, part)| (names[node].index() as usize, part));
    parts.collect()
}

/// Returns the ids of all nodes of a network.
pub(super) fn node_ids(network: &Network) -> Vec<NodeId> {
    (0..network.nodes()).map(id_of).collect()
}
