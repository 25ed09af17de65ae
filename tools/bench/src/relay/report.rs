//! The results of the relay benchmark, and their median ratios.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs, thread,
};

use serde::Serialize;

use super::Side;

/// The results of one line with one payload size.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Figures {
    /// End-to-end throughput.
    pub frames_per_s: f64,
    /// CPU time of a server in the middle for one frame, microseconds.
    pub relay_cpu_us: f64,
    /// Median latency per hop, microseconds.
    pub hop_us_p50: f64,
    /// 99th percentile latency per hop, microseconds.
    pub hop_us_p99: f64,
}

/// One measurement.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Run {
    /// The measured system.
    pub side: Side,
    /// Servers between the first and the last.
    pub relays: u16,
    /// Bytes of a payload.
    pub payload: u32,
    /// The round, starting at 0.
    pub round: u16,
    /// The results.
    #[serde(flatten)]
    pub figures: Figures,
}

/// The median ratios of Opus to another system.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Ratio {
    /// The other side.
    pub beside: Side,
    /// Servers between the first and the last.
    pub relays: u16,
    /// Bytes of a payload.
    pub payload: u32,
    /// Throughput ratio. Above 1, Opus is faster.
    pub frames_per_s: f64,
    /// Ratio of frames that a middle server forwards per CPU second.
    pub relay_frames_per_core_s: f64,
    /// Ratio of median hop latency. Below 1, Opus is faster.
    pub hop_p50: f64,
}

/// The JSON result. Its keys are stable.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Version of these keys.
    pub schema: u32,
    /// The processor model and core count.
    pub machine: String,
    /// In the order of the options.
    pub ratios: Vec<Ratio>,
    /// In the order of time.
    pub runs: Vec<Run>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Figures {
            frames_per_s,
            relay_cpu_us,
            hop_us_p50,
            hop_us_p99,
        } = self.figures;
        write!(
            f,
            "{:<10}{:>6}{:>8}{frames_per_s:>11.0}{relay_cpu_us:>11.2}\
             {hop_us_p50:>9.0}{hop_us_p99:>9.0}",
            self.side.name(),
            self.relays,
            self.payload,
        )
    }
}

impl Report {
    /// Builds a report. Each system must have as many rounds as Opus.
    pub fn new(runs: Vec<Run>) -> Self {
        Self {
            schema: 1,
            machine: machine(),
            ratios: ratios(&runs),
            runs,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n\nMedians of the rounds", self.machine)?;
        f.write_str("side      relays payload   frames/s  us/relay  hop p50  p99 us\n")?;
        let mut groups: BTreeMap<_, Vec<Figures>> = BTreeMap::new();
        for run in &self.runs {
            let group = groups.entry((run.relays, run.payload, run.side));
            group.or_default().push(run.figures);
        }
        for ((relays, payload, side), figures) in groups {
            let of = |read: fn(&Figures) -> f64| median(figures.iter().map(read).collect());
            let figures = Figures {
                frames_per_s: of(|it| it.frames_per_s),
                relay_cpu_us: of(|it| it.relay_cpu_us),
                hop_us_p50: of(|it| it.hop_us_p50),
                hop_us_p99: of(|it| it.hop_us_p99),
            };
            let run = Run {
                side,
                relays,
                payload,
                round: 0,
                figures,
            };
            writeln!(f, "{run}")?;
        }
        f.write_str("\nOpus over others, medians of the rounds' ratios\n")?;
        f.write_str("beside    relays payload   frames/s  a relay's core-second  hop p50\n")?;
        for ratio in &self.ratios {
            writeln!(
                f,
                "{:<10}{:>6}{:>8}{:>11.2}{:>23.2}{:>9.2}",
                ratio.beside.name(),
                ratio.relays,
                ratio.payload,
                ratio.frames_per_s,
                ratio.relay_frames_per_core_s,
                ratio.hop_p50,
            )?;
        }
        Ok(())
    }
}

fn ratios(runs: &[Run]) -> Vec<Ratio> {
    let ours: BTreeMap<_, Figures> = runs
        .iter()
        .filter(|run| run.side == Side::Opus)
        .map(|run| ((run.relays, run.payload, run.round), run.figures))
        .collect();
    let others = runs.iter().filter(|run| run.side != Side::Opus);
    let groups: BTreeSet<_> = others
        .map(|run| (run.side, run.relays, run.payload))
        .collect();
    let mut ratios = Vec::new();
    for (beside, relays, payload) in groups {
        let pairs: Vec<(Figures, Figures)> = runs
            .iter()
            .filter(|run| (run.side, run.relays, run.payload) == (beside, relays, payload))
            .filter_map(|run| Some((*ours.get(&(relays, payload, run.round))?, run.figures)))
            .collect();
        let of = |ratio: fn(&(Figures, Figures)) -> f64| median(pairs.iter().map(ratio).collect());
        ratios.push(Ratio {
            beside,
            relays,
            payload,
            frames_per_s: of(|(ours, theirs)| ours.frames_per_s / theirs.frames_per_s),
            relay_frames_per_core_s: of(|(ours, theirs)| theirs.relay_cpu_us / ours.relay_cpu_us),
            hop_p50: of(|(ours, theirs)| ours.hop_us_p50 / theirs.hop_us_p50),
        });
    }
    ratios
}

/// Returns the median, or NaN if `values` is empty.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        n => f64::midpoint(values[(n - 1) / 2], values[n / 2]),
    }
}

fn machine() -> String {
    let cores = thread::available_parallelism().map_or(1, Into::into);
    let about = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let mut names = about.lines().filter(|line| line.starts_with("model name"));
    let name = names.find_map(|line| line.split(": ").nth(1));
    format!(
        "{cores} cores of {}",
        name.unwrap_or("an unknown processor")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(side: Side, round: u16, frames_per_s: f64, hop_us_p50: f64) -> Run {
        let figures = Figures {
            frames_per_s,
            relay_cpu_us: 1e6 / frames_per_s,
            hop_us_p50,
            hop_us_p99: 2.0 * hop_us_p50,
        };
        Run {
            side,
            relays: 1,
            payload: 64,
            round,
            figures,
        }
    }

    #[test]
    fn takes_median_of_per_round_ratios() {
        // The machine was ten times slower in the last round, for both.
        let report = Report::new(vec![
            run(Side::Opus, 0, 200.0, 10.0),
            run(Side::Nats, 0, 100.0, 20.0),
            run(Side::Nats, 1, 100.0, 20.0),
            run(Side::Opus, 1, 300.0, 30.0),
            run(Side::Opus, 2, 40.0, 100.0),
            run(Side::Nats, 2, 10.0, 50.0),
        ]);
        let [ratio] = report.ratios[..] else {
            panic!("one other side, one size, one line");
        };
        assert!((ratio.frames_per_s - 3.0).abs() < 1e-9);
        assert!((ratio.relay_frames_per_core_s - 3.0).abs() < 1e-9);
        assert!((ratio.hop_p50 - 1.5).abs() < 1e-9);
        let text = report.to_string();
        assert!(text.contains("nats           1      64       3.00"));
    }

    #[test]
    fn a_median_of_two_is_between_them() {
        assert!((median(vec![3.0, 1.0]) - 2.0).abs() < 1e-9);
    }
}
