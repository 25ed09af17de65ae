//! Figure 5 of the paper: reliability and cost of forwarding one copy, both copies, or
//! retransmitting from the join node.
//!
//! The figure compares three sets of numbers: those in section 3.4, those computed from the link
//! loss rates, and those measured in the simulator. `docs/internals/paper-map.md` explains why the
//! paper's 99.8 % is unattainable.

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use opus_report::console::Append;
use opus_sim::{Figure5, Figure5Row, RelayScenario, RelayTrial, RunOptions, ScenarioKind};

use super::publish;

/// Options of Figure 5.
#[derive(Args, Debug)]
pub(crate) struct Fig5Args {
    /// Output directory, created if missing
    #[arg(long, value_name = "DIR", default_value = "target/figures")]
    out: PathBuf,
    /// Number of frames per strategy
    #[arg(long, value_name = "N", default_value_t = 400_000,
          value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    frames: u32,
    /// Seed for frame loss
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

/// The published and computed values for one forwarding strategy.
struct Strategy {
    name: &'static str,
    what: &'static str,
    paper: Option<f64>,
    /// Fraction of frames on time.
    on_time: f64,
    /// Transmissions from the join node per frame.
    sends: f64,
}

/// Delivery probability of a link before the join node, and of the link after it.
const BEFORE: f64 = 0.97;
const BEHIND: f64 = 0.99;

/// Returns the paper's three strategies, plus retransmission.
fn strategies() -> [Strategy; 4] {
    let way = BEFORE * BEFORE;
    let joined = 1.0 - (1.0 - way) * (1.0 - way);
    [
        Strategy {
            name: "single",
            what: "via A only",
            paper: Some(0.931),
            on_time: way * BEHIND,
            sends: way,
        },
        Strategy {
            name: "forward_one",
            what: "via both, J forwards one copy",
            paper: Some(0.987),
            on_time: joined * BEHIND,
            sends: joined,
        },
        Strategy {
            name: "forward_each",
            what: "via both, J forwards each copy",
            paper: Some(0.998),
            on_time: 1.0 - (1.0 - way * BEHIND) * (1.0 - way * BEHIND),
            sends: 2.0 * way,
        },
        Strategy {
            name: "resend",
            what: "one copy, retransmitted if lost",
            paper: None,
            on_time: joined * (1.0 - (1.0 - BEHIND) * (1.0 - BEHIND)),
            sends: joined * (2.0 - BEHIND),
        },
    ]
}

/// Runs the simulation and writes the figure. Fails if a file cannot be written.
pub(super) fn run(args: &Fig5Args) -> anyhow::Result<ExitCode> {
    let frames = args.frames;
    let trial = RelayTrial::Figure5(Figure5 { frames });
    let outcome = RelayScenario { trial }.run(args.seed, RunOptions::default())?;
    let rows = outcome.rows.unwrap_or_default();
    let strategies = strategies();
    let pairs = strategies.iter().filter_map(|strategy| {
        let row = rows.iter().find(|row| row.name == strategy.name)?;
        Some((strategy, row))
    });
    let pairs: Vec<(&Strategy, &Figure5Row)> = pairs.collect();
    let files = [("fig5.svg", svg(&pairs)), ("fig5.csv", csv(&pairs))];
    publish(&args.out, &files, &table(&pairs))
}

fn on_time(row: &Figure5Row) -> f64 {
    row.on_time as f64 / row.offered as f64
}

fn csv(pairs: &[(&Strategy, &Figure5Row)]) -> String {
    let mut csv = String::from(
        "row,frames,on_time_paper,on_time_computed,on_time_measured,join_sends_computed,\
         join_sends_measured,all_sends_measured\n",
    );
    for (strategy, row) in pairs {
        let paper = strategy
            .paper
            .map_or(String::new(), |paper| paper.to_string());
        writeln!(
            csv,
            "{},{},{paper},{:.6},{:.6},{:.4},{:.4},{:.4}",
            strategy.name,
            row.offered,
            strategy.on_time,
            on_time(row),
            strategy.sends,
            row.join_tx_per_frame,
            row.tx_per_frame
        );
    }
    csv
}

fn table(pairs: &[(&Strategy, &Figure5Row)]) -> String {
    let mut text = format!(
        "{:<42}{:>22}{:>28}\n{:<42}{:>7}{:>10}{:>10}{:>12}{:>10}\n",
        "",
        "on time, %",
        "sends from J per frame",
        "",
        "paper",
        "computed",
        "measured",
        "computed",
        "measured"
    );
    for (strategy, row) in pairs {
        let paper = strategy.paper.map_or("-".to_owned(), percent);
        writeln!(
            text,
            "{:<42}{paper:>7}{:>10.3}{:>10.3}{:>12.4}{:>10.4}",
            strategy.what,
            100.0 * strategy.on_time,
            100.0 * on_time(row),
            strategy.sends,
            row.join_tx_per_frame
        );
    }
    text
}

fn percent(share: f64) -> String {
    format!("{:.1}", 100.0 * share)
}

/// Colour of secondary text.
const GREY: &str = "#5b6673";
const BLUE: &str = "#1f5f99";
const RED: &str = "#c0392b";

/// The x coordinates of 92 % and 100 %, and the y coordinate of the first row.
const LEFT: f64 = 280.0;
const RIGHT: f64 = 600.0;
const FIRST: f64 = 292.0;
const STEP: f64 = 38.0;
const LEAST: f64 = 0.92;

/// Draws the paper's network, and below it one row per strategy.
fn svg(pairs: &[(&Strategy, &Figure5Row)]) -> String {
    let bottom = FIRST + STEP * pairs.len() as f64;
    let height = bottom + 50.0;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 720 {height}\" width=\"720\" \
         height=\"{height}\" role=\"img\" font-size=\"13\" \
         font-family=\"system-ui, Helvetica, Arial, sans-serif\">\n\
         <rect width=\"720\" height=\"{height}\" fill=\"#ffffff\"/>\n\
         <text x=\"20\" y=\"30\" font-size=\"18\" font-weight=\"600\">The value of a second copy\
         </text>\n"
    );
    network(&mut svg);
    let x = |share: f64| LEFT + (RIGHT - LEFT) * (share - LEAST) / (1.0 - LEAST);
    for mark in 0..=4 {
        let share = LEAST + 0.02 * f64::from(mark);
        writeln!(
            svg,
            "<path d=\"M{0:.1} {1}V{2}\" stroke=\"#e3e7ec\"/><text x=\"{0:.1}\" y=\"{3}\" \
             text-anchor=\"middle\" fill=\"{GREY}\">{4:.0} %</text>",
            x(share),
            FIRST - 20.0,
            bottom - 14.0,
            bottom + 4.0,
            100.0 * share
        );
    }
    writeln!(
        svg,
        "<text x=\"{LEFT}\" y=\"{0}\" fill=\"{GREY}\">on time: measured <tspan \
         fill=\"{BLUE}\">\u{25cf}</tspan>, in the paper <tspan fill=\"{RED}\">\u{25c7}</tspan>\
         </text><text x=\"700\" y=\"{0}\" text-anchor=\"end\" fill=\"{GREY}\">sends, J to D\
         </text>",
        FIRST - 30.0
    );
    let mut y = FIRST;
    for (strategy, row) in pairs {
        row_of(&mut svg, (strategy, row), y, x);
        y += STEP;
    }
    svg.push_str("</svg>\n");
    svg
}

