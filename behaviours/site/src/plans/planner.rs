//! The root's planning state for one timed overlay.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Backoff, Contact, NodeId, OverlayId, Time};
use opus_model::{Position, feedback::Feedback};
use opus_probe::{
    map::LinkMap,
    ring::LinkId,
    state::{LinkStates, Probability},
};
use opus_relay::FlowId;

use super::{
    delivery::DeliveryStats,
    job::{Forecast, Job, Planned},
    mesh,
    nodes::{Candidates, DueAssignments, HOMES_MAX, RELAY_NODES_MAX, RelayNodes},
    overload::Overload,
    repairs::{LinkTransport, TransportBits},
    rollout::Rollout,
    target::{PlanTarget, TargetSearch},
    view::PlanView,
};
use crate::{
    ctx::{Ctx, Interest},
    policy::NARROW_BYTES_PER_S,
    root::Roster,
    wire::MemberState,
};

/// Interval between two jobs. A degraded link is reported within a second, and avoided within
/// three. The interval doubles while nothing changes: estimates keep improving, but a large plan
/// takes half a second to compute.
const JOB_INTERVAL: Backoff = Backoff::from_secs(2, 16);
/// Delay of the first job, so that all links are reported.
const FIRST_JOB_DELAY: Duration = Duration::from_secs(4);
/// Interval between two evaluations of a target above the promise.
const TARGET_INTERVAL: Duration = Duration::from_secs(60);
/// Time without frames after which a flow needs no plan.
const FLOW_TIMEOUT: Duration = Duration::from_secs(30);
/// A primary link has degraded if its miss probability exceeds the planned one by both this amount
/// and this factor.
const DEGRADED_BY: f64 = 0.005;
const DEGRADED_FACTOR: f64 = 1.5;
/// Time slots in the link history: about seven minutes, which suffices to detect shared-risk links.
const SLOTS: usize = 4_096;
/// Maximum number of links in the link map.
const LINKS_MAX: usize = RELAY_NODES_MAX * mesh::LINKS_MAX;
/// Burst size of a planned flow, in frames.
const BURST: u32 = 1_024;
/// Maximum frames in flight, as limited by the deduplication window.
const IN_FLIGHT_MAX: u64 = 65_536 - BURST as u64;

/// Decides when and for which nodes a plan is computed, and tracks its distribution.
#[derive(Debug)]
pub(crate) struct Planner {
    nodes: RelayNodes,
    rollout: Rollout,
    links: LinkMap,
    /// The links among them that their transport has measured.
    transports: BTreeMap<LinkId, LinkTransport>,
    /// When each recent flow last sent a frame. At most 16.
    flows: BTreeMap<u8, Time>,
    /// Delivery reports of the sinks. Bounded by the roster.
    reports: BTreeMap<NodeId, SinkReport>,
    /// Sinks for which a second path pays off, although they get the promised reliability.
    worthwhile: BTreeSet<NodeId>,
    /// The target above the promise, and when it was last evaluated.
    target: Option<PlanTarget>,
    target_evaluated: Option<Time>,
    forecasts: Vec<Forecast>,
    /// Number of the running job.
    job: Option<u64>,
    job_started: Time,
    /// Time between the last job and the next.
    job_interval: Duration,
    started: Time,
    overload: Overload,
}

#[derive(Clone, Copy, Debug)]
struct SinkReport {
    stats: DeliveryStats,
    /// Raises the planning target until the sink gets the promised reliability.
    feedback: Feedback,
}

impl Planner {
    pub(crate) fn new(started: Time) -> Self {
        Self {
            nodes: RelayNodes::default(),
            rollout: Rollout::default(),
            links: LinkMap::new(SLOTS, LINKS_MAX),
            transports: BTreeMap::new(),
            flows: BTreeMap::new(),
            reports: BTreeMap::new(),
            worthwhile: BTreeSet::new(),
            target: None,
            target_evaluated: None,
            forecasts: Vec::new(),
            job: None,
            job_started: Time::ZERO,
            job_interval: JOB_INTERVAL.min,
            started,
            overload: Overload::default(),
        }
    }

    pub(crate) fn set_worthwhile(&mut self, sinks: BTreeSet<NodeId>) {
        self.worthwhile = sinks;
    }

    pub(super) fn on_sent(&mut self, now: Time, flow: u8) {
        self.flows.insert(flow, now);
    }

