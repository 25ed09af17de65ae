//! Measurements of a running overlay scenario: the true tree each second, and convergence times.

use opus_core::{OverlayId, Time};
use opus_model::{Matrix, MatrixError, Stretch, Weights, lower_bound, mst};
use opus_net::{Loss, Topology};
use opus_stack::OverlayNode;

use super::{knob, nat};
use crate::{
    checks::{TreeChecks, Violation},
    driver::{Driver, node_of},
    experiment::knob::{Effort, Turns},
    outcome::{HistoryRow, Outcome, OverlayFigures},
    programs::Programs,
    scenario::Scenario,
    spanner::{self, StretchStats},
    tree::{self, ReportedPosition, TreeMetrics},
};

/// Checks per history row. A row every five seconds matches the tick rate of an idle member.
const CHECKS_PER_TICK: u32 = 5;

/// Maximum members for the exact lower bound, which takes quadratic time and memory.
const BOUND_MEMBERS_MAX: usize = 2_000;

/// Bytes before a frame's payload, its length field included.
const HEADER_BYTES: usize = 64;

/// The measurements of one overlay.
#[derive(Debug)]
pub(super) struct Measurements {
    /// The node at the root.
    root: usize,
    matrix: Matrix,
    /// Link costs in milliseconds, if they differ from the round-trip times.
    costs: Option<Matrix>,
    /// Largest cost relative to the centralised LAST before a price change. The next field is the
    /// same ratio after the settling time.
    price_before: Option<f64>,
    price_after: Option<f64>,
    alpha: f64,
    /// Stretch bound, if the overlay is a spanner.
    k: Option<f64>,
    checks: TreeChecks,
    /// Per node: whether the scenario gives it a sink.
    pub(super) wanted: Vec<bool>,
    /// Per node: whether it has crashed and not restarted.
    pub(super) down: Vec<bool>,
    check_count: u32,
    history: Vec<HistoryRow>,
    /// Start of the current wait for all members to attach.
    awaited_since: Option<Time>,
    attached_at: Option<Time>,
    repair_us_max: Option<u64>,
    loss: f64,
    turns: Turns,
}

/// Returns the tree position that each node currently reports.
pub(crate) fn claims(
    driver: &Driver<impl crate::host::StackHost>,
    overlay: OverlayId,
) -> Vec<Option<ReportedPosition>> {
    let claim = |node| {
        let status = driver.host(node)?.stack().overlay().status(overlay)?;
        Some(ReportedPosition {
            parent: status.parent.map(node_of),
            path: status.path.iter().copied().map(node_of).collect(),
            children: status
                .children
                .iter()
                .map(|&(child, _)| node_of(child))
                .collect(),
            delay_us: status.delay_us,
            direct_us: status.direct_us,
            alpha_milli: status.alpha_milli,
            moves: status.moves,
        })
    };
    (0..driver.len()).map(claim).collect()
}

/// Returns the spanner neighbours that each node currently reports.
fn meshes(driver: &Driver<OverlayNode>, overlay: OverlayId) -> Vec<Vec<usize>> {
    let ends = |node| {
        let mesh = driver.host(node)?.overlay().status(overlay)?.mesh?;
        Some(mesh.edges.iter().map(|&(id, _)| node_of(id)).collect())
    };
    (0..driver.len())
        .map(|node| ends(node).unwrap_or_default())
        .collect()
}

impl Measurements {
    /// Creates empty measurements for the overlay rooted at `root`.
    pub(super) fn new(
        topology: &Topology,
        scenario: &Scenario,
        root: usize,
    ) -> Result<Self, MatrixError> {
        let nodes = topology.len();
        let loss = match scenario.conditions.loss {
            Loss::None => 0.0,
            Loss::Bernoulli { rate } | Loss::Gilbert { rate, .. } => rate,
        };
        Ok(Self {
            root,
            matrix: topology.to_matrix()?,
            costs: None,
            price_before: None,
            price_after: None,
            alpha: match scenario.app.k {
                Some(_) => f64::INFINITY,
                None => scenario.app.alpha,
            },
            k: scenario.app.k,
            checks: TreeChecks::new(nodes, root, nat::children_max(scenario)),
            wanted: vec![false; nodes],
            down: vec![false; nodes],
            check_count: 0,
            history: Vec::new(),
            awaited_since: None,
            attached_at: None,
            repair_us_max: None,
            loss,
            turns: Turns::default(),
        })
    }