fn row_of(
    svg: &mut String,
    (strategy, row): (&Strategy, &Figure5Row),
    y: f64,
    x: impl Fn(f64) -> f64,
) {
    let measured = on_time(row);
    writeln!(
        svg,
        "<text x=\"20\" y=\"{:.1}\">{}</text><circle cx=\"{:.1}\" cy=\"{y:.1}\" r=\"5\" \
         fill=\"{BLUE}\"><title>measured {:.3} %</title></circle>\
         <text x=\"700\" y=\"{:.1}\" text-anchor=\"end\">{:.3}</text>",
        y + 4.5,
        strategy.what,
        x(measured),
        100.0 * measured,
        y + 4.5,
        row.join_tx_per_frame
    );
    if let Some(paper) = strategy.paper {
        writeln!(
            svg,
            "<path d=\"M{:.1} {y:.1}l7 -7l7 7l-7 7z\" fill=\"none\" stroke=\"{RED}\" \
             stroke-width=\"1.6\"><title>paper {} %</title></path>",
            x(paper) - 7.0,
            percent(paper)
        );
    }
}

/// Draws the nodes S, A, B, J and D.
fn network(svg: &mut String) {
    let nodes = [
        ("S", 130.0, 140.0),
        ("A", 270.0, 85.0),
        ("B", 270.0, 195.0),
        ("J", 410.0, 140.0),
        ("D", 550.0, 140.0),
    ];
    for (from, to, loss) in [(0, 1, 3), (0, 2, 3), (1, 3, 3), (2, 3, 3), (3, 4, 1)] {
        let ((_, x, y), (_, to_x, to_y)) = (nodes[from], nodes[to]);
        writeln!(
            svg,
            "<path d=\"M{x} {y}L{to_x} {to_y}\" stroke=\"#9aa5b1\" stroke-width=\"2\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\" fill=\"{GREY}\">{loss} % \
             lost</text>",
            f64::midpoint(x, to_x),
            f64::midpoint(y, to_y) - 12.0
        );
    }
    for (name, x, y) in nodes {
        writeln!(
            svg,
            "<circle cx=\"{x}\" cy=\"{y}\" r=\"17\" fill=\"#ffffff\" stroke=\"{BLUE}\" \
             stroke-width=\"2\"/><text x=\"{x}\" y=\"{}\" text-anchor=\"middle\" \
             font-weight=\"600\">{name}</text>",
            y + 5.0
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computed_values_match_paper_except_forward_each() {
        for strategy in strategies() {
            let Some(paper) = strategy.paper else {
                continue;
            };
            let is_near = (strategy.on_time - paper).abs() < 0.001;
            assert_eq!(
                is_near,
                strategy.name != "forward_each",
                "{}",
                strategy.name
            );
        }
    }
}
