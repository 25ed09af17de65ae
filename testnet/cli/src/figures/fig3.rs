//! Figure 3 of the paper: two applications climb along the gradients of their utility curves.
//!
//! The paper draws the curves without numbers, so this figure uses two valid market curves.
//! Starting from an even split, slots move one at a time to the application that values them more.
//! The process stops when the marginal values are equal, at the optimum that `opus-plan allocate`
//! computes.
//!
//! Source: Opus 3.2.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::Args;
use opus_model::{
    money::{Micro, value},
    terms::{Part, Table, Terms},
};
use opus_report::console::put;
use opus_sim::market::{CLIMBERS, Climber};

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
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create directory {}", args.out.display()))?;
    let files = [
        ("fig3.svg", svg(&tables, &path, slots)),
        ("fig3.csv", csv(&tables, &path)),
    ];
    for (file, text) in files {
        let file = args.out.join(file);
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let text = format!(
        "{}wrote the plot and table to {}\n",
        summary(&tables, &path),
        args.out.display()
    );
    // The files are the result, so ignore a closed standard output.
    drop(std::io::Write::write_all(
        &mut std::io::stdout(),
        text.as_bytes(),
    ));
    Ok(ExitCode::SUCCESS)
}

fn csv(tables: &[Table; 2], path: &[[usize; 2]]) -> String {
    let mut csv = String::from("step,slots_1,slots_2,next_1,next_2,value\n");
    for (step, has) in path.iter().enumerate() {
        let [one, two] = [0, 1].map(|app| value(next(&tables[app], has[app]).into()));
        let total = worth(&tables[0], has[0]) + worth(&tables[1], has[1]);
        put(
            &mut csv,
            format_args!(
                "{step},{},{},{one:.6},{two:.6},{total:.6}\n",
                has[0], has[1]
            ),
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
        put(
            &mut text,
            format_args!(
                "{name:<10}{:>8}{:>7}{one:>16.2}{two:>12.2}{total:>14.1}\n",
                has[0], has[1]
            ),
        );
    }
    text
}

/// Colour of secondary text.
const GREY: &str = "#5b6673";
/// One colour per application.
const COLOURS: [&str; 2] = ["#1f5f99", "#c0392b"];

/// Bounds of the plot area.
const LEFT: f64 = 66.0;
const RIGHT: f64 = 690.0;
const TOP: f64 = 100.0;
const BOTTOM: f64 = 420.0;

/// Tick spacing on the y axis.
const VALUE_MARK: f64 = 25.0;

/// Half the width of a tangent line, in slots.
const GRADIENT: f64 = 4.0;

/// Maps slots and values to plot coordinates.
#[derive(Clone, Copy, Debug)]
struct Scale {
    slots: f64,
    value: f64,
}

impl Scale {
    fn at(self, slots: f64, value: f64) -> (f64, f64) {
        let x = LEFT + (RIGHT - LEFT) * slots / self.slots;
        (x, BOTTOM - (BOTTOM - TOP) * value / self.value)
    }
}

/// Draws both curves, the steps along them, and the tangents at the first and last step.
fn svg(tables: &[Table; 2], path: &[[usize; 2]], slots: usize) -> String {
    let most = tables.iter().map(|table| worth(table, slots));
    let scale = Scale {
        slots: slots as f64,
        value: most.fold(1.0, f64::max) * 1.1,
    };
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 720 470\" width=\"720\" \
         height=\"470\" role=\"img\" font-size=\"13\" \
         font-family=\"system-ui, Helvetica, Arial, sans-serif\">\n\
         <rect width=\"720\" height=\"470\" fill=\"#ffffff\"/>\n\
         <text x=\"{LEFT}\" y=\"30\" font-size=\"18\" font-weight=\"600\">Slots go where they are \
         worth most</text>\n\
         <text x=\"{LEFT}\" y=\"50\" fill=\"{GREY}\">{slots} slots: from an even split \
         (\u{25cb}), one at a time, until one more is worth the same to both (\u{25cf})</text>\n\
         <path d=\"M{LEFT} {TOP}V{BOTTOM}H{RIGHT}\" fill=\"none\" stroke=\"#9aa5b1\"/>\n\
         <text x=\"{LEFT}\" y=\"{}\" fill=\"{GREY}\">requests answered per second</text>\n\
         <text x=\"{RIGHT}\" y=\"{}\" text-anchor=\"end\" fill=\"{GREY}\">slots of one \
         application</text>\n",
        TOP - 14.0,
        BOTTOM + 40.0
    );
    let mut mark = VALUE_MARK;
    while mark < scale.value {
        let (x, y) = scale.at(0.0, mark);
        put(
            &mut svg,
            format_args!(
                "<path d=\"M{x} {y:.1}H{RIGHT}\" stroke=\"#e3e7ec\"/><text x=\"{:.1}\" \
                 y=\"{:.1}\" text-anchor=\"end\" fill=\"{GREY}\">{mark}</text>\n",
                x - 9.0,
                y + 4.5
            ),
        );
        mark += VALUE_MARK;
    }
    for quarter in 0..=4 {
        let of = slots as f64 * f64::from(quarter) / 4.0;
        let (x, y) = scale.at(of, 0.0);
        put(
            &mut svg,
            format_args!(
                "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\" fill=\"{GREY}\">{of}\
                 </text>\n",
                y + 20.0
            ),
        );
    }
    for (app, table) in tables.iter().enumerate() {
        curve(&mut svg, scale, (app, table), slots);
        let has: Vec<usize> = path.iter().map(|has| has[app]).collect();
        steps(&mut svg, scale, (app, table), &has);
    }
    svg.push_str("</svg>\n");
    svg
}

