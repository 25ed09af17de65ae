//! Computation of a plan, which takes too long for the task that handles messages.
//!
//! The site manager emits a [`Job`] as an event. The driver runs it elsewhere, and passes
//! [`Planned`] back as a command.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{NodeId, OverlayId};
use opus_model::{
    Network,
    flow::{Hot, Mode, Plan, Standby},
    multicast::{MulticastPlan, Sinks, plan_many, revise_many},
    plan::Goal,
};
use opus_probe::{
    map::{LinkMap, Overlay},
    ring::LinkId,
};
use opus_relay::{FlowId, Install, PlanParams, split_plan};

use super::{
    repairs::{LinkTransport, after_repairs},
    target::{PlanTarget, TargetSearch},
};

/// Minimum safety margin on the deadline, for queues and timers at the nodes.
const MARGIN: Duration = Duration::from_millis(2);
/// Divisor of the deadline that gives the margin for longer deadlines.
///
/// Link delays vary, and acknowledgements are batched while the nearest sinks have time to spare.
/// Without this margin, about half of the frames that are only just in time get lost.
const MARGIN_DIVISOR: u32 = 20;

/// Hysteresis for sinks that the previous plan served. They return to the tree only when they miss
/// this multiple of the allowed frames, because estimates fluctuate and each change costs a message
/// to every node.
const MISS_HYSTERESIS: f64 = 1.5;

/// Up to this many sinks, a fresh plan takes only milliseconds.
const FRESH_SINKS_MAX: usize = 8;

/// The budget for retransmissions does not cover a primary link that misses more.
const BROKEN_MISS: f64 = 0.25;

/// The inputs for computing a plan.
#[derive(Clone, Debug)]
pub struct Job {
    pub(crate) overlay: OverlayId,
    /// Unique number, which identifies the result.
    pub(crate) number: u64,
    pub(crate) map: LinkMap,
    /// The links that their transport has measured.
    pub(crate) transports: BTreeMap<LinkId, LinkTransport>,
    /// The primary links that the source can feed.
    pub(crate) source_links_max: usize,
    /// Whether those links include the tree's copy.
    pub(crate) replaces_tree: bool,
    /// Current slot of the links' scenario ring.
    pub(crate) slot: u64,
    pub(crate) source: NodeId,
    pub(crate) sinks: Vec<NodeId>,
    pub(crate) deadline: Duration,
    /// Fraction of frames that each sink should receive in time.
    pub(crate) target: f64,
    /// Inputs for choosing a higher target, or `None` if links have no price.
    pub(crate) search: Option<TargetSearch>,
    /// The previous plan, which is revised if possible.
    pub(crate) paths: Option<PlannedPaths>,
    /// Frames per second, and burst size.
    pub(crate) rate: (u32, u32),
}

/// The result of a [`Job`].
#[derive(Clone, Debug)]
pub struct Planned {
    pub(crate) number: u64,
    /// Each node's part of the plan. The epoch is filled in later.
    pub(crate) parts: BTreeMap<NodeId, Install>,
    pub(crate) paths: PlannedPaths,
    pub(crate) forecasts: Vec<Forecast>,
    /// The target, if it exceeds the promise.
    pub(crate) aim: Option<PlanTarget>,
}

/// The expected delivery to one sink under a plan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Forecast {
    /// Its node.
    pub sink: NodeId,
    /// Predicted fraction of frames that arrive in time.
    pub predicted: f64,
    /// Upper bound on that fraction, reached by flooding all links.
    pub attainable: f64,
    /// The fraction that the sink has reported recently, if any.
    pub measured: Option<f64>,
}

impl Forecast {
    /// Returns the measured fraction if known, or else the predicted one.
    ///
    /// Predictions use high delay quantiles. With a shorter deadline than those, most frames may
    /// still arrive in time.
    pub fn expected(&self) -> f64 {
        self.measured.unwrap_or(self.predicted)
    }
}

