//! `opus-testnet run SCENARIO`: checks a scenario's expectations in the simulator.
//!
//! The exit code is 0 if all expectations hold for every seed, and 1 otherwise. Results are written
//! in both cases. It is 2 if the scenario, a file or a flag is invalid.

mod hierarchy;
mod overlay;
mod report;
mod samples;
mod sweep;

use std::{
    io::Write,
    num::NonZeroUsize,
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use opus_sim::{
    ConsistencyScenario, DicastScenario, RelayScenario, Scenario, ScenarioFile, ScenarioKind,
    Threads, live, market, whole,
};
pub(crate) use opus_text::terminal::complain;
use opus_text::terminal::lines;

use self::report::{Present, RunReport};
pub(crate) use self::{overlay::data_folder, sweep::in_parallel};

/// Maximum number of seeds of `--seeds`. All their results are kept in memory.
const SEEDS_MAX: u64 = 1_000_000;

/// Exit code for an invalid flag, file or scenario.
pub(crate) const USAGE: u8 = 2;

/// Options of a run.
#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    /// Scenario file (TOML)
    file: PathBuf,
    /// Run only this seed instead of the scenario's seeds
    #[arg(long, env = "OPUS_SEED")]
    seed: Option<u64>,
    /// Run these seeds instead: FROM..TO excludes TO, and FROM..=TO includes it
    #[arg(long, value_name = "FROM..TO", value_parser = seed_range)]
    seeds: Option<Range<u64>>,
    /// Override the number of nodes
    #[arg(long)]
    nodes: Option<usize>,
    /// Run a hierarchy scenario at each of these sizes, and compare their traffic and CPU time
    #[arg(
        long,
        value_name = "NODES,...",
        value_delimiter = ',',
        conflicts_with = "nodes"
    )]
    sizes: Vec<usize>,
    /// Threads to use; results do not depend on it [default: one per core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Override the tree's alpha: 1 to 16, or inf
    #[arg(long)]
    alpha: Option<f64>,
    /// Override the spanner's k, 1 to 16; turns a tree scenario into a spanner scenario
    #[arg(long, conflicts_with = "alpha")]
    k: Option<f64>,
    /// Read the RTT matrix from a file, in milliseconds with one row per node
    #[arg(long, value_name = "FILE")]
    matrix: Option<PathBuf>,
    /// Write the RTT matrix of the first seed
    #[arg(long, value_name = "FILE")]
    dump_matrix: Option<PathBuf>,
    /// Run the scenario's reduced CI variant and print the differences
    #[arg(long)]
    ci: bool,
    /// Store the figures of these runs as the sample for later ones
    #[arg(long)]
    record: bool,
    /// Pass every message through the real codec
    #[arg(long)]
    encode: bool,
    /// Write the result as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write report.html, tree.svg, history.csv, result.json and the first seed's trace
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl RunArgs {
    fn threads(&self) -> Threads {
        let cores = || std::thread::available_parallelism().ok();
        Threads::new(self.threads.or_else(cores).map_or(1, NonZeroUsize::get))
    }

    /// The given flags that change the scenario's settings, with their values.
    fn overrides(&self) -> Vec<(&'static str, String)> {
        let sizes: Vec<String> = self.sizes.iter().map(ToString::to_string).collect();
        let matrix = self.matrix.as_deref();
        let flags = [
            ("--nodes", self.nodes.map(|nodes| nodes.to_string())),
            ("--sizes", (!sizes.is_empty()).then(|| sizes.join(","))),
            ("--alpha", self.alpha.map(|alpha| alpha.to_string())),
            ("--k", self.k.map(|k| k.to_string())),
            ("--matrix", matrix.map(|file| file.display().to_string())),
        ];
        let flags = flags.into_iter();
        flags
            .filter_map(|(flag, value)| Some((flag, value?)))
            .collect()
    }

    /// The command that repeats the run of one seed.
    fn replay(&self, seed: u64) -> String {
        let mut words = vec![format!(
            "opus-testnet run {} --seed {seed}",
            self.file.display()
        )];
        words.extend(self.ci.then(|| "--ci".to_owned()));
        words.extend(
            self.overrides()
                .iter()
                .map(|(flag, value)| format!("{flag} {value}")),
        );
        words.join(" ")
    }
}

fn seed_range(text: &str) -> Result<Range<u64>, String> {
    let parse = || {
        let (from, to) = text.split_once("..")?;
        let end = match to.strip_prefix('=') {
            Some(last) => last.parse::<u64>().ok()?.checked_add(1)?,
            None => to.parse().ok()?,
        };
        Some(from.parse().ok()?..end)
    };
    let range = parse().filter(|it: &Range<u64>| !it.is_empty() && it.end - it.start <= SEEDS_MAX);
    range.ok_or_else(|| format!("must be a range of 1 to {SEEDS_MAX} seeds, such as 0..100"))
}

