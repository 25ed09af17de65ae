//! Runs the seeded set of 38 flows through the forwarding cores, with computed plans.

use std::time::Duration;

use opus_core::Seed;
use opus_model::{
    Flow, Network, Sampling,
    flow::{Plan, Reach},
    plan::{Goal, plan},
    reliability,
    rule::Prediction,
};
use opus_net::{
    dissemination::{best_path, cheapest, four_graphs, two_paths},
    flows::{FLOWS, TIGHT, flow},
};
use opus_probe::map::Overlay;
use opus_relay::Install;
use serde::{Deserialize, Serialize};

use super::{
    Totals,
    flow_run::{FlowRun, node_ids, plan_parts},
    link::OUTAGE,
    outcome::{FlowRow, SharedRow, TargetRow},
    shared_risk::{LinkPair, SharedRisk, without_shared_risk},
    survey::{Survey, planned},
};
use crate::kind::{ScenarioError, ensure, within};

/// Settings of the flow set trial.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flows {
    /// Index of the set of 38 flows. The seed of a run affects only the losses.
    #[serde(default)]
    pub set: u32,
    /// Number of flows to run, half of them with tight deadlines.
    pub flows: usize,
    /// On-time targets. Each flow is planned and run once per target.
    pub targets: Vec<f64>,
    /// Seconds of link measurement for a second set of plans, which use only measured values. Zero
    /// disables these plans.
    #[serde(default)]
    pub measured_s: u32,
    /// Replaces the link faults with uniform outages and one shared-risk pair per flow.
    pub shared: Option<SharedRisk>,
    /// Maximum frames per flow. A flow stops early once its result is statistically clear.
    pub frames: u32,
}

/// A flow with the baseline results, which do not depend on the target.
struct Case {
    id: usize,
    network: Network,
    flow: Flow,
    /// On-time fraction when flooding every link once.
    flood: f64,
    single: Prediction,
    two: Prediction,
    four: [(Plan, Prediction); 4],
    /// Mean outage duration.
    outage: Duration,
    /// The shared-risk pair, if the trial has one.
    shared: Option<LinkPair>,
}

/// The results of all flows.
#[derive(Default)]
pub(super) struct FlowResults {
    /// With plans based on the true network.
    pub(super) known: Vec<FlowResult>,
    /// With plans based on measurements.
    pub(super) measured: Vec<FlowResult>,
    /// With plans based on measurements that ignore shared risk.
    pub(super) independent: Vec<FlowResult>,
    /// Detection results for the shared-risk pairs.
    pub(super) shared: Vec<SharedRow>,
}

/// The result of one flow for one target.
pub(super) struct FlowResult {
    row: FlowRow,
    single: f64,
    spines: f64,
}