/// A plan in terms of node ids, which stay valid when the indices of the link map change.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PlannedPaths {
    /// The primary links, each with the miss probability that the plan assumed.
    hot: Vec<(LinkId, Mode, f64)>,
    standby: Vec<(NodeId, Vec<LinkId>)>,
    /// Sinks that need no frames over the tree.
    served: BTreeSet<NodeId>,
}

impl Job {
    /// Computes the plan. Returns `None` if no link from the source, or none to any sink, is known.
    pub(crate) fn run(&self) -> Option<Planned> {
        let mut overlay = self.map.overlay(self.slot);
        let index = |node: &NodeId| overlay.nodes.binary_search(node).ok();
        let source = index(&self.source)?;
        let sinks: Vec<usize> = self.sinks.iter().filter_map(index).collect();
        if sinks.is_empty() {
            return None;
        }
        let margin = MARGIN.max(self.deadline / MARGIN_DIVISOR);
        let deadline = self.deadline.saturating_sub(margin).max(self.deadline / 2);
        let flow = Sinks {
            source,
            sinks: &sinks,
            deadline_ms: deadline.as_secs_f64() * 1e3,
        };
        // The next reports are compared with these values, which include no repairs.
        let reported = overlay.network.clone();
        if !self.transports.is_empty() {
            let transport = |link: usize| self.transports.get(&overlay.links[link]).copied();
            overlay.network = after_repairs(&overlay.network, &flow, transport);
        }

        let old = self.paths.as_ref().and_then(|paths| paths.on(&overlay));
        let plan =
            |target: f64| self.affordable_plan(&overlay.network, &flow, target, old.as_ref());
        let Some(search) = &self.search else {
            return Some(self.result(&overlay, &reported, &flow, &plan(self.target)));
        };
        let (aim, many) = search.choose(self.target, |target| {
            let many = plan(target);
            let choice = search.weigh(&overlay.network, &flow, &many);
            (many, choice)
        });
        Some(Planned {
            aim,
            ..self.result(&overlay, &reported, &flow, &many)
        })
    }

    /// Lowers the target of a single sink until the source can feed the plan.
    fn affordable_plan(
        &self,
        network: &Network,
        flow: &Sinks<'_>,
        mut target: f64,
        old: Option<&Plan>,
    ) -> MulticastPlan {
        loop {
            let many = cheapest_plan(network, flow, target, old);
            let from_source = many
                .plan
                .hot
                .iter()
                .filter(|hot| network.links()[hot.link].from == flow.source);
            if from_source.count() <= self.source_links_max || flow.sinks.len() > 1 || target <= 0.0
            {
                return many;
            }

            target = (1.0 - 10.0 * (1.0 - target)).clamp(0.0, 0.999);
        }
    }

    fn result(
        &self,
        overlay: &Overlay,
        reported: &Network,
        flow: &Sinks<'_>,
        many: &MulticastPlan,
    ) -> Planned {
        let terms = PlanParams {
            flow: FlowId {
                overlay: self.overlay,
                source: self.source,
                flow: 0,
            },
            epoch: 1,
            rate: self.rate.0,
            burst: self.rate.1,
        };
        let reach = flow.reach(&overlay.network, &many.plan);
        // A sink for which the plan misses the target also stays in the tree.
        let served = many.sinks.iter().filter(|sink| {
            let was_served =
                |paths: &PlannedPaths| paths.served.contains(&overlay.nodes[sink.sink]);
            let miss_max = (1.0 - self.target) * MISS_HYSTERESIS;
            let is_tolerable =
                self.paths.as_ref().is_some_and(was_served) && 1.0 - sink.predicted <= miss_max;
            // A source with one copy cannot feed the tree as well.
            let is_only_copy = self.source_links_max == 1 && self.replaces_tree;

            sink.predicted >= self.target || is_tolerable || is_only_copy
        });
        let served: BTreeSet<NodeId> = served.map(|sink| overlay.nodes[sink.sink]).collect();
        let mut installs = BTreeMap::new();
        for (node, mut part) in split_plan(&reach, &many.plan, &overlay.nodes, terms) {
            let node = overlay.nodes[node];
            part.deadline = self.deadline;
            part.serves = served.contains(&node);
            installs.insert(node, part);
        }
        let forecast = many.sinks.iter().map(|sink| Forecast {
            sink: overlay.nodes[sink.sink],
            predicted: sink.predicted,
            attainable: sink.attainable,
            measured: None,
        });
        Planned {
            number: self.number,
            parts: installs,
            paths: PlannedPaths::of(overlay, reported, &many.plan, served),
            forecasts: forecast.collect(),
            aim: None,
        }
    }
}