    /// Runs the per-second checks. `sent` and `given` count the frames sent and delivered so far.
    pub(super) fn observe(
        &mut self,
        driver: &Driver<OverlayNode>,
        overlay: OverlayId,
        (sent, given): (u64, u64),
    ) -> Vec<Violation> {
        let claims = claims(driver, overlay);
        let reachable = |one: usize, other: usize| {
            let both = driver.is_running(one) && other < driver.len() && driver.is_running(other);
            both && !driver.is_cut(one, other)
        };
        let broken = self.checks.observe(driver.now(), &claims, reachable);
        self.turns
            .observe(driver.now(), || Effort::of(driver, &claims));
        self.check_count += 1;
        if self.check_count.is_multiple_of(CHECKS_PER_TICK) {
            let truth = self.truth(driver, &claims);
            let mut row = HistoryRow {
                tick: self.check_count / CHECKS_PER_TICK,
                at_s: self.check_count,
                violators: truth.violators,
                unattached: truth.unattached,
                cost: truth.cost_ms,
                edges: None,
                max_rdp: truth.rdp_max,
                mean_rdp: truth.rdp_mean,
                sent,
                delivered: given,
            };
            if let Some(k) = self.k {
                self.measure_mesh(driver, overlay, k, &mut row);
            }
            self.history.push(row);
        }
        broken
    }

    /// Measures the stretch of a spanner from a sample of members to all others.
    fn measure_mesh(
        &self,
        driver: &Driver<OverlayNode>,
        overlay: OverlayId,
        k: f64,
        row: &mut HistoryRow,
    ) {
        let edges = spanner::edges(&meshes(driver, overlay));
        let members = self.members();
        let pairs = StretchStats::of(
            &self.matrix,
            &edges,
            &members,
            k,
            members.len().div_ceil(16),
        );
        row.violators = pairs.over;
        row.unattached = pairs.unreached;
        row.cost = spanner::cost_ms(&self.matrix, &edges);
        row.edges = Some(edges.len());
        row.max_rdp = pairs.stretch_max;
        row.mean_rdp = pairs.stretch_mean;
    }

    /// Starts timing, from `since`, how long all members take to attach.
    pub(super) fn await_attached(&mut self, since: Time) {
        self.awaited_since = Some(since);
    }

    /// Polls for attachment and convergence. Returns true if polling must continue.
    pub(super) fn watch(&mut self, driver: &Driver<OverlayNode>, overlay: OverlayId) -> bool {
        let now = driver.now();
        let due = self.awaited_since.filter(|&since| now >= since);
        if due.is_none() && !self.turns.awaited() {
            return self.awaited_since.is_some();
        }
        let claims = claims(driver, overlay);
        let truth = self.truth(driver, &claims);
        let turning = self.turns.watch(now, &claims, &truth);
        let Some(since) = due else {
            return turning || self.awaited_since.is_some();
        };
        if truth.unattached > 0 {
            return true;
        }
        self.awaited_since = None;
        if self.attached_at.is_none() {
            self.attached_at = Some(now);
        } else {
            let us = now.as_micros() - since.as_micros();
            self.repair_us_max = self.repair_us_max.max(Some(us));
        }
        turning
    }

    /// Records a knob change. Members are checked against `alpha` from now on.
    pub(super) fn turn(&mut self, driver: &Driver<OverlayNode>, overlay: OverlayId, alpha: f64) {
        let effort = Effort::of(driver, &claims(driver, overlay));
        self.alpha = alpha;
        self.turns.begin(driver.now(), alpha, effort);
    }

    fn truth(
        &self,
        driver: &Driver<OverlayNode>,
        claims: &[Option<ReportedPosition>],
    ) -> TreeMetrics {
        let wanted: Vec<bool> = self.present().collect();
        let topology = driver.network().topology();
        let mut truth = tree::evaluate(topology, claims, &wanted, self.root, self.alpha);
        if let Some(costs) = &self.costs {
            let attached = truth.delay_us.iter().zip(claims).enumerate();
            let edge =
                |(node, (delay, claim)): (usize, (&Option<u64>, &Option<ReportedPosition>))| {
                    let parent = claim.as_ref()?.parent.filter(|_| delay.is_some())?;
                    Some(costs.rtt_ms(node, parent))
                };
            truth.cost_ms = attached.filter_map(edge).sum();
        }
        truth
    }

    /// Replaces the link costs.
    pub(super) fn set_costs(&mut self, costs: Result<Matrix, MatrixError>) {
        self.costs = costs.ok();
    }

    /// Records the cost ratio just before a price change.
    pub(super) fn before_price(&mut self, driver: &Driver<OverlayNode>, overlay: OverlayId) {
        let ratio = self.over_last(driver, overlay);
        self.price_before = larger(self.price_before, ratio);
    }

    /// Records the cost ratio at the end of the settling time.
    pub(super) fn after_price(&mut self, driver: &Driver<OverlayNode>, overlay: OverlayId) {
        let ratio = self.over_last(driver, overlay);
        self.price_after = larger(self.price_after, ratio);
    }