impl Flows {
    /// Validates the settings. The error holds the field name and the problem.
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("flows", self.flows, 1..=FLOWS)?;
        ensure(!self.targets.is_empty(), "targets", "must not be empty")?;
        for &target in &self.targets {
            within("targets", target, 0.5..=0.9999)?;
        }
        if let Some(shared) = &self.shared {
            shared.check()?;
            let measures = self.measured_s > 0;
            ensure(
                measures,
                "measured_s",
                "must be positive to detect shared risk",
            )?;
        }
        within("frames", self.frames, 1..=100_000_000)
    }

    /// Runs all flows, with plans based on the true network and on measurements.
    pub(super) fn run(&self, seed: Seed, totals: &mut Totals) -> FlowResults {
        let ids: Vec<usize> = (0..self.flows).map(|at| at * FLOWS / self.flows).collect();
        let shared = self.shared.map(|shared| (shared, self.targets[0]));
        let mut all = FlowResults::default();
        for id in ids {
            let seed = seed.derive("flow", id as u64);
            let case = Case::new(id, self.set.into(), shared);
            let mut of_flow = Totals::default();
            let known = self.carry(&case, seed, &mut of_flow, |goal| case.exact_parts(goal));
            all.known.extend(known);
            if self.measured_s > 0 {
                self.measure(&case, seed, &mut of_flow, &mut all);
            }
            totals.join(&of_flow);
        }
        all
    }

    /// Lets the nodes measure their links, and runs the flow with plans based on the results.
    fn measure(&self, case: &Case, seed: Seed, totals: &mut Totals, all: &mut FlowResults) {
        let lasting = Duration::from_secs(self.measured_s.into());
        let mut findings = case.shared.map(|links| SharedRow {
            id: case.id,
            links,
            ..SharedRow::default()
        });
        let overlay = Survey::run(
            &case.network,
            lasting,
            case.outage,
            seed,
            |since, survey| {
                if let Some(findings) = &mut findings {
                    findings.observe(since, &survey.overlay().groups);
                }
            },
        );
        let mut carry = |overlay: &Overlay| {
            let parts_for = |goal| planned(overlay, case.flow, goal);
            self.carry(case, seed, totals, parts_for)
        };
        all.measured.extend(carry(&overlay));
        if let Some(findings) = findings {
            let network = without_shared_risk(&overlay.network);
            all.independent
                .extend(carry(&Overlay { network, ..overlay }));
            all.shared.push(findings);
        }
    }

    /// Runs a flow once per target. `parts_for` returns the per-node parts of the plan for a goal.
    fn carry(
        &self,
        case: &Case,
        seed: Seed,
        totals: &mut Totals,
        parts_for: impl Fn(Goal) -> Vec<(usize, Install)>,
    ) -> Vec<FlowResult> {
        let reach = Reach::new(&case.network, case.flow);
        let mut done = Vec::new();
        for (number, &target) in (0..).zip(&self.targets) {
            let recovery = true;
            let parts = parts_for(Goal { target, recovery });
            let seed = seed.derive("target", number);
            let is_clear = |offered, missed| is_conclusive(target, offered, missed);
            let flow_run = FlowRun {
                outage: case.outage,
                ..FlowRun::new(&reach, parts, self.frames)
            };
            let net = flow_run.one_by_one(true, is_clear, seed);
            totals.add(&net);
            let counts = net.ledger.counts();
            let on_time = counts.on_time as f64 / counts.offered as f64;
            let row = FlowRow {
                id: case.id,
                nodes: case.network.nodes(),
                factor: if case.id < TIGHT { 1.7 } else { 3.0 },
                deadline_ms: case.flow.deadline_ms,
                target,
                feasible: case.flood >= target,
                flood: case.flood,
                offered: counts.offered,
                on_time: counts.on_time,
                late: counts.late,
                lost: counts.lost,
                on_time_fraction: on_time,
                tx_per_frame: net.all_sends() as f64 / counts.offered as f64,
                two_path_tx: case.two.sends,
                duplicates_delivered: net.ledger.duplicates,
                met: on_time >= target,
            };
            done.push(FlowResult {
                row,
                single: case.single.reliability,
                spines: cheapest(&case.four, target).sends,
            });
        }
        done
    }
}

impl Case {
    /// `shared` holds [`Flows::shared`] and the target used to select the shared-risk pair.
    fn new(id: usize, set: u64, shared: Option<(SharedRisk, f64)>) -> Self {
        let (mut network, flow) = flow(id, set);
        let pair = shared.map(|(shared, target)| {
            let (planted, pair) = shared.plant(&network, flow, target);
            network = planted;
            pair
        });
        let reach = Reach::new(&network, flow);
        let sampling = Sampling {
            width_max: 1e-5,
            ..Sampling::default()
        };
        let single = best_path(&reach).expect("the fastest path is in time").1;
        Self {
            id,
            flood: reliability(&network, flow, sampling).reliability,
            single,
            // Without two disjoint paths within the deadline, the baseline uses one path.
            two: two_paths(&reach).map_or(single, |two| two.1),
            four: four_graphs(&reach),
            outage: shared.map_or(OUTAGE, |(shared, _)| shared.lasts()),
            shared: pair,
            network,
            flow,
        }
    }

    /// Returns the per-node parts of a plan based on the true network.
    fn exact_parts(&self, goal: Goal) -> Vec<(usize, Install)> {
        let reach = Reach::new(&self.network, self.flow);
        plan_parts(&reach, &plan(&reach, goal), &node_ids(&self.network))
    }
}

/// Whether the miss count differs from the target by four standard deviations. Small counts are not
/// normally distributed, so passing needs a further margin of 8.
fn is_conclusive(target: f64, offered: u64, missed: u64) -> bool {
    let (allowed, missed) = ((1.0 - target) * offered as f64, missed as f64);
    let margin = 4.0 * missed.sqrt();
    missed + margin + 8.0 < allowed || missed - margin > allowed
}

/// Returns the per-flow and per-target rows, if there are results.
pub(super) fn rows(all: Vec<FlowResult>) -> (Option<Vec<FlowRow>>, Option<Vec<TargetRow>>) {
    if all.is_empty() {
        return (None, None);
    }
    let targets = by_target(&all);
    let flows = all.into_iter().map(|done| done.row).collect();
    (Some(flows), Some(targets))
}

