//! `--protocol`: runs the distributed market on an instance instead of solving it centrally.
//!
//! Each cell runs one `opus-market` machine on an emulated network. An independent checker replays
//! every trade, and the output is the result of that replay. The JSON keys and their order are
//! stable.

use std::fmt::Write;

use clap::Args;
use opus_market::{Money, exchange::Config};
use opus_model::money::{micro, value};
use opus_sim::market::{
    exchange::{ExchangeConditions, ExchangeNetwork},
    replay::{Replay, ReplayError, Scene, TradeRecord},
};
use serde::Serialize;
use thiserror::Error;

use super::{AllocateArgs, file::FileError, instance, previous};
use crate::output::{self, Figure};

const FORMAT: &str = "opus-market-run/1";

/// Maximum product of applications, regions and cells. Larger runs take minutes.
const COMBINATIONS_MAX: usize = 5_000_000;
/// Extra rounds in which committed trades complete.
const END_ROUNDS: u32 = 4;

/// Options of `--protocol`.
#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    /// Simulate the distributed protocol instead of solving centrally
    #[arg(long)]
    pub(crate) protocol: bool,
    /// Number of trading rounds, one second each
    #[arg(long, value_name = "R", default_value_t = 30, requires = "protocol")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// Delay of price updates, in rounds
    #[arg(long, value_name = "T", default_value_t = 0, requires = "protocol")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=1_000))]
    staleness: u32,
    /// Fraction of messages lost
    #[arg(long, value_name = "L", default_value_t = 0.0, requires = "protocol")]
    #[arg(value_parser = loss)]
    loss: f64,
    /// Random seed
    #[arg(long, value_name = "S", default_value_t = 1, requires = "protocol")]
    seed: u64,
}

fn loss(text: &str) -> Result<f64, String> {
    let loss = text.parse().ok().filter(|loss| (0.0..=0.9).contains(loss));
    loss.ok_or_else(|| "must be between 0 and 0.9".to_owned())
}

/// An error that prevents the run. No output is written.
#[derive(Debug, Error)]
pub(crate) enum RunError {
    /// An input file is invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// The instance is too large.
    #[error(
        "{0} combinations of app, region and cell exceed the limit of {COMBINATIONS_MAX} \
         for --protocol"
    )]
    TooLarge(usize),
    /// The protocol violated an invariant.
    #[error("{0}; this is a bug in the protocol, please report it with the instance")]
    Fault(#[from] ReplayError),
}

/// The JSON form of the run.
#[derive(Debug, Serialize)]
pub(crate) struct Run {
    format: &'static str,
    seed: u64,
    start: Start,
    utility: Vec<f64>,
    trades: Vec<Trade>,
    z: Vec<[usize; 4]>,
    certificates: Vec<Certificate>,
    messages: Messages,
}

#[derive(Debug, Serialize)]
struct Start {
    z: Vec<[usize; 4]>,
    utility: f64,
}

#[derive(Debug, Serialize)]
struct Trade {
    round: u32,
    gain: f64,
    /// Application, region, source cell, target cell and slots. A cell of -1 means none.
    moves: Vec<[i64; 5]>,
}

#[derive(Debug, Serialize)]
struct Certificate {
    epoch: u64,
    round: u64,
    utility: f64,
    upper_bound: f64,
    gap: Figure,
    prices: Vec<f64>,
}

#[derive(Debug, Serialize)]
struct Messages {
    price: u64,
    trade: u64,
    lost: u64,
}

/// Reads the instance and runs the protocol.
pub(crate) fn answer(args: &AllocateArgs) -> Result<Run, RunError> {
    let (instance, notes) = instance::read(&args.file)?;
    let previous = args.incremental.as_deref();
    let previous = previous
        .map(|path| previous::read(path, &instance))
        .transpose()?;
    let combinations = instance.apps.len() * instance.delay_ms.len();
    if combinations > COMBINATIONS_MAX {
        return Err(RunError::TooLarge(combinations));
    }
    let (rows, prices) = previous.map_or((Vec::new(), Vec::new()), |previous| {
        (previous.rows, previous.prices)
    });
    let scene = Scene::new(&instance, &rows);
    let prices = (0..scene.cells.len()).map(|cell| {
        let price = prices.get(cell).copied().unwrap_or(0);
        Money(price).max(scene.cells[cell].1)
    });
    let run = run(args, &scene, &prices.collect::<Vec<_>>())?;
    instance::report(&notes);
    Ok(run)
}