    /// Returns the current cost relative to the centralised LAST.
    fn over_last(&self, driver: &Driver<OverlayNode>, overlay: OverlayId) -> Option<f64> {
        let truth = self.truth(driver, &claims(driver, overlay));
        let last_ms = tree::last_cost_ms(self.weights(), &self.members(), self.root, self.alpha)?;
        Some(truth.cost_ms / last_ms)
    }

    /// Returns the link delays and costs.
    fn weights(&self) -> Weights<'_> {
        let costs = self.costs.as_ref().unwrap_or(&self.matrix);
        Weights::new(&self.matrix, costs).unwrap_or_else(|_| (&self.matrix).into())
    }

    /// Whether each node has a receiving program and runs.
    fn present(&self) -> impl Iterator<Item = bool> {
        self.wanted
            .iter()
            .zip(&self.down)
            .map(|(&wanted, &down)| wanted && !down)
    }

    /// Returns the root and all other expected members.
    fn members(&self) -> Vec<usize> {
        let here = |(node, here): (usize, bool)| here.then_some(node);
        std::iter::once(self.root)
            .chain(self.present().enumerate().filter_map(here))
            .collect()
    }

    /// Replaces the tree figures in `out` with spanner figures.
    fn on_spanner(
        &self,
        driver: &Driver<OverlayNode>,
        overlay: OverlayId,
        k: f64,
        out: &mut Outcome,
    ) {
        let edges = spanner::edges(&meshes(driver, overlay));
        let members = self.members();
        let pairs = StretchStats::of(&self.matrix, &edges, &members, k, 1);
        let cost_ms = spanner::cost_ms(&self.matrix, &edges);
        let figures = &mut out.figures;
        let among = self.matrix.restricted_to(&members).ok();
        if let Some((among, k)) = among.zip(Stretch::new(k).ok()) {
            let greedy_ms = opus_model::spanner(&among, k).cost(&among);
            figures.greedy_cost = Some(greedy_ms);
            figures.cost_over_greedy = Some(cost_ms / greedy_ms);
        }
        figures.violators_end = pairs.over;
        figures.unattached_end = pairs.unreached;
        figures.last_cost = None;
        figures.cost_over_last = None;
        figures.pairs_within = Some(pairs.within());
        figures.max_stretch = Some(pairs.stretch_max);
        figures.mean_stretch = Some(pairs.stretch_mean);
        figures.max_degree = spanner::degrees(&edges).into_iter().max();
        out.kind = "spanner";
        out.k = Some(k);
        out.alpha = None;
        out.cost = cost_ms;
        out.edges = Some(edges);
    }

    /// Returns the outcome, without the fields that the experiment fills in.
    pub(super) fn outcome(&self, driver: &Driver<OverlayNode>, programs: &Programs) -> Outcome {
        let claims = claims(driver, programs.overlay);
        let nodes = driver.len();
        let believed = |claim: &ReportedPosition| {
            let direct = claim.direct_us.filter(|&us| us > 0)?;
            claim
                .parent
                .map(|_| f64::from(claim.delay_us) / f64::from(direct))
        };
        let tallies = (0..nodes).map(|node| driver.tallies_of(node));
        let truth = self.truth(driver, &claims);
        let turns = self.turns.all(&Effort::of(driver, &claims));
        let mut outcome = Outcome {
            nodes,
            loss: self.loss,
            events: driver.trace.events(),
            trace_hash: driver.trace.hash(),
            kind: "last",
            root: self.root,
            alpha: Some(self.alpha),
            parent: claims.iter().map(|claim| claim.as_ref()?.parent).collect(),
            rdp: claims
                .iter()
                .map(|claim| claim.as_ref().and_then(believed))
                .collect(),
            cost: truth.cost_ms,
            alive: (0..nodes).map(|node| driver.is_running(node)).collect(),
            probes: tallies.clone().map(|tallies| tallies.probes).collect(),
            messages: tallies.map(|tallies| tallies.overlay).collect(),
            history: self.history.clone(),
            figures: OverlayFigures {
                turn_s: knob::worst(&turns, |turn| turn.settled_s),
                turn_moves: knob::worst(&turns, |turn| Some(turn.moves)),
                turn_probes: knob::worst(&turns, |turn| Some(turn.probes)),
                ..self.figures(driver, programs, &truth)
            },
            turns,
            ..Outcome::default()
        };
        if let Some(k) = self.k {
            self.on_spanner(driver, programs.overlay, k, &mut outcome);
        }
        outcome
    }

    fn figures(
        &self,
        driver: &Driver<OverlayNode>,
        programs: &Programs,
        truth: &TreeMetrics,
    ) -> OverlayFigures {
        let nodes = driver.len();
        let mean = |sum: u64| sum as f64 / nodes as f64;
        let seconds = driver.now().as_micros() as f64 / 1e6;
        let tallies = || (0..nodes).map(|node| driver.tallies_of(node));
        let dials = (0..nodes).map(|node| driver.traffic_of(node).dials).sum();
        let degrees = || (0..nodes).map(|node| driver.peers_of(node).count());
        let members = self.members();
        let last_cost = tree::last_cost_ms(self.weights(), &members, self.root, self.alpha);
        let among = self.matrix.restricted_to(&members).ok();
        let costs = self.weights().cost().restricted_to(&members).ok();
        let weights = among
            .as_ref()
            .zip(costs.as_ref())
            .and_then(|(delay, cost)| Weights::new(delay, cost).ok());
        let got = Deliveries::of(programs);
        let counts = driver.counts();
        OverlayFigures {
            violators_end: truth.violators,
            unattached_end: truth.unattached,
            last_cost,
            cost_over_last: last_cost.map(|last| truth.cost_ms / last),
            mst_cost: costs.as_ref().map(|costs| mst(costs, 0).cost(costs)),
            price_before_over_last: self.price_before,
            price_after_over_last: self.price_after,
            rdp_max: truth.rdp_max,
            rdp_mean: truth.rdp_mean,
            attached_s: self.attached_at.map(|at| at.as_micros() as f64 / 1e6),
            frames_sent: programs.sent,
            frames_blocked: programs.blocked,
            frames_due: got.due,
            frames_delivered: programs.given(),
            delivered: (got.due > 0).then(|| got.given as f64 / got.due as f64),
            delivered_least: got.fraction_min,
            duplicates: programs.duplicates,
            gaps_told: programs.gaps_told,
            repair_s: self.repair_us_max.map(|us| us as f64 / 1e6),
            stall_s: got.stall_us.map(|us| us as f64 / 1e6),
            probes_mean: mean(tallies().map(|it| it.probes).sum()),
            probes_again: mean(tallies().map(|it| it.repeated_probes).sum()),
            probe_bytes_mean: mean(tallies().map(|it| it.probe_bytes).sum()),
            dials_mean: mean(dials),
            overlay_messages_per_s: mean(tallies().map(|it| it.overlay).sum()) / seconds,
            control_bytes_per_s: mean(counts.message_bytes) / seconds,
            connections_mean: mean(degrees().sum::<usize>() as u64),
            connections_max: degrees().max().unwrap_or(0),
            control_messages: counts.messages,
            frame_bytes: counts.frame_bytes,
            times_told: reported_cost_ratio(driver, programs),
            times: weights.and_then(|weights| self.cost_over_lower_bound(weights, truth.cost_ms)),
            frame_overhead: (programs.given() > 0).then(|| {
                let min = programs.given() * (programs.payload + HEADER_BYTES) as u64;
                counts.frame_bytes as f64 / min as f64
            }),
            ..OverlayFigures::default()
        }
    }
    /// Returns the cost relative to the exact lower bound for trees within alpha, or `None` if
    /// there are too many members.
    fn cost_over_lower_bound(&self, among: Weights<'_>, cost_ms: f64) -> Option<f64> {
        let alpha = Stretch::new(self.alpha).ok()?;
        let few = (2..=BOUND_MEMBERS_MAX).contains(&among.len());
        few.then(|| cost_ms / lower_bound(among, 0, alpha))
    }
}

