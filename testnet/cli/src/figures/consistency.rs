//! Checks the paper's claim that adding replicas can reduce availability.
//!
//! Section 2 makes this claim about TACT without a figure. This plot shows simulated and predicted
//! availability against the number of replicas, with one line per consistency level.
//!
//! Source: Opus 2.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::Args;
use opus_report::console::put;
use opus_sim::{
    ConsistencyExpect, ConsistencyOutcome, ConsistencyRow, ConsistencyScenario, ConsistencyWorld,
    run_consistency,
};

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
    let scenario = ConsistencyScenario {
        kind: "consistency".to_owned(),
        name: "figure-consistency".to_owned(),
        claim: String::new(),
        seeds: vec![args.seed],
        world: ConsistencyWorld {
            requests: args.requests,
            ..ConsistencyWorld::default()
        },
        expect: ConsistencyExpect::default(),
        ci: None,
    };
    let outcome = run_consistency(&scenario, args.seed)?;
    let lines = lines(&outcome.rows);
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create directory {}", args.out.display()))?;
    let files = [
        ("consistency.svg", svg(&lines, &scenario.world)),
        ("consistency.csv", csv(&outcome.rows)),
        ("consistency.json", json(&outcome)?),
    ];
    for (file, text) in files {
        let file = args.out.join(file);
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let text = format!(
        "{}wrote the plot and tables to {}\n",
        table(&lines),
        args.out.display()
    );
    // The files are the result, so ignore a closed standard output.
    drop(std::io::Write::write_all(
        &mut std::io::stdout(),
        text.as_bytes(),
    ));
    Ok(ExitCode::SUCCESS)
}

/// The rows of one consistency level by ascending replica count, and the set that Opus chooses.
struct LevelSeries<'a> {
    name: String,
    rows: Vec<&'a ConsistencyRow>,
    chosen: Option<&'a ConsistencyRow>,
}

fn lines(rows: &[ConsistencyRow]) -> Vec<LevelSeries<'_>> {
    let mut lines: Vec<LevelSeries<'_>> = Vec::new();
    for row in rows {
        let name = row.consistency.to_string();
        if lines.last().is_none_or(|line| line.name != name) {
            lines.push(LevelSeries {
                name,
                rows: Vec::new(),
                chosen: None,
            });
        }
        if let Some(line) = lines.last_mut() {
            if row.chosen {
                line.chosen = Some(row);
            } else {
                line.rows.push(row);
            }
        }
    }
    lines
}

fn json(outcome: &ConsistencyOutcome) -> anyhow::Result<String> {
    let text = serde_json::to_string_pretty(outcome).context("the result is not finite")?;
    Ok(text + "\n")
}

