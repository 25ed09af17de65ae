//! The flags, charts and tables of dicast scenarios.

use std::path::PathBuf;

use opus_report::{
    chart::{Line, chart},
    console::Append,
};
use opus_sim::{DicastOutcome, DicastScenario, HistorySample, ScenarioRun, bytes_over_first};
use serde_json::{Value, json};

use super::{
    RunArgs,
    report::{Present, Runs},
};

impl Present for DicastScenario {
    const FLAGS: &[&str] = &["--sizes"];

    fn apply(&mut self, args: &RunArgs) -> anyhow::Result<()> {
        if args.nodes.is_some() || !args.sizes.is_empty() {
            self.sizes.clone_from(&args.sizes);
        }
        Ok(())
    }

    /// Compares the traffic of the sizes, and the cost of simulating one node for one second. The
    /// events show the work that the protocol causes, and the time per event the effect of caches.
    fn comparison(&self, runs: &Runs<Self>) -> Value {
        if self.sizes.len() < 2 {
            return json!({});
        }
        let outcomes: Vec<_> = runs.iter().map(|run| &run.outcome).collect();
        let bytes = outcomes.chunks(self.sizes.len()).map(bytes_over_first);
        let costs = runs.iter().map(|ScenarioRun { cost, outcome, .. }| {
            let node_s = outcome.nodes as f64 * f64::from(outcome.virtual_s);
            let cpu_us = cost.cpu_s.unwrap_or(0.0) * 1e6;
            json!({
                "nodes": outcome.nodes,
                "cpu_us_per_node_s": cpu_us / node_s,
                "events_per_node_s": outcome.events as f64 / node_s,
                "cpu_us_per_event": cpu_us / outcome.events as f64,
            })
        });
        json!({ "bytes_over_first": bytes.collect::<Value>(), "costs": costs.collect::<Value>() })
    }

    fn charts(&self, run: &ScenarioRun<DicastOutcome>) -> String {
        let history = &run.outcome.history;
        let line = |name, value: &dyn Fn(&HistorySample) -> Option<f64>| {
            let points = history
                .iter()
                .map(|row| (row.at_s as f64, value(row)))
                .collect();
            Line { name, points }
        };
        let count =
            |name, value: fn(&HistorySample) -> usize| line(name, &|row| Some(value(row) as f64));
        let spread = |value: fn(&HistorySample) -> Option<(f64, f64)>| {
            let median = line("median", &|row| Some(value(row)?.0));
            [median, line("99th percentile", &|row| Some(value(row)?.1))]
        };
        let mut html = String::new();
        let mut draw = |title, lines: &[Line<'_>]| chart(&mut html, title, lines);
        let mean = line("mean", &|row| Some(row.sent_mean));
        draw("mean bytes sent per node and second", &[mean]);
        let max = line("maximum", &|row| Some(row.traffic_max as f64));
        draw("maximum bytes sent or received per node and second", &[max]);
        let age = spread(|row| row.age_s);
        draw("age of the root's load aggregate, seconds", &age);
        let error = spread(|row| row.error_over_eps);
        draw("error of the aggregate, relative to the tolerance", &error);
        let bound = spread(|row| row.half_width_over_eps);
        draw("error bound, relative to the tolerance", &bound);
        let nodes = [
            count("running", |row| row.alive),
            count("not covered", |row| row.alive - row.covered),
            count("entries of failed nodes", |row| row.dead_seats),
        ];
        draw("nodes", &nodes);
        let covered = line("covered", &|row| {
            Some(row.covered as f64 / row.alive.max(1) as f64)
        });
        draw("fraction of running nodes covered", &[covered]);
        let trees = [
            count("trees", |row| row.roots),
            count("two clusters", |row| row.seated_twice),
            count("none", |row| row.unseated),
        ];
        draw("trees, and nodes in two clusters or none", &trees);
        html
    }

    fn files(&self, args: &RunArgs, runs: &Runs<Self>) -> anyhow::Result<Vec<(PathBuf, Vec<u8>)>> {
        let file = args.out.as_ref().map(|folder| folder.join("history.csv"));
        Ok(Vec::from_iter(
            file.map(|file| (file, history(runs).into())),
        ))
    }
}

/// Formats the history as CSV, with one row per run and second.
fn history(runs: &Runs<DicastScenario>) -> String {
    let mut csv = String::from(
        "nodes,seed,at_s,alive,covered,roots,dead_seats,unseated,seated_twice,sent_mean,\
         traffic_max,age_s_p50,age_s_p99,half_width_over_eps_p50,half_width_over_eps_p99,\
         error_over_eps_p50,error_over_eps_p99\n",
    );
    for run in runs {
        for row in &run.outcome.history {
            write!(
                csv,
                "{},{},{},{},{},{},{},{},{},{:.1},{}",
                run.outcome.nodes,
                run.seed,
                row.at_s,
                row.alive,
                row.covered,
                row.roots,
                row.dead_seats,
                row.unseated,
                row.seated_twice,
                row.sent_mean,
                row.traffic_max
            );
            for pair in [row.age_s, row.half_width_over_eps, row.error_over_eps] {
                match pair {
                    Some((middle, most)) => write!(csv, ",{middle:.4},{most:.4}"),
                    None => csv.push_str(",,"),
                }
            }
            csv.push('\n');
        }
    }
    csv
}
