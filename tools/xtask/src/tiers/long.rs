//! The jobs of the long tier that are no tests, and the resumption of a run.
//!
//! A *run* lasts from the draw of its fresh seeds until all jobs have passed, over any number of
//! commands. So neither an interruption nor a repetition replaces a seed that fails.

use std::{
    ffi::OsString,
    fs,
    io::Write,
    ops::Range,
    path::Path,
    process::{Command, Stdio},
    slice, thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use super::{
    cache::{CacheScope, JobCache},
    inputs::{SCENARIOS, is_measured},
    job::{JobResult, QueuedJob},
    marks::Marks,
    program::data_variable,
    queue::Class,
    runner::{self, Runner},
    scenarios,
};

/// As many as the example in docs/internals/testing.md runs.
const FRESH_SEEDS: u64 = 2_000;

/// Seeds of `whole` in one job. It then takes minutes, which an interruption can lose.
const SEEDS_PER_JOB: u64 = 100;

/// Enough for the rank test to notice a small loss of quality.
const FRESH_SEEDS_PER_SAMPLE: u64 = 20;

/// With these variables, `opus-testnet internet` fails a case instead of skipping it.
const NO_SKIPS: [&str; 4] = [
    "OPUS_REQUIRE_DATA",
    "OPUS_REQUIRE_LIVE",
    "OPUS_REQUIRE_NETNS",
    "OPUS_REQUIRE_TOOLS",
];

#[derive(Debug)]
pub(super) struct LongRun {
    marks: Marks,
    cache: JobCache,
    first_seed: u64,
}

impl LongRun {
    /// Continues the run whose marks are in `folder`, or begins one. Call this before the build.
    pub(super) fn open(root: &Path, folder: &Path) -> Result<Self> {
        let marks = Marks::open(folder)?;
        let first_seed = marks.first_seed()?;
        Ok(Self {
            cache: JobCache::open(root, marks.clone(), CacheScope::Run { first_seed })?,
            marks,
            first_seed,
        })
    }

    /// The scenarios, the cases of layer 7 and the benches, with these programs.
    pub(super) fn jobs(&self, root: &Path, driver: &Path, node: &Path) -> Result<Vec<QueuedJob>> {
        let mut jobs = scenario_jobs(root, driver, self.first_seed)?;
        jobs.extend(case_jobs(root, driver, node)?);
        for (name, line) in [
            // No other build enables the comparisons with gossipsub and zenoh.
            ("comparisons", "check --package opus-bench --all-features"),
            ("benches", "bench --workspace --bench * --no-fail-fast"),
        ] {
            let line = ["cargo"].into_iter().chain(line.split(' '));
            let line = line.map(OsString::from).collect();
            jobs.push(alone(root, format!("cargo/{name}"), line));
        }
        Ok(jobs)
    }

    /// Runs the jobs that have not passed yet, and lists all. Returns the results, and the number
    /// of the other jobs. `is_whole`: the tier has no further job, so the run may end.
    pub(super) fn resume(
        mut self,
        jobs: Vec<QueuedJob>,
        is_whole: bool,
        out: &mut impl Write,
    ) -> Result<(Vec<JobResult>, usize)> {
        let (total, jobs) = (jobs.len(), self.cache.skip(jobs)?);
        let (left, seed) = (jobs.len(), self.first_seed);
        writeln!(
            out,
            "== {left} of {total} jobs are left; fresh seeds begin at {seed}"
        )?;
        out.flush()?;

        let runner = Runner {
            cores: thread::available_parallelism()?.get(),
            yielding: &[],
            limit: Duration::ZERO,
            background_limit: Duration::ZERO,
        };
        let mark = |result: &JobResult| self.cache.record(slice::from_ref(result));
        let results = runner.run(jobs, mark, out)?;
        runner::print_summary(&results, out)?;
        let skipped = self.cache.print_skipped(out)?;

        if is_whole && results.iter().all(|result| result.has_passed) {
            self.marks.forget_first_seed()?;
        }
        Ok((results, skipped))
    }
}

/// Each scenario at full size, and the fresh seeds. A name shows its seeds, for a replay.
fn scenario_jobs(root: &Path, driver: &Path, first_seed: u64) -> Result<Vec<QueuedJob>> {
    let mut jobs = Vec::new();
    for name in scenarios::names(root)? {
        jobs.push(scenarios::job(root, driver, &name, ""));
    }

    let fresh = |sample: &str, seeds: Range<u64>| {
        let (name, size) = sample
            .strip_suffix(".ci")
            .map_or((sample, ""), |name| (name, "--ci"));
        QueuedJob {
            name: format!("seeds/{sample}/{seeds:?}"),
            ..scenarios::job(root, driver, name, &format!("{size} --seeds {seeds:?}"))
        }
    };
    for sample in scenarios::sample_names(root)? {
        jobs.push(fresh(
            &sample,
            first_seed..first_seed + FRESH_SEEDS_PER_SAMPLE,
        ));
    }
    for index in 0..FRESH_SEEDS / SEEDS_PER_JOB {
        let first = first_seed + index * SEEDS_PER_JOB;
        jobs.push(fresh("whole", first..first + SEEDS_PER_JOB));
    }

    for job in &mut jobs {
        let name = job.scenario.as_ref().expect("all jobs run a scenario");
        if is_measured(&fs::read_to_string(
            root.join(format!("{SCENARIOS}/{name}.toml")),
        )?) {
            // Its bounds assume all cores, so it loses the final `--threads 1`.
            job.class = Class::Alone;
            job.line.truncate(job.line.len() - 2);
        }
    }
    Ok(jobs)
}

/// One job for each case that the driver lists.
fn case_jobs(root: &Path, driver: &Path, node: &Path) -> Result<Vec<QueuedJob>> {
    let mut command = Command::new(driver);
    command
        .args(["internet", "--list"])
        .stderr(Stdio::inherit());
    let output = command.output().context("cannot list the cases")?;
    let list = String::from_utf8(output.stdout)?;
    ensure!(
        output.status.success() && !list.is_empty(),
        "cannot list the cases"
    );

    let cases = list.lines().filter_map(|line| line.split(' ').next());
    let jobs = cases.map(|case| {
        let line = vec![
            driver.into(),
            "internet".into(),
            case.into(),
            "--node".into(),
            node.into(),
        ];
        let mut job = alone(root, format!("case/{case}"), line);
        job.variables
            .extend(NO_SKIPS.map(|name| (name, "1".into())));
        job.proof = "PASS";
        job
    });
    Ok(jobs.collect())
}

fn alone(root: &Path, name: String, line: Vec<OsString>) -> QueuedJob {
    QueuedJob {
        name,
        class: Class::Alone,
        line,
        dir: root.to_owned(),
        variables: data_variable().into_iter().collect(),
        proof: "",
        scenario: None,
    }
}

#[cfg(test)]
mod tests;