fn csv(rows: &[ConsistencyRow]) -> String {
    let mut csv = String::from("consistency,replicas,chosen,predicted,measured\n");
    for row in rows {
        put(
            &mut csv,
            format_args!(
                "{},{},{},{:.6},{:.6}\n",
                row.consistency, row.replicas, row.chosen, row.predicted, row.measured
            ),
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
        put(
            &mut text,
            format_args!(
                "{:<14}{:>20}{:>20}{:>20}\n",
                line.name,
                of(best),
                of(line.rows.last().copied()),
                of(line.chosen)
            ),
        );
    }
    text
}

/// Colour of secondary text.
const GREY: &str = "#5b6673";
/// Line colours, used in rotation.
const COLOURS: [&str; 4] = ["#1f5f99", "#2e8b57", "#b8860b", "#c0392b"];

/// Bounds of the plot area.
const LEFT: f64 = 66.0;
const RIGHT: f64 = 590.0;
const TOP: f64 = 100.0;
const BOTTOM: f64 = 420.0;

/// Number of ticks on the y axis.
const MARKS: u32 = 5;

/// Maps replica counts and fractions to plot coordinates.
#[derive(Clone, Copy, Debug)]
struct Scale {
    replicas: f64,
    least: f64,
}

impl Scale {
    /// Returns a scale that covers all points with round tick values.
    fn of(lines: &[LevelSeries<'_>]) -> Self {
        let rows = || lines.iter().flat_map(|line| &line.rows);
        let shares = rows().flat_map(|row| [row.measured, row.predicted]);
        let span = 1.0 - shares.fold(0.99, f64::min);
        let marks = f64::from(MARKS);
        Self {
            replicas: rows().map(|row| row.replicas as f64).fold(2.0, f64::max),
            least: 1.0 - marks * (100.0 * span / marks).ceil() / 100.0,
        }
    }

    fn at(self, replicas: usize, share: f64) -> (f64, f64) {
        let x = LEFT + (RIGHT - LEFT) * (replicas as f64 - 1.0) / (self.replicas - 1.0);
        let y = BOTTOM - (BOTTOM - TOP) * (share - self.least) / (1.0 - self.least);
        (x, y)
    }
}

fn svg(lines: &[LevelSeries<'_>], world: &ConsistencyWorld) -> String {
    let scale = Scale::of(lines);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 720 480\" width=\"720\" \
         height=\"480\" role=\"img\" font-size=\"13\" \
         font-family=\"system-ui, Helvetica, Arial, sans-serif\">\n\
         <rect width=\"720\" height=\"480\" fill=\"#ffffff\"/>\n\
         <text x=\"{LEFT}\" y=\"30\" font-size=\"18\" font-weight=\"600\">More replicas are not \
         always better</text>\n\
         <text x=\"{LEFT}\" y=\"50\" fill=\"{GREY}\">Requests answered, %; {:.0} % write. Out: \
         cells {:.1} %, links {:.1} %, regions {:.1} % of the time</text>\n\
         <text x=\"{LEFT}\" y=\"68\" fill=\"{GREY}\">\u{25cf} measured \u{2013} \u{2013} predicted \
         \u{25cb} what Opus chooses</text>\n\
         <path d=\"M{LEFT} {TOP}V{BOTTOM}H{RIGHT}\" fill=\"none\" stroke=\"#9aa5b1\"/>\n\
         <text x=\"{RIGHT}\" y=\"{}\" text-anchor=\"end\" fill=\"{GREY}\">replicas</text>\n",
        100.0 * world.writes,
        100.0 * world.cell_out,
        100.0 * world.link_out,
        100.0 * world.region_out,
        BOTTOM + 40.0
    );
    axes(&mut svg, scale);
    for (line, colour) in lines.iter().zip(COLOURS.iter().cycle()) {
        draw(&mut svg, scale, line, colour);
    }
    names(&mut svg, scale, lines);
    svg.push_str("</svg>\n");
    svg
}

fn axes(svg: &mut String, scale: Scale) {
    for mark in 0..=MARKS {
        let share = scale.least + (1.0 - scale.least) * f64::from(mark) / f64::from(MARKS);
        let (x, y) = scale.at(1, share);
        put(
            svg,
            format_args!(
                "<path d=\"M{x:.1} {y:.1}H{RIGHT}\" stroke=\"#e3e7ec\"/><text x=\"{:.1}\" \
                 y=\"{:.1}\" text-anchor=\"end\" fill=\"{GREY}\">{:.0}</text>\n",
                x - 9.0,
                y + 4.5,
                100.0 * share
            ),
        );
    }
    let mut replicas = 1;
    while replicas as f64 <= scale.replicas {
        let (x, _) = scale.at(replicas, scale.least);
        put(
            svg,
            format_args!(
                "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\" fill=\"{GREY}\">{replicas}\
                 </text>\n",
                BOTTOM + 20.0
            ),
        );
        replicas += 1;
    }
}

fn draw(svg: &mut String, scale: Scale, line: &LevelSeries<'_>, colour: &str) {
    let places = |share: fn(&ConsistencyRow) -> f64| {
        let places = line
            .rows
            .iter()
            .map(|row| scale.at(row.replicas, share(row)));
        let places: Vec<String> = places.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        places.join(" ")
    };
    put(
        svg,
        format_args!(
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.6\" \
             stroke-dasharray=\"6 4\"/>\n",
            places(|row| row.predicted)
        ),
    );
    for row in &line.rows {
        let (x, y) = scale.at(row.replicas, row.measured);
        put(
            svg,
            format_args!(
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.6\" fill=\"{colour}\"><title>{}, {}: \
                 {:.2} %, predicted {:.2} %</title></circle>\n",
                line.name,
                row.replicas,
                100.0 * row.measured,
                100.0 * row.predicted
            ),
        );
    }
    if let Some(chosen) = line.chosen {
        let (x, y) = scale.at(chosen.replicas, chosen.measured);
        put(
            svg,
            format_args!(
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"8\" fill=\"none\" stroke=\"{colour}\" \
                 stroke-width=\"1.8\"/>\n"
            ),
        );
    }
}

/// Labels the end of each line, stacking labels that would overlap.
fn names(svg: &mut String, scale: Scale, lines: &[LevelSeries<'_>]) {
    let ends = lines.iter().zip(COLOURS.iter().cycle());
    let ends = ends.filter_map(|(line, colour)| {
        let last = line.rows.last()?;
        let (x, y) = scale.at(last.replicas, last.measured);
        Some((x, y, &line.name, colour))
    });
    let mut ends: Vec<_> = ends.collect();
    ends.sort_by(|(_, one, ..), (_, other, ..)| one.total_cmp(other));
    let mut least = TOP;
    for (x, y, name, colour) in ends {
        let y = y.max(least);
        least = y + 16.0;
        put(
            svg,
            format_args!(
                "<text x=\"{:.1}\" y=\"{:.1}\" fill=\"{colour}\">{name}</text>\n",
                x + 14.0,
                y + 4.5
            ),
        );
    }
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
        // A range of eight percentage points gives a tick every 2 %.
        let svg = svg(&lines, &ConsistencyWorld::default());
        assert!(svg.contains("points=\"66.0,100.0 590.0,356.0\""), "{svg}");
        assert!(
            svg.contains(">90</text>") && svg.contains("r=\"8\""),
            "{svg}"
        );
        assert_eq!(csv(&rows).lines().count(), 4);
    }
}
