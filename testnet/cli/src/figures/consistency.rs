//! Checks the paper's claim that adding replicas can reduce availability.
//!
//! Section 2 makes this claim about TACT without a figure. This plot shows simulated and predicted
//! availability against the number of replicas, with one line per consistency level.
//!
//! Source: Opus 2.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::Args;
use opus_report::{
    console::Append,
    plot::{Plot, PlotLine, Stroke},
};
use opus_sim::{ConsistencyRow, ConsistencyScenario, ConsistencyWorld, RunOptions, ScenarioFile};

use super::publish;

/// The scenario whose world the figure uses.
const SCENARIO: &str = include_str!("../../../scenarios/consistency.toml");

/// Line colours, used in rotation.
const COLOURS: [&str; 4] = ["#1f5f99", "#2e8b57", "#b8860b", "#c0392b"];

/// Options of the figure.
#[derive(Args, Debug)]
pub(crate) struct ConsistencyArgs {
    /// Output directory, created if missing
    #[arg(long, value_name = "DIR", default_value = "target/figures")]
    out: PathBuf,
    /// Number of requests per replica set
    #[arg(long, value_name = "N", default_value_t = 400_000,
          value_parser = clap::value_parser!(u32).range(1_000..=10_000_000))]
    requests: u32,
    /// Seed for requests and outages
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

/// Runs the simulation and writes the figure. Fails if a file cannot be written.
pub(super) fn run(args: &ConsistencyArgs) -> anyhow::Result<ExitCode> {
    let mut file = ScenarioFile::<ConsistencyScenario>::from_toml(SCENARIO)?;
    "figure-consistency".clone_into(&mut file.name);
    file.expect.clear();
    file.settings.world.requests = args.requests;
    let run = file.run(args.seed, RunOptions::default())?;
    let json = serde_json::to_string_pretty(&run).context("the result is not finite")?;
    let lines = lines(&run.outcome.rows);
    let files = [
        ("consistency.svg", svg(&lines, &file.settings.world)),
        ("consistency.csv", csv(&run.outcome.rows)),
        ("consistency.json", json + "\n"),
    ];
    publish(&args.out, &files, &table(&lines))
}

/// The rows of one consistency level by ascending replica count, and the set that Opus chooses.
struct LevelSeries<'a> {
    name: String,
    rows: Vec<&'a ConsistencyRow>,
    chosen: Option<&'a ConsistencyRow>,
}

fn lines(rows: &[ConsistencyRow]) -> Vec<LevelSeries<'_>> {
    let levels = rows.chunk_by(|one, next| one.consistency == next.consistency);
    let series = levels.map(|rows| LevelSeries {
        name: rows[0].consistency.to_string(),
        rows: rows.iter().filter(|row| !row.chosen).collect(),
        chosen: rows.iter().find(|row| row.chosen),
    });
    series.collect()
}

fn csv(rows: &[ConsistencyRow]) -> String {
    let mut csv = String::from("consistency,replicas,chosen,predicted,measured\n");
    for row in rows {
        writeln!(
            csv,
            "{},{},{},{:.6},{:.6}",
            row.consistency, row.replicas, row.chosen, row.predicted, row.measured
        );
    }
    csv
}

fn table(lines: &[LevelSeries<'_>]) -> String {
    let mut text = format!(
        "{:<14}{:>20}{:>20}{:>20}\n",
        "answered, %", "best", "in each cell", "chosen by Opus"
    );
    let of = |row: Option<&ConsistencyRow>| {
        row.map_or(String::new(), |row| {
            format!("{:.2} with {:>2}", 100.0 * row.measured, row.replicas)
        })
    };
    for line in lines {
        let best = line.rows.iter().copied();
        let best = best.max_by(|one, other| one.measured.total_cmp(&other.measured));
        writeln!(
            text,
            "{:<14}{:>20}{:>20}{:>20}",
            line.name,
            of(best),
            of(line.rows.last().copied()),
            of(line.chosen)
        );
    }
    text
}

fn svg(levels: &[LevelSeries<'_>], world: &ConsistencyWorld) -> String {
    let measured = |row: &&ConsistencyRow| (row.replicas as f64, 100.0 * row.measured);
    let predicted = |row: &&ConsistencyRow| (row.replicas as f64, 100.0 * row.predicted);
    let mut lines = Vec::new();
    for (level, colour) in levels.iter().zip(COLOURS.into_iter().cycle()) {
        let rows = level.rows.iter();
        lines.extend([
            PlotLine::new(
                &level.name,
                colour,
                Stroke::Solid,
                rows.clone().map(measured),
            ),
            PlotLine::new("", colour, Stroke::Dotted, rows.map(predicted)),
            PlotLine::new("", colour, Stroke::Rings, level.chosen.iter().map(measured)),
        ]);
    }
    let points = lines.iter().flat_map(|line| &line.points);
    let lowest = points.map(|point| point.1).fold(99.0, f64::min);
    let [writes, cells, paths, regions] = [
        world.writes,
        world.cell_out,
        world.link_out,
        world.region_out,
    ]
    .map(|it| 100.0 * it);
    let plot = Plot {
        title: "More replicas are not always better",
        subtitle: &format!(
            "{writes:.0} % of the requests write. Out: cells {cells:.1} %, links {paths:.1} %, \
             regions {regions:.1} % of the time"
        ),
        x_label: "replicas (\u{25cf} measured, dotted: predicted, \u{25cb} what Opus chooses)",
        y_label: "requests answered, %",
        origin: (1.0, 10.0 * (lowest / 10.0).floor()),
        lines,
    };
    plot.svg()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(replicas: usize, chosen: bool, share: f64) -> ConsistencyRow {
        ConsistencyRow {
            consistency: "all".parse().unwrap(),
            replicas,
            chosen,
            predicted: share,
            measured: share,
        }
    }

    #[test]
    fn points_match_the_axes() {
        let rows = [row(1, false, 1.0), row(3, false, 0.92), row(1, true, 1.0)];
        let lines = lines(&rows);
        assert_eq!((lines.len(), lines[0].rows.len()), (1, 2));
        let file = ScenarioFile::<ConsistencyScenario>::from_toml(SCENARIO).unwrap();
        // A range of eight percentage points gives a tick every 2 %.
        let svg = svg(&lines, &file.settings.world);
        assert!(svg.contains("points=\"66.0,92.0 628.0,332.0\""), "{svg}");
        assert!(
            svg.contains(">90</text>") && svg.contains("r=\"8\""),
            "{svg}"
        );
        assert_eq!(csv(&rows).lines().count(), 4);
    }
}