    pub(super) fn expire_flows(&mut self, now: Time) {
        self.flows.retain(|_, sent| now.since(*sent) < FLOW_TIMEOUT);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.flows.is_empty()
    }

    /// Returns whether the planner has no flows to wait for. A new planner gets a grace period,
    /// because a complaint can arrive between two frames of a slow flow.
    pub(super) fn is_abandoned(&self, now: Time) -> bool {
        self.is_idle() && now.since(self.started) >= FLOW_TIMEOUT
    }

    /// Returns whether plans are suspended, because the last one delivered worse than the tree.
    pub(super) fn is_suspended(&self, now: Time) -> bool {
        self.overload.is_paused(now)
    }

    /// Suspends the plan if it overloads the network, and returns whether it did.
    pub(super) fn review_overload(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        deadline: Duration,
    ) -> bool {
        let is_planned = self.rollout.current().is_some();
        let is_harmful = self.overload.review(now, is_planned, deadline);
        if is_harmful {
            self.release(ctx, overlay);
            // The overload has distorted the link states and the feedback too.
            *self = Self {
                flows: std::mem::take(&mut self.flows),
                overload: std::mem::take(&mut self.overload),
                ..Self::new(self.started)
            };
        }
        is_harmful
    }

    /// Lists the nodes that the plan should use, and drops the reports of former members.
    ///
    /// `nearby` are nodes of the root's cell, and `rate` is the stream's bytes per second.
    pub(super) fn candidates(
        &mut self,
        me: NodeId,
        roster: &Roster,
        target: f64,
        nearby: Vec<Contact>,
        rate: u64,
    ) -> Candidates {
        self.reports.retain(|&id, _| roster.contains(id));
        let joined = roster
            .iter()
            .filter(|(id, member)| *id != me && member.state == MemberState::Joined);
        let joined: Vec<&Contact> = joined.map(|(_, member)| &member.contact).collect();
        let homes = joined.iter().filter(|sink| sink.is_behind_router()).count();
        let is_small = joined.len() < RELAY_NODES_MAX && homes <= HOMES_MAX;
        let needs_plan = |id: NodeId| {
            let is_below = self
                .reports
                .get(&id)
                .is_some_and(|report| report.stats.is_below(target));
            is_small || self.nodes.is_sink(id) || is_below || self.worthwhile.contains(&id)
        };
        let (mut sinks, members): (Vec<Contact>, Vec<Contact>) = joined
            .into_iter()
            .cloned()
            .partition(|contact| needs_plan(contact.id));
        // Current relay nodes come first, because measuring the links of a new one takes a minute.
        let mut others: Vec<Contact> = self
            .nodes
            .non_sinks()
            .chain(members)
            .chain(self.nodes.suggestions())
            .chain(nearby)
            .collect();
        // These would refuse. The tree serves them.
        sinks.retain(|sink| !roster.is_leaf(sink.id, rate.min(NARROW_BYTES_PER_S)));
        others.retain(|other| !roster.is_leaf(other.id, rate));
        Candidates { sinks, others }
    }

    /// Updates the relay nodes, and the connections to them.
    pub(super) fn select_nodes(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        candidates: Candidates,
    ) {
        let me = ctx.me.id;
        let (added, removed) = self.nodes.select(now, &ctx.me, candidates);
        if !added.is_empty() || !removed.is_empty() {
            self.replan_soon();
        }
        for contact in added.iter().filter(|contact| contact.id != me) {
            ctx.want(contact, overlay, Interest::RelayNode);
        }
        for id in removed {
            ctx.unwant(id, overlay, Interest::RelayNode);
        }
    }

    /// Excludes relay nodes from the next plans for a while.
    pub(super) fn exclude(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        ids: impl IntoIterator<Item = NodeId>,
    ) {
        for id in ids {
            if self.nodes.exclude(now, id) {
                self.replan_soon();
            }
            ctx.unwant(id, overlay, Interest::RelayNode);
        }
    }

    /// Gives `peer` more time for its replies.
    pub(super) fn extend_timeouts(&mut self, now: Time, peer: NodeId) {
        self.nodes.extend_timeout(now, peer);
        self.rollout.extend_timeout(now, peer);
    }

    pub(super) fn due_assignments(&mut self, now: Time, me: NodeId) -> DueAssignments {
        self.nodes.due_assignments(now, me, &self.rollout)
    }

