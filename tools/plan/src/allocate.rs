//! `opus-plan allocate`: which application gets which slots, where, for the greatest total utility.
//!
//! It reads an instance of the market and writes the allotment, prices at which nobody wants other
//! slots, and how far from the optimum it can be at most. With an earlier allotment it goes on from
//! there and tells how many slots move. Keys of the JSON and their order are a contract.
//!
//! Source: Opus 3.2.

mod file;
mod instance;
mod previous;
pub(crate) mod protocol;
mod why;

use std::{collections::BTreeMap, fmt::Write, io, path::PathBuf};

use clap::Args;
use opus_model::money::{Micro, micro, value};
use opus_optimum::allocate::{Market, MarketError, Row};
use serde::Serialize;
use thiserror::Error;

use self::file::FileError;
use crate::output::{self, Figure};

/// What is written, and read again.
const FORMAT: &str = "opus-allotment/1";

/// Options of an allotment.
#[derive(Args, Debug)]
pub(crate) struct AllocateArgs {
    /// The instance: a file of opus-market/1 JSON; `-` is standard input.
    #[arg(value_name = "INSTANCE")]
    file: PathBuf,
    /// An earlier answer to go on from.
    #[arg(long, value_name = "PREVIOUS")]
    incremental: Option<PathBuf>,
    /// A slot of the earlier answer moves only if that gains more than this value.
    #[arg(
        long,
        value_name = "E",
        default_value_t = 0.0,
        value_parser = eps,
        allow_negative_numbers = true
    )]
    eps: f64,
    /// Also says for each cell why this application has slots there or none, and what one more
    /// would take.
    #[arg(long, value_name = "APP", conflicts_with = "protocol")]
    why: Option<String>,
    /// Writes the allotment as JSON; `-` is standard output, which has no table then.
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) run: protocol::RunArgs,
}

fn eps(text: &str) -> Result<f64, String> {
    let eps = text.parse().ok().filter(|eps| (0.0..=1e9).contains(eps));
    eps.ok_or_else(|| "give a value, 0 to 1000000000".to_owned())
}

/// Why there is no allotment. Nothing is written.
#[derive(Debug, Error)]
pub(crate) enum AllocateError {
    /// A file is wrong.
    #[error(transparent)]
    File(#[from] FileError),
    /// The instance is too large.
    #[error(transparent)]
    Market(#[from] MarketError),
    /// `--why` names no application.
    #[error("--why {0:?} is no app of the instance; give the name of one")]
    Why(String),
}

/// The allotment as it stands in JSON.
#[derive(Debug, Serialize)]
struct Answer {
    format: &'static str,
    z: Vec<[usize; 4]>,
    utility: f64,
    upper_bound: Option<f64>,
    gap: Option<Figure>,
    prices: Vec<f64>,
    moves: u64,
    floors: Vec<AnswerFloor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<Vec<why::Row>>,
}

#[derive(Debug, Serialize)]
struct AnswerFloor {
    app: usize,
    asked: u64,
    met: u64,
}

/// The market in equilibrium, its prices and what moved.
#[derive(Debug)]
pub(crate) struct Allotted {
    market: Market,
    prices: Vec<Micro>,
    moves: u64,
    why: Option<Vec<why::Row>>,
}

/// Reads the instance and allocates. Errors: [`AllocateError`]; nothing is written.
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
    // Standard error may be closed; the answer does not depend on it.
    drop(io::Write::write_all(
        &mut io::stderr(),
        instance::lines(&notes).as_bytes(),
    ));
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

/// Slots that were placed and taken between two allotments.
fn moves(before: &[Row], after: &[Row]) -> u64 {
    let mut change: BTreeMap<[usize; 3], i64> = BTreeMap::new();
    for (rows, sign) in [(before, -1), (after, 1)] {
        for row in rows {
            *change.entry([row.app, row.region, row.cell]).or_default() +=
                sign * i64::from(row.slots);
        }
    }
    change.values().map(|slots| slots.unsigned_abs()).sum()
}

/// Writes the allotment where it was asked for. Errors: it cannot be written.
pub(crate) fn write(args: &AllocateArgs, allotted: &Allotted) -> anyhow::Result<()> {
    let answer = Answer::new(allotted);
    output::write(args.json.as_deref(), &answer, || text(allotted, &answer))
}

impl Answer {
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

/// Applications and cells told to people; of more there is the JSON.
const LINES_MAX: usize = 40;

/// The figures for people.
fn text(allotted: &Allotted, answer: &Answer) -> String {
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
        "Utility {} a second, {} slots moved",
        answer.utility, answer.moves
    ));
    line(match (answer.upper_bound, &answer.gap) {
        (Some(bound), Some(gap)) => format!("At most {bound} is possible: gap {}", gap.0),
        _ => "Not all floors can be met".to_owned(),
    });
    line(format!("\n  {:<24}{:>12}", "application", "slots"));
    for (app, slots) in instance.apps.iter().zip(by_app).take(LINES_MAX) {
        line(format!("  {:<24}{slots:>12}", app.name));
    }
    line(format!(
        "\n  {:<24}{:>12}{:>12}{:>14}",
        "cell", "used", "of", "price"
    ));
    let cells = instance.cells.iter().zip(by_cell).zip(&answer.prices);
    for ((cell, used), price) in cells.take(LINES_MAX) {
        line(format!(
            "  {:<24}{used:>12}{:>12}{price:>14.6}",
            cell.name, cell.slots
        ));
    }
    for floor in answer.floors.iter().filter(|floor| floor.met < floor.asked) {
        let name = &instance.apps[floor.app].name;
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
