//! `opus-plan allocate`: computes the slot allocation with the highest total utility.
//!
//! The command reads a market instance and writes the allotment, equilibrium prices and a bound on
//! the optimality gap. Given a previous allotment, it starts from there and reports how many slots
//! move. The JSON keys and their order are stable.
//!
//! Source: Opus 3.2.

mod file;
mod instance;
mod previous;
pub(crate) mod protocol;
mod why;

use std::{collections::BTreeMap, fmt::Write, path::PathBuf};

use clap::Args;
use opus_model::money::{Micro, micro, value};
use opus_optimum::allocate::{AllotmentRow, Market, MarketError};
use opus_text::terminal;
use serde::Serialize;
use thiserror::Error;

use self::file::FileError;
use crate::output::{self, Figure};

/// Format of the output, which `--incremental` also reads.
const FORMAT: &str = "opus-allotment/1";

/// Options of `allocate`.
#[derive(Args, Debug)]
pub(crate) struct AllocateArgs {
    /// Market instance (opus-market/1 JSON), or `-` for standard input
    #[arg(value_name = "INSTANCE")]
    file: PathBuf,
    /// Start from a previous allotment
    #[arg(long, value_name = "PREVIOUS")]
    incremental: Option<PathBuf>,
    /// Minimum gain for moving a slot of the previous allotment
    #[arg(
        long,
        value_name = "E",
        default_value_t = 0.0,
        value_parser = eps,
        allow_negative_numbers = true
    )]
    eps: f64,
    /// Explain an application's placement in each cell, and the cost of one more slot
    #[arg(long, value_name = "APP", conflicts_with = "protocol")]
    why: Option<String>,
    /// Write the allotment as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) run: protocol::RunArgs,
}

fn eps(text: &str) -> Result<f64, String> {
    let eps = text.parse().ok().filter(|eps| (0.0..=1e9).contains(eps));
    eps.ok_or_else(|| "must be between 0 and 1000000000".to_owned())
}