fn curve(svg: &mut String, scale: Scale, (app, table): (usize, &Table), slots: usize) {
    let points: Vec<String> = (0..=slots)
        .map(|of| scale.at(of as f64, worth(table, of)))
        .map(|(x, y)| format!("{x:.1},{y:.1}"))
        .collect();
    let (x, y) = scale.at(slots as f64, worth(table, slots));
    let colour = COLOURS[app];
    put(
        svg,
        format_args!(
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>\n\
             <text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"{colour}\">application \
             {}</text>\n",
            points.join(" "),
            y - 10.0,
            app + 1
        ),
    );
}

/// Draws the steps along one curve, and the tangents at both ends.
fn steps(svg: &mut String, scale: Scale, (app, table): (usize, &Table), has: &[usize]) {
    let colour = COLOURS[app];
    let last = has.len() - 1;
    for (step, &of) in has.iter().enumerate() {
        let (slots, value_of) = (of as f64, worth(table, of));
        let (x, y) = scale.at(slots, value_of);
        let (radius, fill) = match step {
            _ if step == last => (6.0, colour),
            0 => (6.0, "#ffffff"),
            _ => (2.5, colour),
        };
        if step == 0 || step == last {
            let before = next(table, of.saturating_sub(1));
            let slope = value((before + next(table, of)).into()) / 2.0;
            let end = |by: f64| scale.at(slots + by, value_of + by * slope);
            let ((from_x, from_y), (to_x, to_y)) = (end(-GRADIENT), end(GRADIENT));
            put(
                svg,
                format_args!(
                    "<path d=\"M{from_x:.1} {from_y:.1}L{to_x:.1} {to_y:.1}\" stroke=\"#222222\" \
                     stroke-width=\"1.4\"{}/>\n",
                    if step == last {
                        ""
                    } else {
                        " stroke-dasharray=\"5 3\""
                    }
                ),
            );
        }
        put(
            svg,
            format_args!(
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{fill}\" \
                 stroke=\"{colour}\" stroke-width=\"1.6\"><title>{of} slots: {value_of:.1}, one \
                 more adds {:.2}</title></circle>\n",
                value(next(table, of).into())
            ),
        );
    }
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
