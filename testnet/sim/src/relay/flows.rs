//! The seeded set of 38 flows: plans that know the network, followed by the forwarding cores.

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
    carry::{Carriage, names, told},
    line::OUTAGE,
    measured::{Survey, planned},
    outcome::{FlowRow, SharedRow, TargetRow},
    shared::{Findings, Pair, Shared, apart},
};

/// The trial.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flows {
    /// Which set of 38; the seed of a run changes only what is lost.
    #[serde(default)]
    pub set: u32,
    /// So many of the 38, half of them tight.
    pub flows: usize,
    /// Each flow is planned and carried for each of these shares on time.
    pub targets: Vec<f64>,
    /// Plans are also made on what nodes measured of their links in so many seconds; 0: they are
    /// not.
    #[serde(default)]
    pub measured_s: u32,
    /// In place of what else befalls links, all fail as often, and two of each flow together.
    #[serde(default)]
    pub shared: Option<Shared>,
    /// Most frames of a flow. It ends earlier, once it is clear whether its target is reached.
    pub frames: u32,
}

/// A flow, and what others make of it whatever the target.
struct Case {
    id: usize,
    network: Network,
    flow: Flow,
    /// Share on time over all links, each used once.
    flood: f64,
    single: Prediction,
    two: Prediction,
    four: [(Plan, Prediction); 4],
    /// How long outages last.
    outage: Duration,
    /// The two links that fail together, if the trial has such.
    shared: Option<Pair>,
}

/// What came of all flows.
#[derive(Default)]
pub(super) struct Ran {
    /// By plans that know the network.
    pub(super) known: Vec<Done>,
    /// By plans that know what was measured.
    pub(super) measured: Vec<Done>,
    /// By plans that take what was measured for independent, where links fail together.
    pub(super) apart: Vec<Done>,
    /// What was found out about those.
    pub(super) shared: Vec<SharedRow>,
}

/// One flow carried for one target.
pub(super) struct Done {
    row: FlowRow,
    single: f64,
    spines: f64,
}

impl Flows {
    /// Errors: a field and what is wrong with it.
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(1..=FLOWS).contains(&self.flows) {
            return Err(("flows", "is not within 1 and 38"));
        }
        let lawful = |target: &f64| (0.5..=0.9999).contains(target);
        if self.targets.is_empty() || !self.targets.iter().all(lawful) {
            return Err(("targets", "are not one or more shares of .5 to .9999"));
        }
        if let Some(shared) = &self.shared {
            shared.check()?;
            if self.measured_s == 0 {
                return Err(("measured_s", "is 0, and nobody could find what is shared"));
            }
        }
        if !(1..=100_000_000).contains(&self.frames) {
            return Err(("frames", "is not within 1 and 100,000,000"));
        }
        Ok(())
    }

    /// Carries all flows: by plans that know the network, and by those that know what was measured.
    pub(super) fn run(&self, seed: Seed, totals: &mut Totals) -> Ran {
        let ids: Vec<usize> = (0..self.flows).map(|at| at * FLOWS / self.flows).collect();
        let shared = self.shared.map(|shared| (shared, self.targets[0]));
        let mut all = Ran::default();
        for id in ids {
            let seed = seed.derive("flow", id as u64);
            let case = Case::new(id, self.set.into(), shared);
            let mut of_flow = Totals::default();
            let known = self.carry(&case, seed, &mut of_flow, |goal| case.told(goal));
            all.known.extend(known);
            if self.measured_s > 0 {
                self.measure(&case, seed, &mut of_flow, &mut all);
            }
            totals.join(&of_flow);
        }
        all
    }

    /// Has the nodes measure their links, and carries the flow by plans on that.
    fn measure(&self, case: &Case, seed: Seed, totals: &mut Totals, all: &mut Ran) {
        let lasting = Duration::from_secs(self.measured_s.into());
        let mut findings = case.shared.map(|pair| Findings::new(case.id, pair));
        let overlay = Survey::run(
            &case.network,
            lasting,
            case.outage,
            seed,
            |since, survey| {
                if let Some(findings) = &mut findings {
                    findings.look(since, &survey.overlay().groups);
                }
            },
        );
        let mut carry = |overlay: &Overlay| {
            let told = |goal| planned(overlay, case.flow, goal);
            self.carry(case, seed, totals, told)
        };
        all.measured.extend(carry(&overlay));
        if let Some(findings) = findings {
            let network = apart(&overlay.network);
            all.apart.extend(carry(&Overlay { network, ..overlay }));
            all.shared.push(findings.row());
        }
    }

    /// Carries a flow for each target; `told` gives the parts of its plan.
    fn carry(
        &self,
        case: &Case,
        seed: Seed,
        totals: &mut Totals,
        told: impl Fn(Goal) -> Vec<(usize, Install)>,
    ) -> Vec<Done> {
        let reach = Reach::new(&case.network, case.flow);
        let mut done = Vec::new();
        for (number, &target) in (0..).zip(&self.targets) {
            let recovery = true;
            let parts = told(Goal { target, recovery });
            let seed = seed.derive("target", number);
            let is_clear = |offered, missed| is_clear(target, offered, missed);
            let carriage = Carriage {
                outage: case.outage,
                ..Carriage::new(&reach, parts, self.frames)
            };
            let net = carriage.one_by_one(true, is_clear, seed);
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
            done.push(Done {
                row,
                single: case.single.reliability,
                spines: cheapest(&case.four, target).sends,
            });
        }
        done
    }
}