/// An error that prevents the allocation. No output is written.
#[derive(Debug, Error)]
pub(crate) enum AllocateError {
    /// An input file is invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// The instance is too large.
    #[error(transparent)]
    Market(#[from] MarketError),
    /// `--why` names an unknown application.
    #[error("--why {0:?}: no such app; use an app name from the instance")]
    Why(String),
}

/// The JSON form of the allotment.
#[derive(Debug, Serialize)]
struct AllotmentJson {
    format: &'static str,
    z: Vec<[usize; 4]>,
    utility: f64,
    upper_bound: Option<f64>,
    gap: Option<Figure>,
    prices: Vec<f64>,
    moves: u64,
    floors: Vec<AnswerFloor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<Vec<why::WhyRow>>,
}

#[derive(Debug, Serialize)]
struct AnswerFloor {
    app: usize,
    asked: u64,
    met: u64,
}

/// The market in equilibrium, its prices and the number of moved slots.
#[derive(Debug)]
pub(crate) struct Allotted {
    market: Market,
    prices: Vec<Micro>,
    moves: u64,
    why: Option<Vec<why::WhyRow>>,
}

/// Reads the instance and computes the allocation.
pub(crate) fn answer(args: &AllocateArgs) -> Result<Allotted, AllocateError> {
    let (instance, notes) = instance::read(&args.file)?;
    let previous = args.incremental.as_deref();
    let previous = previous
        .map(|path| previous::read(path, &instance))
        .transpose()?;
    let asked = args.why.as_ref().map(|name| {
        let app = instance.apps.iter().position(|app| app.name == *name);
        app.ok_or_else(|| AllocateError::Why(name.clone()))
    });
    let asked = asked.transpose()?;
    let mut market = Market::new(instance)?;
    if let Some(previous) = &previous {
        market.restore(&previous.rows, &previous.prices, micro(args.eps));
    }
    market.solve();
    instance::report(&notes);
    let prices = market.prices();
    Ok(Allotted {
        why: asked.map(|app| why::rows(&mut market, app, &prices)),
        prices,
        moves: moves(
            previous.as_ref().map_or(&[], |previous| &previous.rows),
            &market.rows(),
        ),
        market,
    })
}

/// Counts the slots added or removed between two allotments.
fn moves(before: &[AllotmentRow], after: &[AllotmentRow]) -> u64 {
    let mut change: BTreeMap<[usize; 3], i64> = BTreeMap::new();
    for (rows, sign) in [(before, -1), (after, 1)] {
        for row in rows {
            *change.entry([row.app, row.region, row.cell]).or_default() +=
                sign * i64::from(row.slots);
        }
    }
    change.values().map(|slots| slots.unsigned_abs()).sum()
}

/// Writes the allotment to the requested outputs.
pub(crate) fn write(args: &AllocateArgs, allotted: &Allotted) -> anyhow::Result<()> {
    let answer = AllotmentJson::new(allotted);
    output::write(args.json.as_deref(), &answer, || text(allotted, &answer))
}

impl AllotmentJson {
    fn new(allotted: &Allotted) -> Self {
        let Allotted {
            market,
            prices,
            moves,
            why,
        } = allotted;
        let floors = market.floors();
        let is_short = floors.iter().any(|floor| floor.met < floor.asked);
        let (utility, bound) = (market.utility(), market.bound(prices));
        let gap = match bound - utility {
            0 => 0.0,
            _ => 1.0 - value(utility) / value(bound),
        };
        Self {
            format: FORMAT,
            z: (market.rows().iter())
                .map(|row| [row.app, row.region, row.cell, row.slots as usize])
                .collect(),
            utility: value(utility),
            upper_bound: (!is_short).then(|| value(bound)),
            gap: (!is_short).then_some(Figure(gap)),
            prices: prices.iter().map(|&price| value(price.into())).collect(),
            moves: *moves,
            floors: (floors.iter())
                .map(|floor| AnswerFloor {
                    app: floor.app,
                    asked: floor.asked,
                    met: floor.met,
                })
                .collect(),
            why: why.clone(),
        }
    }
}

/// Maximum applications and cells in the text output. The JSON lists all.
const LINES_MAX: usize = 40;

/// Formats the allotment as text.
fn text(allotted: &Allotted, answer: &AllotmentJson) -> String {
    let instance = allotted.market.instance();
    let mut by_app = vec![0; instance.apps.len()];
    let mut by_cell = vec![0; instance.cells.len()];
    for &[app, _, cell, slots] in &answer.z {
        by_app[app] += slots;
        by_cell[cell] += slots;
    }
    let mut text = String::new();
    let mut line = |line: String| {
        writeln!(text, "{line}").expect("writing into a string cannot fail");
    };
    line(format!(
        "Utility {} per second, {} slots moved",
        answer.utility, answer.moves
    ));
    line(match (answer.upper_bound, &answer.gap) {
        (Some(bound), Some(gap)) => format!("Upper bound {bound}, gap {}", gap.0),
        _ => "Not all floors can be met".to_owned(),
    });
    line(format!("\n  {:<24}{:>12}", "application", "slots"));
    for (app, slots) in instance.apps.iter().zip(by_app).take(LINES_MAX) {
        line(format!("  {:<24}{slots:>12}", terminal::line(&app.name)));
    }
    line(format!(
        "\n  {:<24}{:>12}{:>12}{:>14}",
        "cell", "used", "of", "price"
    ));
    let cells = instance.cells.iter().zip(by_cell).zip(&answer.prices);
    for ((cell, used), price) in cells.take(LINES_MAX) {
        line(format!(
            "  {:<24}{used:>12}{:>12}{price:>14.6}",
            terminal::line(&cell.name),
            cell.slots
        ));
    }
    for floor in answer.floors.iter().filter(|floor| floor.met < floor.asked) {
        let name = terminal::line(&instance.apps[floor.app].name);
        line(format!(
            "\n  {name}: {} of {} slots of its floor",
            floor.met, floor.asked
        ));
    }
    if let Some(rows) = &answer.why {
        text.push_str(&why::text(rows));
    }
    text
}