/// Delivery totals over the sinks of an application.
#[derive(Debug, Default)]
struct Deliveries {
    due: u64,
    given: u64,
    /// Delivered fraction of the worst sink.
    fraction_min: Option<f64>,
    stall_us: Option<u64>,
}

impl Deliveries {
    fn of(programs: &Programs) -> Self {
        let counted = programs.counted_from..programs.sent;
        let mut got = Self::default();
        for sink in programs.sinks.iter().flatten() {
            let (due, given) = sink.due_and_given(&counted);
            got.due += due;
            got.given += given;
            if due > 0 {
                let share = given as f64 / due as f64;
                got.fraction_min = Some(got.fraction_min.map_or(share, |min| min.min(share)));
            }
            got.stall_us = got.stall_us.max(sink.stall_us);
        }
        got
    }
}

/// Returns the root's upper bound on the ratio of cost to optimum.
fn reported_cost_ratio(driver: &Driver<OverlayNode>, programs: &Programs) -> Option<f64> {
    let root = driver.host(programs.root)?;
    let sums = root.overlay().status(programs.overlay)?.sums;
    sums.times_milli().map(|milli| milli as f64 / 1e3)
}

/// Returns the larger of two optional values.
fn larger(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    one.into_iter().chain(other).reduce(f64::max)
}