    /// Returns the prior loss and outage probabilities for new links, in billionths.
    pub(super) fn prior(&self) -> Option<[u32; 2]> {
        let billionths = |chance| Probability::new(chance).billionths();
        let prior = self.links.prior()?;
        Some([billionths(prior.loss), billionths(prior.outage)])
    }

    /// Returns whether `peer` is a relay node that should be enlisted again immediately.
    pub(super) fn on_reconnect(&mut self, now: Time, peer: NodeId) -> bool {
        self.nodes.on_reconnect(now, peer)
    }

    pub(super) fn on_enlisted(
        &mut self,
        ctx: &mut Ctx,
        from: NodeId,
        position: Option<Position>,
        nearby: Vec<Contact>,
    ) {
        if self.nodes.on_enlisted(from, position, nearby) {
            self.rollout.resend_to(ctx, from);
        }
    }

    /// Excludes a node that refused. Frames that depended on it use the tree until the next plan.
    pub(super) fn on_refusal(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        from: NodeId,
    ) {
        if self.nodes.contains(from) {
            // The running job may route through the node.
            self.job = None;
            self.exclude(ctx, now, overlay, [from]);
            self.rollout.abandon_using(ctx, overlay, from);
        }
    }

    /// Records a relay node's links, and replans soon if a primary link has degraded.
    pub(super) fn on_links(
        &mut self,
        now: Time,
        slot: u64,
        from: NodeId,
        states: &LinkStates,
        transports: TransportBits,
    ) {
        if !self.nodes.contains(from) {
            return;
        }
        self.links.take(now, slot, from, states);
        self.transports
            .retain(|link, _| link.from != from && self.nodes.contains(link.from));
        for (index, link) in states.links.0.iter().enumerate() {
            if let Some(transport) = transports.get(index) {
                self.transports
                    .insert(LinkId { from, to: link.to }, transport);
            }
        }

        let Some(current) = self.rollout.current() else {
            return;
        };
        let has_degraded = states.links.0.iter().any(|link| {
            let assumed = current.paths.miss(LinkId { from, to: link.to });
            let (loss, outage) = (link.planned.loss.get(), link.planned.outage.get());
            let miss = 1.0 - (1.0 - loss) * (1.0 - outage);
            assumed.is_some_and(|it| miss > it + DEGRADED_BY && miss > it * DEGRADED_FACTOR)
                || current.has_slowed(from, link)
        });
        if has_degraded {
            self.overload.excuse(now);
            self.replan_soon();
        }
    }

    /// Records a sink's delivery, and replans soon if it misses far more than `target` allows.
    pub(super) fn on_served(
        &mut self,
        now: Time,
        from: NodeId,
        target: f64,
        due: u64,
        on_time: u64,
    ) {
        let report = self.reports.entry(from).or_insert_with(|| SinkReport {
            stats: DeliveryStats::default(),
            feedback: Feedback::new(target),
        });
        report.stats.record(now, due, on_time);
        self.overload.record(now, due, on_time);
        // Delivery over the tree is no feedback on a plan.
        let count = |frames: u64| u32::try_from(frames).unwrap_or(u32::MAX);
        if self.rollout.current().is_some() && report.feedback.report(count(due), count(on_time)) {
            self.replan_soon();
        }
    }

    /// Returns a job with `number` for the promised target and deadline, if one is due.
    pub(super) fn next_job(
        &mut self,
        ctx: &Ctx,
        now: Time,
        overlay: OverlayId,
        number: u64,
        slot: u64,
        (promise, deadline): (f64, Duration),
    ) -> Option<Job> {
        let is_early = self.rollout.current().is_none()
            && self
                .nodes
                .first_selected()
                .is_none_or(|at| now.since(at) < FIRST_JOB_DELAY);
        let is_busy = self.job.is_some() || self.rollout.next().is_some();
        if is_early || is_busy || now.since(self.job_started) < self.job_interval {
            return None;
        }
        let active: BTreeSet<NodeId> = self.nodes.active().collect();
        let sinks: Vec<NodeId> = active
            .iter()
            .copied()
            .filter(|&id| self.nodes.is_sink(id))
            .collect();
        if sinks.is_empty() {
            return None;
        }
        self.links.forget(now);
        self.links.keep(|id| active.contains(&id));
        self.job = Some(number);
        self.job_started = now;
        self.job_interval = JOB_INTERVAL.after(self.job_interval);

        let is_due = self
            .target_evaluated
            .is_none_or(|at| now.since(at) >= TARGET_INTERVAL);
        if is_due {
            self.target_evaluated = Some(now);
        }
        let price = ctx.config.cost_price;
        let audience = ctx.directory.audience(overlay).filter(|_| price > 0.0);
        let search = audience.map(|audience| TargetSearch {
            audience,
            price,
            present: self.target.map(|it| it.target),
            is_due,
        });
        // Feedback raises the target where links are worse than they were reported to be.
        let raised = self.reports.values().map(|report| report.feedback.target());
        Some(Job {
            overlay,
            number,
            map: self.links.clone(),
            transports: self.transports.clone(),
            source_links_max: usize::MAX,
            replaces_tree: false,
            slot,
            source: ctx.me.id,
            sinks,
            deadline,
            target: raised.fold(promise, f64::max),
            search,
            paths: self.rollout.current().map(|plan| plan.paths.clone()),
            rate: (frame_rate_max(deadline), BURST),
        })
    }