fn run(args: &AllocateArgs, scene: &Scene, prices: &[Money]) -> Result<Run, ReplayError> {
    let mut replay = Replay::new(scene)?;
    let start = Start {
        z: rows(scene, &replay),
        utility: value(replay.utility()),
    };
    let mut config = Config {
        cells_max: scene.cells.len(),
        bidders_max: scene.pairs.len(),
        ..Config::default()
    };
    if args.eps > 0.0 {
        config.gain_min = Money(micro(args.eps));
    }
    let RunArgs {
        rounds,
        staleness,
        loss,
        seed,
        ..
    } = args.run;
    let weather = ExchangeConditions {
        seed,
        staleness,
        loss,
        ..ExchangeConditions::default()
    };
    let mut network = ExchangeNetwork::new(scene, prices, &config, weather);
    network.run(rounds);
    let (end, counts) = (network.now(), network.counts());
    network.run(END_ROUNDS);
    // The last epoch ends exactly at the last round.
    let mut certificates = network.certificates();
    certificates.retain(|(epoch, ..)| epoch * config.epoch_rounds <= rounds.into());
    let mut utility = vec![replay.utility(); rounds as usize];
    let mut trades = Vec::new();
    for mut deed in network.trades(end) {
        replay.apply(&mut deed)?;
        utility[deed.round as usize - 1..].fill(replay.utility());
        trades.push(trade(scene, &deed));
    }
    let certificates = certificates
        .into_iter()
        .map(|(epoch, utility, bound, prices)| {
            let round = epoch * config.epoch_rounds;
            certificate((epoch, round), (utility, bound), &prices)
        });
    Ok(Run {
        format: FORMAT,
        seed,
        start,
        utility: utility.into_iter().map(value).collect(),
        trades,
        z: rows(scene, &replay),
        certificates: certificates.collect(),
        messages: Messages {
            price: counts.prices,
            trade: counts.trades,
            lost: counts.lost,
        },
    })
}

fn certificate(
    (epoch, round): (u64, u64),
    (utility, bound): (i128, i128),
    prices: &[Money],
) -> Certificate {
    let share = if bound == utility {
        1.0
    } else {
        value(utility) / value(bound)
    };
    Certificate {
        epoch,
        round,
        utility: value(utility),
        upper_bound: value(bound),
        gap: Figure(1.0 - share),
        prices: prices.iter().map(|price| value(price.0.into())).collect(),
    }
}

fn rows(scene: &Scene, replay: &Replay) -> Vec<[usize; 4]> {
    let held = replay.held().into_iter().map(|(pair, cell, slots)| {
        let demand = &scene.pairs[pair];
        [
            demand.app as usize,
            demand.region as usize,
            cell,
            slots as usize,
        ]
    });
    let mut rows: Vec<_> = held.collect();
    rows.sort_unstable();
    rows
}

fn trade(scene: &Scene, deed: &TradeRecord) -> Trade {
    let place = |cell: Option<usize>| cell.map_or(-1, |cell| i64::try_from(cell).unwrap_or(-1));
    let moves = deed.moves.iter().map(|&(pair, from, to, slots)| {
        let demand = &scene.pairs[pair];
        let (app, region) = (demand.app.into(), demand.region.into());
        [app, region, place(from), place(to), slots.into()]
    });
    Trade {
        round: deed.round,
        gain: value(deed.gain),
        moves: moves.collect(),
    }
}

/// Writes the run to the requested outputs.
pub(crate) fn write(args: &AllocateArgs, run: &Run) -> anyhow::Result<()> {
    output::write(args.json.as_deref(), run, || text(run))
}

/// Formats the run as text.
fn text(run: &Run) -> String {
    let mut text = String::new();
    let mut line = |line: String| {
        writeln!(text, "{line}").expect("writing into a string cannot fail");
    };
    let end = run.utility.last().copied().unwrap_or(run.start.utility);
    line(format!(
        "Utility {} per second at the start, {end} at the end",
        run.start.utility
    ));
    let moved: i64 = run
        .trades
        .iter()
        .flat_map(|trade| &trade.moves)
        .map(|to| to[4])
        .sum();
    let Messages { price, trade, lost } = run.messages;
    line(format!(
        "{} trades moved {moved} slots; {price} price updates, {trade} messages, {lost} lost",
        run.trades.len()
    ));
    for certificate in &run.certificates {
        line(format!(
            "After round {}: upper bound {}, gap {}",
            certificate.round, certificate.upper_bound, certificate.gap.0
        ));
    }
    text
}