impl Present for RelayScenario {}
impl Present for ConsistencyScenario {}
impl Present for live::Scenario {}
impl Present for market::Scenario {}

impl Present for whole::Scenario {
    const FLAGS: &[&str] = &["--encode"];
    const LONG_FIELDS: &[&str] = &["failures"];
}

impl Present for whole::TownScenario {
    const FLAGS: &[&str] = &["--encode"];
    const LONG_FIELDS: &[&str] = &["failures"];
}

/// Runs the scenario. Fails if a result cannot be written.
pub(crate) fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let report = match run_file(args) {
        Ok(report) => report,
        Err(error) => {
            complain(&format!("opus-testnet run: {error:#}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    for (file, bytes) in &report.files {
        write_file(file, bytes)?;
    }
    let (text, notices) = if args.json.as_deref() == Some(Path::new("-")) {
        (report.json, [report.known, report.violations].concat())
    } else {
        (
            [vec![report.summary], report.known].concat().join("\n"),
            report.violations,
        )
    };
    writeln!(std::io::stdout(), "{}", lines(&text)).context("cannot write to standard output")?;
    for notice in &notices {
        complain(notice);
    }
    Ok(ExitCode::from(u8::from(!report.holds)))
}

fn run_file(args: &RunArgs) -> anyhow::Result<RunReport> {
    let text = read(&args.file)?;
    let invalid = || format!("invalid scenario in {}", args.file.display());
    match opus_sim::kind_of(&text).with_context(invalid)?.as_str() {
        Scenario::KIND => run_kind::<Scenario>(args, &text),
        DicastScenario::KIND => run_kind::<DicastScenario>(args, &text),
        RelayScenario::KIND => run_kind::<RelayScenario>(args, &text),
        ConsistencyScenario::KIND => run_kind::<ConsistencyScenario>(args, &text),
        live::Scenario::KIND => run_kind::<live::Scenario>(args, &text),
        market::Scenario::KIND => run_kind::<market::Scenario>(args, &text),
        whole::Scenario::KIND => run_kind::<whole::Scenario>(args, &text),
        whole::TownScenario::KIND => run_kind::<whole::TownScenario>(args, &text),
        other => bail!(
            "{}: unknown kind {other:?}; see docs/internals/testing.md",
            invalid()
        ),
    }
}

fn run_kind<K: Present>(args: &RunArgs, text: &str) -> anyhow::Result<RunReport> {
    let mut file = ScenarioFile::<K>::from_toml(text)
        .with_context(|| format!("invalid scenario in {}", args.file.display()))?;
    let given = args.overrides().into_iter().map(|(flag, _)| flag);
    let given = given.chain(args.dump_matrix.as_ref().map(|_| "--dump-matrix"));
    for flag in given.chain(args.encode.then_some("--encode")) {
        let applies = flag == "--nodes" || K::FLAGS.contains(&flag);
        ensure!(applies, "{flag} does not apply to {} scenarios", K::KIND);
    }
    if args.ci {
        let changes = file.shrink()?.join("; ");
        if !changes.is_empty() {
            complain(&format!("{}: reduced for CI: {changes}", file.name));
        }
    }
    file.settings.apply(args)?;
    if let Some(nodes) = args.nodes {
        file.resize(nodes)?;
    }
    file.settings.check()?;
    if !args.overrides().is_empty() {
        // The listed values were measured with other settings.
        file.known.clear();
        for (key, sampled) in std::mem::take(&mut file.sampled) {
            file.expect.insert(key, sampled.aim);
        }
    }

    if let Some(seeds) = args.seeds.clone() {
        file.seeds = seeds.collect();
    } else if let Some(seed) = args.seed {
        file.seeds = vec![seed];
    }
    samples::load(args, &mut file)?;
    RunReport::new(args, &file, &sweep::run(args, &file)?)
}

pub(crate) fn read(file: &Path) -> anyhow::Result<String> {
    let bytes = opus_text::file::read(file, opus_text::file::TABLE_BYTES_MAX);
    let text = bytes.and_then(|bytes| Ok(opus_text::decode(&bytes)?));
    text.with_context(|| format!("cannot read {}", file.display()))
}

/// Writes a file, and creates its directory if it is missing.
pub(crate) fn write_file(file: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let created = file.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = created.and_then(|()| std::fs::write(file, bytes));
    written.with_context(|| format!("cannot write {}", file.display()))
}