/// Revises the `old` plan. A revision keeps any sufficient path, so a small plan with a detour is
/// also computed afresh: it would otherwise never return.
fn cheapest_plan(
    network: &Network,
    flow: &Sinks<'_>,
    target: f64,
    old: Option<&Plan>,
) -> MulticastPlan {
    let goal = Goal {
        target,
        recovery: true,
    };
    let Some(old) = old else {
        return plan_many(network, flow, goal, &[]);
    };

    let cost = |many: &MulticastPlan| -> f64 {
        many.plan
            .hot
            .iter()
            .map(|hot| network.links()[hot.link].cost)
            .sum()
    };
    let is_broken = |many: &MulticastPlan| {
        many.plan
            .hot
            .iter()
            .any(|hot| network.miss(hot.link) > BROKEN_MISS)
    };

    let revised = revise_many(network, flow, goal, old);
    let is_direct = cost(&revised) <= flow.sinks.len() as f64 && !is_broken(&revised);
    if is_direct || flow.sinks.len() > FRESH_SINKS_MAX {
        return revised;
    }

    let fresh = plan_many(network, flow, goal, &[]);
    let is_as_good = fresh
        .sinks
        .iter()
        .zip(&revised.sinks)
        .all(|(new, old)| new.predicted >= old.predicted.min(target));
    let is_cheaper = cost(&fresh) < cost(&revised) || is_broken(&revised);

    if is_as_good && is_cheaper && !is_broken(&fresh) {
        fresh
    } else {
        revised
    }
}

impl PlannedPaths {
    fn of(overlay: &Overlay, reported: &Network, plan: &Plan, served: BTreeSet<NodeId>) -> Self {
        let name = |link: usize| overlay.links[link];
        let hot = plan.hot.iter().map(|hot| {
            let miss = reported.miss(hot.link);
            (name(hot.link), hot.mode, miss)
        });
        let standby = plan.standby.iter().map(|at| {
            let links = at.links.iter().map(|&link| name(link)).collect();
            (overlay.nodes[at.node], links)
        });
        Self {
            hot: hot.collect(),
            standby: standby.collect(),
            served,
        }
    }

    /// Returns the miss probability that the plan assumed for a primary link.
    pub(crate) fn miss(&self, link: LinkId) -> Option<f64> {
        let hot = self.hot.iter().find(|(hot, ..)| *hot == link);
        hot.map(|&(_, _, miss)| miss)
    }

    /// Converts the plan to the indices of `overlay`. Returns `None` if a primary link is missing.
    fn on(&self, overlay: &Overlay) -> Option<Plan> {
        let link = |link: &LinkId| overlay.links.binary_search(link).ok();
        let hot = self.hot.iter().map(|(name, mode, _)| {
            let (link, mode) = (link(name)?, *mode);
            Some(Hot { link, mode })
        });
        let standby = self.standby.iter().filter_map(|(node, links)| {
            Some(Standby {
                node: overlay.nodes.binary_search(node).ok()?,
                links: links.iter().filter_map(link).collect(),
            })
        });
        Some(Plan {
            hot: hot.collect::<Option<_>>()?,
            standby: standby.collect(),
        })
    }
}
