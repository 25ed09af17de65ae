//! Reads a run's scenario, its delays and the memory use of the process.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use opus_model::Matrix;
use opus_sim::{Delays, Scenario, scenario::Topology};

use super::{Plan, RunArgs};

/// Default data directory, which `OPUS_DATA` overrides.
const DATA: &str = "../shared/data";

/// Reads the scenario and applies the flags. Fails on an unreadable file or an invalid value.
pub(super) fn plan(args: &RunArgs) -> anyhow::Result<Plan> {
    let text = read(&args.file)?;
    let mut scenario = Scenario::from_toml(&text)
        .with_context(|| format!("invalid scenario in {}", args.file.display()))?;
    if args.ci {
        let shrunk = scenario.shrink();
        let changes = shrunk.map_err(|(field, problem)| anyhow::anyhow!("{field} {problem}"))?;
        super::write::smaller(&scenario.name, &changes);
    }
    if let Some(matrix) = &args.matrix {
        scenario.topology = Topology::Matrix(matrix.display().to_string());
        scenario.nodes = None;
    }
    scenario.nodes = args.nodes.or(scenario.nodes);
    scenario.app.alpha = args.alpha.unwrap_or(scenario.app.alpha);
    scenario.app.k = args.k.or(scenario.app.k);
    if let Some(seed) = args.seed {
        scenario.seeds = vec![seed];
    }
    if let Err((field, problem)) = scenario.check() {
        bail!("{field} {problem}");
    }
    let local = args.file.parent().unwrap_or(Path::new("."));
    let delays = match &scenario.topology {
        Topology::TransitStub => Delays::Generated,
        Topology::Matrix(file) => {
            let file = if args.matrix.is_some() {
                file.into()
            } else {
                find(local, file)?
            };
            let matrix = Matrix::parse(&read(&file)?);
            Delays::Matrix(matrix.with_context(|| format!("invalid matrix in {}", file.display()))?)
        }
        Topology::Ts600(file) => {
            let file = find(local, file)?;
            let graph = opus_net::alt::parse(&read(&file)?);
            Delays::Graph(graph.with_context(|| format!("invalid graph in {}", file.display()))?)
        }
    };
    Ok(Plan { scenario, delays })
}

/// Finds a file next to the scenario or in the data directory.
fn find(local: &Path, file: &str) -> anyhow::Result<PathBuf> {
    let places = [local.join(file), folder().join(file)];
    let found = places.iter().find(|place| place.is_file());
    found.cloned().with_context(|| {
        let [local, data] = places.map(|place| place.display().to_string());
        format!("neither {local} nor {data} exists; set OPUS_DATA to the data directory")
    })
}

/// Returns the data directory.
pub(crate) fn folder() -> PathBuf {
    std::env::var_os("OPUS_DATA").map_or_else(|| PathBuf::from(DATA), PathBuf::from)
}

fn read(file: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
}

/// Returns the CPU time of all threads of this process so far, in seconds.
pub(super) fn cpu_s() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the peak resident memory of this process, if the system reports it.
pub(super) fn peak_rss_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1_024)
}