impl Case {
    /// `shared`: see [`Flows::shared`], and the target that is relied on two links for.
    fn new(id: usize, set: u64, shared: Option<(Shared, f64)>) -> Self {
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
            // Who has no two disjoint paths in time uses one.
            two: two_paths(&reach).map_or(single, |two| two.1),
            four: four_graphs(&reach),
            outage: shared.map_or(OUTAGE, |(shared, _)| shared.lasts()),
            shared: pair,
            network,
            flow,
        }
    }

    /// The parts of a plan of who knows the network.
    fn told(&self, goal: Goal) -> Vec<(usize, Install)> {
        let reach = Reach::new(&self.network, self.flow);
        told(&reach, &plan(&reach, goal), &names(&self.network))
    }
}

/// Whether so many misses leave no doubt about the target: 4 sigma. With few of them these are not
/// those of a normal distribution, so that 8 come on top.
fn is_clear(target: f64, offered: u64, missed: u64) -> bool {
    let (allowed, missed) = ((1.0 - target) * offered as f64, missed as f64);
    let doubt = 4.0 * missed.sqrt();
    missed + doubt + 8.0 < allowed || missed - doubt > allowed
}

/// The rows to tell, if there are any.
pub(super) fn rows(all: Vec<Done>) -> (Option<Vec<FlowRow>>, Option<Vec<TargetRow>>) {
    if all.is_empty() {
        return (None, None);
    }
    let targets = by_target(&all);
    let flows = all.into_iter().map(|done| done.row).collect();
    (Some(flows), Some(targets))
}

/// Nodes of all overlays.
pub(super) fn nodes(all: &[Done]) -> usize {
    let mut overlays: Vec<(usize, usize)> = all
        .iter()
        .map(|done| (done.row.id, done.row.nodes))
        .collect();
    overlays.dedup();
    overlays.iter().map(|(_, nodes)| nodes).sum()
}

/// What came of all feasible flows of each target, tight ones and slack ones.
fn by_target(all: &[Done]) -> Vec<TargetRow> {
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
        let rows: Vec<&Done> = all.iter().filter(|done| is_of(&done.row)).collect();
        (!rows.is_empty()).then(|| target_row(target, factor, &rows))
    });
    rows.collect()
}

fn target_row(target: f64, factor: f64, rows: &[&Done]) -> TargetRow {
    let sum = |value: fn(&Done) -> f64| rows.iter().map(|done| value(done)).sum::<f64>();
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

    use super::{super::net::Net, *};

    const GOAL: Goal = Goal {
        target: 0.99,
        recovery: true,
    };

    fn carry(case: &Case, pass: bool, frames: u32) -> Net {
        let reach = Reach::new(&case.network, case.flow);
        let carriage = Carriage::new(&reach, case.told(GOAL), frames);
        carriage.one_by_one(pass, |_, _| false, Seed::new(1))
    }

    #[test]
    fn frames_that_are_passed_over_go_as_if_they_were_carried() {
        for id in [1, 30] {
            let case = Case::new(id, 0, None);
            let [all, few] = [false, true].map(|pass| carry(&case, pass, 20_000));
            assert_eq!(few.ledger.counts(), all.ledger.counts(), "{id}");
            // A link that failed is given up until it answers, and that is a matter of frames.
            let sends = few.all_sends() as f64 / all.all_sends() as f64;
            assert!((sends - 1.0).abs() < 0.001, "{id}: {sends}");
            let (few, all) = (few.trace.events(), all.trace.events());
            assert!(2 * few < all, "{few} of {all} events");
        }
    }

    #[test]
    fn what_comes_of_a_plan_is_what_was_predicted() {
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
    fn what_is_clear_is_so_on_both_sides() {
        assert!(is_clear(0.999, 40_000, 8) && is_clear(0.999, 40_000, 100));
        assert!(!is_clear(0.999, 40_000, 36) && !is_clear(0.999, 1_000, 0));
    }
}
