//! Compares `forward` between two nodes with `ssh -L` and with rathole over Noise, on loopback.
//!
//! All tunnels lead to one server, and are measured in turn, in a rotating order. A ratio is the
//! median of the rounds' ratios, because a busy machine slows both of its parts.
//!
//! Limitations: both ends, the clients and the server share one machine. Killing the benchmark
//! with SIGKILL leaves its processes running.

mod load;
mod systems;

use std::{io::Write, path::PathBuf, time::Duration};

use anyhow::Context;
use clap::Args;

use self::{
    load::FIGURES,
    systems::{TunnelEnds, TunnelSystem},
};

/// Options of `tunnel`.
#[derive(Args, Clone, Debug)]
pub struct TunnelOptions {
    /// The opus-node to measure [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    node: Option<PathBuf>,
    /// Measurements per system
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Length of each measurement, in seconds
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Systems to compare with Opus
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "ssh,ssh-aes,rathole"
    )]
    beside: Vec<TunnelSystem>,
}

/// The values of [`FIGURES`] in each round.
type Rounds = Vec<[f64; FIGURES.len()]>;

/// Measures all systems and prints a table.
pub fn run(options: &TunnelOptions) -> anyhow::Result<()> {
    let node = match &options.node {
        Some(node) => std::path::absolute(node)?,
        None => std::env::current_exe()?.with_file_name("opus-node"),
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let server = load::serve()?;
    let systems = [&[TunnelSystem::Opus], &options.beside[..]].concat();
    let mut tunnels = Vec::new();
    for &system in &systems {
        let started = runtime.block_on(TunnelEnds::start(system, &node, server));
        tunnels.push(started.context(system.name())?);
    }
    let mut results = vec![Rounds::new(); systems.len()];
    for round in 0..usize::from(options.rounds) {
        for index in (0..systems.len()).map(|turn| (round + turn) % systems.len()) {
            let measured = load::measure(tunnels[index].port, Duration::from_secs(options.seconds));
            results[index].push(measured.context(systems[index].name())?);
        }
    }
    Ok(print_table(&mut std::io::stdout(), &systems, &results)?)
}

/// Opus is the first system.
fn print_table(
    out: &mut impl Write,
    systems: &[TunnelSystem],
    results: &[Rounds],
) -> std::io::Result<()> {
    for (column, figure) in FIGURES.iter().enumerate() {
        writeln!(out, "{figure:30}  median  lowest highest  opus/this")?;
        for (system, rounds) in systems.iter().zip(results) {
            let [lowest, median, highest] = spread(rounds.iter().map(|round| round[column]));
            let pairs = results[0].iter().zip(rounds);
            let [_, ratio, _] = spread(pairs.map(|(opus, this)| opus[column] / this[column]));
            let name = system.name();
            writeln!(
                out,
                "  {name:28}{median:8.0}{lowest:8.0}{highest:8.0}{ratio:11.2}"
            )?;
        }
    }
    Ok(())
}

/// The minimum, median and maximum of at least one value.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    let median = f64::midpoint(values[last / 2], values[last.div_ceil(2)]);
    [values[0], median, values[last]]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_compares_figures_of_the_same_round() {
        let results =
            [[2.0, 8.0, 9.0], [1.0, 8.0, 3.0]].map(|it| it.map(|value| [value; 4]).to_vec());
        let mut table = Vec::new();
        print_table(
            &mut table,
            &[TunnelSystem::Opus, TunnelSystem::Ssh],
            &results,
        )
        .unwrap();
        let table = String::from_utf8(table).unwrap();
        let words: Vec<&str> = table.split_whitespace().collect();
        assert!(words.ends_with(&["3", "1", "8", "2.00"]), "{table}");
    }
}