/// Returns the total number of nodes in all overlays.
pub(super) fn nodes(all: &[FlowResult]) -> usize {
    let mut overlays: Vec<(usize, usize)> = all
        .iter()
        .map(|done| (done.row.id, done.row.nodes))
        .collect();
    overlays.dedup();
    overlays.iter().map(|(_, nodes)| nodes).sum()
}

/// Summarises the feasible flows per target, separately for tight and slack deadlines.
fn by_target(all: &[FlowResult]) -> Vec<TargetRow> {
    let mut targets: Vec<f64> = all.iter().map(|done| done.row.target).collect();
    targets.sort_by(f64::total_cmp);
    targets.dedup();
    let kinds = targets
        .iter()
        .flat_map(|&target| [(target, 1.7), (target, 3.0)]);
    let rows = kinds.filter_map(|(target, factor)| {
        let is_of = |row: &FlowRow| {
            let same = (row.target, row.factor) == (target, factor);
            same && row.feasible
        };
        let rows: Vec<&FlowResult> = all.iter().filter(|done| is_of(&done.row)).collect();
        (!rows.is_empty()).then(|| target_row(target, factor, &rows))
    });
    rows.collect()
}

fn target_row(target: f64, factor: f64, rows: &[&FlowResult]) -> TargetRow {
    let sum = |value: fn(&FlowResult) -> f64| rows.iter().map(|done| value(done)).sum::<f64>();
    let sends = sum(|done| done.row.tx_per_frame);
    let single = sum(|done| done.single);
    TargetRow {
        target,
        factor,
        feasible: rows.len(),
        met: rows.iter().filter(|done| done.row.met).count(),
        tx_per_frame: sends / rows.len() as f64,
        tx_over_two_paths: sends / sum(|done| done.row.two_path_tx),
        tx_over_four_graphs: sends / sum(|done| done.spines),
        gap: (sum(|done| done.row.on_time_fraction) - single)
            / (sum(|done| done.row.flood) - single),
    }
}

#[cfg(test)]
mod tests {
    use opus_model::rule::predict;

    use super::{super::core_network::CoreNetwork, *};

    const GOAL: Goal = Goal {
        target: 0.99,
        recovery: true,
    };

    fn carry(case: &Case, skip: bool, frames: u32) -> CoreNetwork {
        let reach = Reach::new(&case.network, case.flow);
        let flow_run = FlowRun::new(&reach, case.exact_parts(GOAL), frames);
        flow_run.one_by_one(skip, |_, _| false, Seed::new(1))
    }

    #[test]
    #[ignore = "slow"]
    fn skipping_frames_gives_the_same_counts() {
        for id in [1, 30] {
            let case = Case::new(id, 0, None);
            let [all, few] = [false, true].map(|skip| carry(&case, skip, 20_000));
            assert_eq!(few.ledger.counts(), all.ledger.counts(), "{id}");
            // A failed link is avoided until it responds again, which depends on the frames sent.
            let sends = few.all_sends() as f64 / all.all_sends() as f64;
            assert!((sends - 1.0).abs() < 0.001, "{id}: {sends}");
            let (few, all) = (few.trace.events(), all.trace.events());
            assert!(2 * few < all, "{few} of {all} events");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn measured_reliability_matches_the_prediction() {
        let case = Case::new(12, 0, None);
        let reach = Reach::new(&case.network, case.flow);
        let expected = predict(&reach, &plan(&reach, GOAL), 0);
        let net = carry(&case, true, 100_000);
        let counts = net.ledger.counts();
        let share = |count: u64| count as f64 / counts.offered as f64;
        // 5 sigma.
        let by = 5.0 * ((1.0 - expected.reliability) / 1e5).sqrt();
        let off = (share(counts.on_time) - expected.reliability).abs();
        assert!(off < by, "{counts:?} {expected:?}");
        let sends = share(net.all_sends()) / expected.sends;
        assert!((0.99..1.01).contains(&sends), "{sends} {expected:?}");
    }

    #[test]
    fn stopping_rule_decides_in_both_directions() {
        assert!(is_conclusive(0.999, 40_000, 8) && is_conclusive(0.999, 40_000, 100));
        assert!(!is_conclusive(0.999, 40_000, 36) && !is_conclusive(0.999, 1_000, 0));
    }
}
