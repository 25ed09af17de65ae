//! Compares plans for the benchmark flows with two disjoint paths and with the Spines graphs. All
//! schemes know the true network.
//!
//! `cargo test -p opus-net --release --test flows -- --include-ignored --nocapture` prints the
//! table.

#![expect(clippy::print_stdout, reason = "the table is shown with --nocapture")]

use std::ops::Range;

use opus_model::{
    Flow, Network, Sampling,
    flow::{Plan, Reach},
    plan::{Goal, plan},
    reliability,
    rule::{Prediction, predict},
};
use opus_net::{
    dissemination::{best_path, cheapest, four_graphs, two_paths},
    flows::{FLOWS, TIGHT, flow},
};

/// A flow with the baseline results, which do not depend on the target.
#[derive(Debug)]
struct Case {
    network: Network,
    flow: Flow,
    /// Reliability of flooding all links.
    attainable: f64,
    single: Prediction,
    two: Prediction,
    four: [(Plan, Prediction); 4],
}

/// Miss rates and sends for one flow whose target flooding can meet.
#[derive(Clone, Copy, Debug)]
struct Row {
    flood: f64,
    single: f64,
    two: Scheme,
    spines: Scheme,
    plan: Scheme,
}

#[derive(Clone, Copy, Debug)]
struct Scheme {
    miss: f64,
    sends: f64,
}

/// The results of the feasible flows for one target and deadline class.
#[derive(Debug)]
struct Table {
    target: f64,
    rows: Vec<Row>,
}

impl Case {
    fn new(id: usize) -> Self {
        let (network, flow) = flow(id, 0);
        let reach = Reach::new(&network, flow);
        let sampling = Sampling {
            width_max: 1e-5,
            ..Sampling::default()
        };
        let single = best_path(&reach).expect("the fastest path is in time").1;
        Self {
            attainable: reliability(&network, flow, sampling).reliability,
            single,
            // Without two disjoint paths within the deadline, the baseline uses one path.
            two: two_paths(&reach).map_or(single, |two| two.1),
            four: four_graphs(&reach),
            network,
            flow,
        }
    }

    fn row(&self, target: f64) -> Option<Row> {
        if self.attainable < target {
            return None;
        }
        let reach = Reach::new(&self.network, self.flow);
        let recovery = true;
        let plan = plan(&reach, Goal { target, recovery });
        Some(Row {
            flood: 1.0 - self.attainable,
            single: 1.0 - self.single.reliability,
            two: Scheme::of(self.two),
            spines: Scheme::of(cheapest(&self.four, target)),
            plan: Scheme::of(predict(&reach, &plan, 0)),
        })
    }
}

impl Scheme {
    fn of(prediction: Prediction) -> Self {
        Self {
            miss: 1.0 - prediction.reliability,
            sends: prediction.sends,
        }
    }
}

impl Table {
    fn new(cases: &[Case], target: f64) -> Self {
        let rows = cases.iter().filter_map(|case| case.row(target)).collect();
        let table = Self { target, rows };
        table.print();
        table
    }

    fn mean(&self, value: impl Fn(&Row) -> f64) -> f64 {
        self.rows.iter().map(value).sum::<f64>() / self.rows.len() as f64
    }

    fn met(&self, scheme: fn(&Row) -> Scheme) -> usize {
        let misses = self.rows.iter().map(|row| scheme(row).miss);
        misses.filter(|&miss| miss <= 1.0 - self.target).count()
    }

    /// Fraction closed of the reliability gap between a single path and flooding.
    fn gap(&self, miss: impl Fn(&Row) -> f64) -> f64 {
        let single = self.mean(|row| row.single);
        (single - self.mean(miss)) / (single - self.mean(|row| row.flood))
    }

    fn sends_of_two(&self, sends: impl Fn(&Row) -> f64) -> f64 {
        self.mean(sends) / self.mean(|row| row.two.sends)
    }

    fn print(&self) {
        let Self { target, rows } = self;
        println!(
            "{target}, {} feasible flows: misses %, sends / two paths, gap %, met",
            rows.len()
        );
        let line = |name: &str, of: fn(&Row) -> Scheme| {
            let miss = 100.0 * self.mean(|row| of(row).miss);
            let sends = self.sends_of_two(|row| of(row).sends);
            let gap = 100.0 * self.gap(|row| of(row).miss);
            let met = self.met(of);
            println!("  {name:<8}{miss:>9.4}{sends:>7.2}{gap:>7.1}{met:>4}");
        };
        line("two", |row| row.two);
        line("spines", |row| row.spines);
        line("plan", |row| row.plan);
    }
}

#[test]
fn plan_meets_target_with_at_most_two_path_cost() {
    for id in [0, 8, 28, 35] {
        let (network, flow) = flow(id, 0);
        let reach = Reach::new(&network, flow);
        let goal = Goal {
            target: 0.999,
            recovery: true,
        };
        let prediction = predict(&reach, &plan(&reach, goal), 0);
        let two = two_paths(&reach).expect("these have two").1;
        assert!(
            prediction.reliability >= goal.target,
            "{id}: {prediction:?}"
        );
        assert!(
            prediction.sends <= 1.01 * two.sends,
            "{id}: {prediction:?}, {two:?}"
        );
    }
}

#[test]
#[ignore = "long: takes a minute unless it is optimised"]
fn plans_meet_targets_with_fewer_sends_than_baselines() {
    let cases = |ids: Range<usize>| ids.map(Case::new).collect::<Vec<_>>();
    let kinds = [(cases(0..TIGHT), 1.0), (cases(TIGHT..FLOWS), 0.65)];
    for target in [0.98, 0.99, 0.999, 0.9999] {
        let tables = kinds.each_ref();
        let tables = tables.map(|(cases, sends_max)| (Table::new(cases, target), sends_max));
        let (mut met, mut feasible, mut sends, mut spines) = (0, 0, 0.0, 0.0);
        for (table, sends_max) in &tables {
            met += table.met(|row| row.plan);
            feasible += table.rows.len();
            sends += table.rows.iter().map(|row| row.plan.sends).sum::<f64>();
            spines += table.rows.iter().map(|row| row.spines.sends).sum::<f64>();
            if (target - 0.999).abs() < 1e-9 {
                assert!(table.gap(|row| row.plan.miss) >= 0.97, "{target}");
                assert!(
                    table.sends_of_two(|row| row.plan.sends) <= **sends_max,
                    "{target}"
                );
            }
        }
        let (met_min, spines_max) = if target > 0.999 {
            (0.90, 0.63)
        } else {
            (0.98, 0.80)
        };
        assert!(feasible >= 25, "{feasible} flows are feasible at {target}");
        assert!(
            met as f64 >= met_min * feasible as f64,
            "{met} of {feasible} at {target}"
        );
        assert!(
            sends <= spines_max * spines,
            "{sends} sends, Spines {spines}, at {target}"
        );
    }
}