    /// Handles a job's result, and distributes it under `epoch` if it changes the plan.
    pub(super) fn on_planned(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        epoch: u64,
        result: Option<Box<Planned>>,
    ) {
        let Some(planned) = result else {
            self.job = None;
            return;
        };
        // The result belongs to an abandoned job, and the running one is still pending.
        if self.job != Some(planned.number) {
            return;
        }
        self.job = None;
        self.forecasts.clone_from(&planned.forecasts);
        self.target = planned.aim;
        let flows = self.flows.keys().copied().collect();
        self.rollout.offer(ctx, now, epoch, *planned, flows);
    }

    /// Retries and renews parts, and excludes the nodes that never acknowledged theirs.
    pub(super) fn resend_parts(&mut self, ctx: &mut Ctx, now: Time, overlay: OverlayId) {
        let unresponsive = self.rollout.retry(ctx, now);
        self.exclude(ctx, now, overlay, unresponsive);
        self.rollout.renew(ctx, now);
    }

    pub(super) fn on_installed(&mut self, ctx: &mut Ctx, from: NodeId, flow: FlowId, epoch: u64) {
        self.rollout.on_installed(ctx, from, flow, epoch);
    }

    /// Handles the local relay's loss of a plan. Frames use the tree until the next one.
    pub(super) fn on_own_part_lost(&mut self, epoch: u64) {
        self.rollout.forget(epoch);
    }

    /// Releases all relay nodes, and returns the frames to the tree.
    pub(crate) fn release(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        for id in self.nodes.ids() {
            ctx.unwant(id, overlay, Interest::RelayNode);
        }
        self.rollout.return_to_tree(ctx, overlay);
    }

    /// Describes the current plan, or else the one that is being distributed.
    pub(crate) fn view(&self) -> Option<PlanView> {
        let plan = self.rollout.current().or(self.rollout.next())?;
        let (mut hot, mut standby) = (Vec::new(), Vec::new());
        for (&from, part) in &plan.parts {
            let edge = |link: u8| Some((from, part.outbound.0.get(usize::from(link))?.peer));
            hot.extend(part.primary.0.iter().filter_map(|hot| edge(hot.link)));
            standby.extend(part.standby.0.iter().filter_map(|&link| edge(link)));
        }
        let sinks = self.forecasts.iter().map(|&forecast| {
            let report = self.reports.get(&forecast.sink);
            let measured = report.and_then(|it| it.stats.on_time_fraction(self.job_started));
            Forecast {
                measured,
                ..forecast
            }
        });
        Some(PlanView {
            epoch: plan.epoch,
            carriers: self.nodes.ids().len(),
            hot,
            standby,
            followed: self.rollout.current().is_some(),
            sinks: sinks.collect(),
            aim: self.target,
        })
    }

    pub(crate) const fn nodes(&self) -> &RelayNodes {
        &self.nodes
    }

    fn replan_soon(&mut self) {
        self.job_interval = JOB_INTERVAL.min;
    }
}

/// Returns the frames per second that a plan with `deadline` can carry.
pub(super) fn frame_rate_max(deadline: Duration) -> u32 {
    let ms = u64::try_from(deadline.as_millis())
        .unwrap_or(u64::MAX)
        .max(1);
    u32::try_from((IN_FLIGHT_MAX * 1_000 / ms).min(100_000)).expect("at most 100,000")
}
