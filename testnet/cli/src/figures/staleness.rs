//! The delay and the availability of a real store, against its staleness and its number of hosts.
//!
//! The store runs in the lab. The predictions come from the market's model of availability, and
//! from the round trips of the protocol. They leave out elections and the disk.
//!
//! Source: Opus 2; Yu, Vahdat 2001, "The costs and limits of availability for replicated services".

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use opus_model::availability::{CellPath, Consistency, Need, Site, Sites, availability};
use opus_report::{
    console::Append,
    plot::{Plot, PlotLine, Stroke},
};
use opus_store_lab::sweep::{OUTAGE, PERIOD, ROUND_TRIP, Tally, measure};

use super::publish;

const HOSTS: [u32; 3] = [1, 3, 5];
const COLOURS: [&str; 3] = ["#1f5f99", "#2e8b57", "#c0392b"];
const STALENESSES_S: [u64; 5] = [0, 5, 15, 30, 60];

/// Options of the figure.
#[derive(Args, Debug)]
pub(crate) struct StalenessArgs {
    /// Output directory, created if missing
    #[arg(long, value_name = "DIR", default_value = "target/figures")]
    out: PathBuf,
    /// Number of outages of each host, one in five minutes
    #[arg(long, value_name = "N", default_value_t = 2,
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    outages: u32,
    /// Seed for calls and outages
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

struct Row {
    hosts: u32,
    staleness_s: u64,
    reads: Comparison,
    writes: Comparison,
}

#[derive(Clone, Copy)]
struct Comparison {
    measured: Quality,
    predicted: Quality,
}

#[derive(Clone, Copy)]
struct Quality {
    percent: f64,
    delay_ms: f64,
}

/// Runs the stores and writes the figure. Fails if a file cannot be written.
pub(super) fn run(args: &StalenessArgs) -> anyhow::Result<ExitCode> {
    let row = |hosts, staleness_s| Row::new(hosts, staleness_s, args.seed, args.outages);
    let rows = HOSTS.map(|hosts| STALENESSES_S.map(|staleness_s| row(hosts, staleness_s)));

    let answered = svg(&rows, "calls answered within 1 s, %", 80.0, |quality| {
        quality.percent
    });
    let delay = svg(&rows, "mean delay, ms", 0.0, |quality| quality.delay_ms);
    let csv = csv(rows.as_flattened());
    let files = [
        ("staleness-availability.svg", answered),
        ("staleness-delay.svg", delay),
        ("staleness.csv", csv.clone()),
    ];
    publish(&args.out, &files, &csv)
}

impl Row {
    fn new(hosts: u32, staleness_s: u64, seed: u64, outages: u32) -> Self {
        let staleness = Duration::from_secs(staleness_s);
        let measured = measure(seed, hosts, staleness, outages);
        let compare = |tally: Tally, staleness| Comparison {
            measured: Quality {
                percent: 100.0 * tally.availability(),
                delay_ms: 1e3 * tally.delay().as_secs_f64(),
            },
            predicted: predict(hosts, staleness),
        };

        Self {
            hosts,
            staleness_s,
            reads: compare(measured.reads, staleness),
            writes: compare(measured.writes, Duration::ZERO),
        }
    }
}

/// A write costs as much as a read with a staleness of 0.
fn predict(hosts: u32, staleness: Duration) -> Quality {
    let count = hosts as usize;
    let site = |region| Site {
        region,
        rate: 1.0,
        out: 0.0,
        room: f64::INFINITY,
    };
    let path = CellPath {
        out: 0.0,
        delay_ms: 1.0,
    };
    let cut_off = vec![OUTAGE.div_duration_f64(PERIOD); count];
    let sites = Sites::new((0..count).map(site).collect(), cut_off, |_, _| path);
    let need = Need {
        consistency: Consistency::Quorum,
        writes: 1.0,
        outage_s: OUTAGE.as_secs_f64(),
    };
    let all: Vec<usize> = (0..count).collect();
    let with_majority = availability(&sites, need, &all);

    // A host renews its copy at half the staleness, so a quarter has passed when an outage begins.
    let bridged = (0.75 * staleness.div_duration_f64(OUTAGE)).min(1.0);
    // The leader asks a majority, and a follower asks the leader first.
    let trips = if hosts > 1 && staleness.is_zero() {
        2.0 - 1.0 / f64::from(hosts)
    } else {
        0.0
    };
    Quality {
        percent: 100.0 * (with_majority + (1.0 - with_majority) * bridged),
        delay_ms: 1e3 * trips * ROUND_TRIP.as_secs_f64(),
    }
}

fn csv(rows: &[Row]) -> String {
    let mut csv = String::from("hosts,staleness_s,call,percent,predicted,delay_ms,predicted_ms\n");
    for row in rows {
        for (
            call,
            Comparison {
                measured,
                predicted,
            },
        ) in [("read", row.reads), ("write", row.writes)]
        {
            writeln!(
                csv,
                "{},{},{call},{:.1},{:.1},{:.1},{:.1}",
                row.hosts,
                row.staleness_s,
                measured.percent,
                predicted.percent,
                measured.delay_ms,
                predicted.delay_ms
            );
        }
    }
    csv
}

fn svg<const N: usize>(
    rows: &[[Row; N]],
    y_label: &str,
    y_min: f64,
    value: fn(Quality) -> f64,
) -> String {
    let mut lines = Vec::new();
    for (rows, colour) in rows.iter().zip(COLOURS) {
        let line = |name: &str, stroke, quality: fn(&Row) -> Quality| {
            let points = rows
                .iter()
                .map(|row| (row.staleness_s as f64, value(quality(row))));
            PlotLine::new(name, colour, stroke, points)
        };
        lines.extend([
            line(&format!("hosts: {}", rows[0].hosts), Stroke::Solid, |row| {
                row.reads.measured
            }),
            line("", Stroke::Dashed, |row| row.writes.measured),
            line("", Stroke::Dotted, |row| row.reads.predicted),
            line("", Stroke::Dotted, |row| row.writes.predicted),
        ]);
    }

    let lowest = lines
        .iter()
        .flat_map(|line| &line.points)
        .map(|point| point.1);
    let plot = Plot {
        title: "What a store gains from stale reads",
        subtitle: &format!(
            "A user at each host. Round trip {ROUND_TRIP:?}. Each host is cut off for {OUTAGE:?} \
             in {PERIOD:?}"
        ),
        x_label: "staleness, s (solid: reads, dashed: writes, dotted: predicted)",
        y_label,
        origin: (0.0, lowest.fold(y_min, f64::min).floor()),
        lines,
    };
    plot.svg()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow: two stores for five minutes each"]
    fn store_behaves_as_predicted_at_both_ends_of_the_knob() {
        let rows = [0, 60].map(|staleness_s| Row::new(3, staleness_s, 1, 1));
        let table = csv(&rows);

        for Comparison {
            measured,
            predicted,
        } in rows.iter().flat_map(|row| [row.reads, row.writes])
        {
            assert!(
                (measured.percent - predicted.percent).abs() < 5.0,
                "{table}"
            );
            assert!(
                (measured.delay_ms - predicted.delay_ms).abs() < 15.0,
                "{table}"
            );
        }
        assert!(rows[0].reads.measured.percent < 95.0, "{table}");
        assert!(svg(&[rows], "%", 80.0, |quality| quality.percent).contains("hosts: 3"));
    }
}
