//! Figure 3 of the paper: two applications climb along the gradients of their utility curves.
//!
//! The paper draws the curves without numbers, so this figure uses two valid market curves.
//! Starting from an even split, slots move one at a time to the application that values them more.
//! The process stops when the marginal values are equal, at the optimum that `opus-plan allocate`
//! computes.
//!
//! Source: Opus 3.2.

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use opus_model::{
    money::{Micro, value},
    terms::{Part, Table, Terms},
};
use opus_report::{
    console::Append,
    plot::{Plot, PlotLine, Stroke},
};
use opus_sim::market::{CLIMBERS, Climber};

use super::publish;

/// One colour per application.
const COLOURS: [&str; 2] = ["#1f5f99", "#c0392b"];

/// Half the width of a tangent line, in slots.
const TANGENT_SLOTS: usize = 4;

/// Options of Figure 3.
#[derive(Args, Debug)]
pub(crate) struct Fig3Args {
    /// Output directory, created if missing
    #[arg(long, value_name = "DIR", default_value = "target/figures")]
    out: PathBuf,
    /// Total number of slots
    #[arg(long, value_name = "N", default_value_t = 24,
          value_parser = clap::value_parser!(u16).range(2..=200))]
    slots: u16,
}

/// Returns an application's marginal values.
fn table(climber: &Climber) -> Table {
    let (terms, part) = (Terms::default(), Part::default());
    Table::new(&climber.worth(), &terms, part, climber.demand, 0)
}

/// Returns the allocation after each step from an even split to the optimum.
fn climb(tables: &[Table; 2], slots: usize) -> Vec<[usize; 2]> {
    let mut has = [slots.div_ceil(2), slots / 2];
    let mut path = vec![has];
    loop {
        let gains = |to: usize| {
            let from = 1 - to;
            has[from] > 0 && next(&tables[to], has[to]) > next(&tables[from], has[from] - 1)
        };
        let Some(to) = (0..2).find(|&to| gains(to)) else {
            return path;
        };
        has[to] += 1;
        has[1 - to] -= 1;
        path.push(has);
    }
}

/// Returns the marginal value of the slot at `position`.
fn next(table: &Table, position: usize) -> Micro {
    table.worth().get(position).copied().unwrap_or(0)
}

/// Returns the total value of `slots` per second.
fn worth(table: &Table, slots: usize) -> f64 {
    let sum = table.worth().iter().take(slots).map(|&of| i128::from(of));
    value(sum.sum())
}

/// Computes and writes the figure. Fails if a file cannot be written.
pub(super) fn run(args: &Fig3Args) -> anyhow::Result<ExitCode> {
    let slots = usize::from(args.slots);
    let tables = CLIMBERS.each_ref().map(table);
    let path = climb(&tables, slots);
    let files = [
        ("fig3.svg", svg(&tables, &path, slots)),
        ("fig3.csv", csv(&tables, &path)),
    ];
    publish(&args.out, &files, &summary(&tables, &path))
}

fn csv(tables: &[Table; 2], path: &[[usize; 2]]) -> String {
    let mut csv = String::from("step,slots_1,slots_2,next_1,next_2,value\n");
    for (step, has) in path.iter().enumerate() {
        let [one, two] = [0, 1].map(|app| value(next(&tables[app], has[app]).into()));
        let total = worth(&tables[0], has[0]) + worth(&tables[1], has[1]);
        writeln!(
            csv,
            "{step},{},{},{one:.6},{two:.6},{total:.6}",
            has[0], has[1]
        );
    }
    csv
}

fn summary(tables: &[Table; 2], path: &[[usize; 2]]) -> String {
    let mut text = format!(
        "{:<10}{:>15}{:>28}{:>14}\n{:<10}{:>8}{:>7}{:>16}{:>12}{:>14}\n",
        "", "slots", "marginal value", "value", "", "1", "2", "1", "2", "both"
    );
    let ends = [("even split", path[0]), ("best", path[path.len() - 1])];
    for (name, has) in ends {
        let [one, two] = [0, 1].map(|app| value(next(&tables[app], has[app]).into()));
        let total = worth(&tables[0], has[0]) + worth(&tables[1], has[1]);
        writeln!(
            text,
            "{name:<10}{:>8}{:>7}{one:>16.2}{two:>12.2}{total:>14.1}",
            has[0], has[1]
        );
    }
    text
}

/// Draws both curves, the steps along them, and the tangents at the first and last step.
fn svg(tables: &[Table; 2], path: &[[usize; 2]], slots: usize) -> String {
    let mut lines = Vec::new();
    for (app, (table, colour)) in tables.iter().zip(COLOURS).enumerate() {
        let point = |of: usize| (of as f64, worth(table, of));
        let name = format!("application {}", app + 1);
        let steps = path.iter().map(|has| point(has[app]));
        let (first, last) = (path[0][app], path[path.len() - 1][app]);
        lines.extend([
            PlotLine::new(&name, colour, Stroke::Plain, (0..=slots).map(point)),
            PlotLine::new("", colour, Stroke::Solid, steps),
            PlotLine::new("", colour, Stroke::Rings, [point(first)]),
            PlotLine::new("", "#222222", Stroke::Dotted, tangent(table, first, slots)),
            PlotLine::new("", "#222222", Stroke::Plain, tangent(table, last, slots)),
        ]);
    }
    let plot = Plot {
        title: "Slots go where they are worth most",
        subtitle: &format!(
            "{slots} slots: from an even split (\u{25cb}), one at a time, until one more is worth \
             the same to both"
        ),
        x_label: "slots of one application",
        y_label: "requests answered per second",
        origin: (0.0, 0.0),
        lines,
    };
    plot.svg()
}

/// Returns the ends of the tangent at `of` slots, within the range up to `slots`.
fn tangent(table: &Table, of: usize, slots: usize) -> [(f64, f64); 2] {
    let slope = value((next(table, of.saturating_sub(1)) + next(table, of)).into()) / 2.0;
    let ends = [
        of.saturating_sub(TANGENT_SLOTS),
        slots.min(of + TANGENT_SLOTS),
    ];
    ends.map(|end| {
        (
            end as f64,
            worth(table, of) + slope * (end as f64 - of as f64),
        )
    })
}

#[cfg(test)]
mod tests {
    use opus_optimum::allocate::Market;
    use opus_sim::market::Figure3;

    use super::*;

    /// Solves the same instance with the central allocator.
    fn optimum(slots: u32) -> i128 {
        let figure = Figure3 { slots, rounds: 1 };
        let mut market = Market::new(figure.instance()).expect("the instance is valid");
        market.solve();
        market.utility()
    }

    #[test]
    fn climb_ends_at_optimum_for_any_slot_count() {
        let tables = CLIMBERS.each_ref().map(table);
        for slots in [2, 3, 10, 24, 41, 60] {
            let path = climb(&tables, slots as usize);
            let [one, two] = path[path.len() - 1];
            assert_eq!(one + two, slots as usize);
            let sum = |table: &Table, has| table.worth().iter().take(has).sum::<Micro>();
            let total = sum(&tables[0], one) + sum(&tables[1], two);
            assert_eq!(i128::from(total), optimum(slots), "{slots} slots");
        }
    }

    #[test]
    fn final_marginal_values_agree_within_one_slot() {
        let tables = CLIMBERS.each_ref().map(table);
        let path = climb(&tables, 24);
        assert!(path.len() > 3, "the even split must not be optimal");
        let has = path[path.len() - 1];
        for (one, two) in [(0, 1), (1, 0)] {
            assert!(next(&tables[one], has[one]) <= next(&tables[two], has[two] - 1));
        }
    }
}
