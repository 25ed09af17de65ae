//! The test tiers beyond `cargo test` (docs/internals/testing.md).
//!
//! The reason in a test's `#[ignore]` states its tier and its needs. A tier runs the tests of all
//! programs from one queue, and reports those whose needs the machine lacks.

mod cache;
mod inputs;
mod job;
mod long;
mod marks;
mod needs;
mod program;
mod queue;
mod reason;
mod runner;
mod scenarios;

use std::{
    cmp::Reverse,
    env, fs,
    io::Write,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};

use self::{
    cache::{CacheScope, JobCache},
    job::{JobResult, QueuedJob},
    long::LongRun,
    marks::Marks,
    needs::Probes,
    program::{Build, TestProgram},
    queue::Class,
    reason::{IgnoreReason, Tier},
    runner::Runner,
};
use crate::workspace;

/// Limit of a test of the system tier, times `OPUS_TIME_FACTOR`. The harness ends a test in
/// namespaces after five minutes, with a better message.
const TEST_LIMIT: Duration = Duration::from_mins(6);

/// A background job may get no core while the other tests run, which takes about half of this.
const BACKGROUND_LIMIT: Duration = Duration::from_mins(45);

#[derive(Debug, Subcommand)]
pub(crate) enum TierArgs {
    /// Run the scenarios, and the tests that are slow, measure time, or need more than loopback
    System(SystemArgs),
    /// Run the long tests, full-size scenarios, fresh seeds, all namespace cases and the benches
    Long(LongArgs),
}

#[derive(Debug, Default, Args)]
pub(crate) struct SystemArgs {
    /// Run only those whose name, PROGRAM/TEST or scenario/NAME, contains one of these texts
    filters: Vec<String>,
    /// Build nothing; use these JSON messages of `cargo test --profile dev --no-run`
    #[arg(long, value_name = "FILE")]
    built: Option<PathBuf>,
    /// Run only one of the tier's two parts
    #[arg(long)]
    part: Option<TierPart>,
    /// Record the inputs of passed scenarios in this folder, and skip those that it has
    #[arg(long, value_name = "DIR")]
    marks: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LongArgs {
    /// Run only the jobs whose name contains one of these texts, such as seeds/ or case/
    filters: Vec<String>,
    /// Resume the run whose seeds and passed jobs are in this folder [default: target/long]
    #[arg(long, value_name = "DIR")]
    marks: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TierPart {
    /// The tests that measure time, and need an idle machine
    Timed,
    /// All other tests, and the scenarios
    Untimed,
}

/// The selected tests of one tier.
#[derive(Debug, Default)]
struct TierTests {
    jobs: Vec<QueuedJob>,
    /// Each name is followed by the needs that the machine lacks.
    not_run: Vec<String>,
}

impl SystemArgs {
    fn selects(&self, name: &str, measures_time: bool) -> bool {
        let is_in_part = |part| measures_time == (part == TierPart::Timed);
        let is_named = self.filters.iter().any(|filter| name.contains(filter));
        self.part.is_none_or(is_in_part) && (self.filters.is_empty() || is_named)
    }
}

/// Runs a tier. Returns whether everything passed that the machine can run.
pub(crate) fn run(root: &Path, args: &TierArgs, out: &mut impl Write) -> Result<bool> {
    match args {
        TierArgs::System(args) => run_system(root, args, out),
        TierArgs::Long(args) => run_long(root, args, out),
    }
}

fn run_system(root: &Path, args: &SystemArgs, out: &mut impl Write) -> Result<bool> {
    let build = Build::parse(&match &args.built {
        Some(file) => fs::read(file).with_context(|| format!("cannot read {}", file.display()))?,
        // The test profile is not optimised.
        None => program::build(root, "dev")?,
    })?;
    let mut probes = Probes::new(root);
    let programs = build.test_programs(&workspace::metadata(root)?)?;
    let tests = select(&programs, Tier::System, args, |need| probes.has(need))?;

    let mut names = scenarios::names(root)?;
    names.retain(|name| args.selects(&scenarios::job_name(name), false));
    ensure!(
        !(names.is_empty() && tests.jobs.is_empty() && tests.not_run.is_empty()),
        "no test of the system tier matches {:?}; a name is PROGRAM/TEST or scenario/NAME",
        args.filters
    );

    // Scenarios take longer than most tests, so they start first.
    let mut jobs = Vec::new();
    for name in &names {
        jobs.push(scenarios::job(
            root,
            build.program(inputs::DRIVER)?,
            name,
            "--ci",
        ));
    }
    jobs.extend(tests.jobs);

    let mut cache = None;
    if let Some(folder) = &args.marks {
        let opened = JobCache::open(root, Marks::open(folder)?, CacheScope::Scenarios)?;
        jobs = cache.insert(opened).skip(jobs)?;
    }

    let runner = Runner {
        cores: thread::available_parallelism()?.get(),
        // A nice process can delay a node by milliseconds, whereas an idle one yields at once.
        yielding: if probes.has("the idle class") {
            &["chrt", "--idle", "0"]
        } else {
            &["nice", "-n", "19"]
        },
        limit: test_limit()?,
        background_limit: BACKGROUND_LIMIT,
    };
    let results = runner.run(jobs, |_| Ok(()), out)?;
    runner::print_summary(&results, out)?;

    let mut skipped = 0;
    if let Some(cache) = cache {
        cache.record(&results)?;
        skipped = cache.print_skipped(out)?;
    }
    print_count(&results, &tests.not_run, skipped, out)
}

fn run_long(root: &Path, args: &LongArgs, out: &mut impl Write) -> Result<bool> {
    let metadata = workspace::metadata(root)?;
    let default = metadata.target_directory.join("long");
    let run = LongRun::open(root, args.marks.as_deref().unwrap_or(default.as_ref()))?;

    let build = Build::parse(&program::build(root, "release")?)?;
    let programs = build.test_programs(&metadata)?;
    let mut probes = Probes::new(root);
    let selection = SystemArgs {
        filters: args.filters.clone(),
        ..SystemArgs::default()
    };
    let TierTests { mut jobs, not_run } =
        select(&programs, Tier::Long, &selection, |need| probes.has(need))?;

    let (driver, node) = (build.program(inputs::DRIVER)?, build.program("opus-node")?);
    jobs.extend(run.jobs(root, driver, node)?);
    jobs.retain(|job| selection.selects(&job.name, false));
    ensure!(
        !(jobs.is_empty() && not_run.is_empty()),
        "no job of the long tier matches {:?}; names begin with scenario/, seeds/, case/, cargo/ \
         or PROGRAM/",
        args.filters
    );

    let (results, skipped) = run.resume(jobs, args.filters.is_empty(), out)?;
    print_count(&results, &not_run, skipped, out)
}

fn select(
    programs: &[TestProgram],
    tier: Tier,
    args: &SystemArgs,
    mut has: impl FnMut(&str) -> bool,
) -> Result<TierTests> {
    let mut tests = Vec::new();
    for program in programs {
        tests.extend(program.tests()?.into_iter().map(|test| (program, test)));
    }
    // Tests that start other programs take longest.
    tests.sort_by_key(|(_, test)| Reverse(test.reason.needs.len()));

    let mut selection = TierTests::default();
    for (program, test) in tests {
        let job = program.job(&test.name, class(&test.reason, program.uses_clock));
        if test.reason.tier != Some(tier) || !args.selects(&job.name, test.reason.measures_time) {
            continue;
        }

        let mut missing = test.reason.needs;
        missing.retain(|need| !has(need));
        if missing.is_empty() {
            selection.jobs.push(job);
        } else {
            let line = format!("{} (needs {})", job.name, missing.join(", "));
            selection.not_run.push(line);
        }
    }
    Ok(selection)
}

fn class(reason: &IgnoreReason, uses_clock: bool) -> Class {
    if reason.measures_time {
        Class::Alone
    } else if reason.only_waits {
        Class::Waiting
    } else if reason.tier == Some(Tier::Long) {
        // Most long tests measure.
        Class::Alone
    } else if uses_clock || !reason.needs.is_empty() {
        Class::Working
    } else {
        Class::Background
    }
}

fn test_limit() -> Result<Duration> {
    let text = env::var("OPUS_TIME_FACTOR").unwrap_or_else(|_| "1".to_owned());
    let factor = text.parse::<f64>().ok();
    let limit = factor.map(|factor| TEST_LIMIT.as_secs_f64() * factor);
    limit
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .with_context(|| format!("OPUS_TIME_FACTOR={text} is no factor; use a number such as 3"))
}

/// Ends the output. Returns whether every job passed.
fn print_count(
    results: &[JobResult],
    not_run: &[String],
    skipped: usize,
    out: &mut impl Write,
) -> Result<bool> {
    for test in not_run {
        writeln!(out, "not run: {test}")?;
    }

    let passed = results.iter().filter(|result| result.has_passed).count();
    let failed = results.len() - passed;
    match skipped + not_run.len() {
        0 => writeln!(out, "{passed} passed, {failed} failed")?,
        skipped => writeln!(out, "{passed} passed, {failed} failed, {skipped} skipped")?,
    }
    Ok(failed == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The selection among this program's own tests, on a machine that lacks `missing`.
    fn own_tests(tier: Tier, filter: &str, missing: &str) -> TierTests {
        let args = SystemArgs {
            filters: vec![filter.to_owned()],
            ..SystemArgs::default()
        };
        let programs = [program::tests::this_program(true)];
        select(&programs, tier, &args, |need| need != missing).unwrap()
    }

    #[test]
    fn system_tier_runs_or_names_each_of_its_tests() {
        let name = "xtask/tiers::job::tests::hanging_job_fails_at_its_limit";
        let complete = own_tests(Tier::System, "hanging_job", "");
        assert_eq!((complete.jobs.len(), complete.not_run.len()), (1, 0));
        assert_eq!(complete.jobs[0].name, name);

        let lacking = own_tests(Tier::System, "hanging_job", "timeout");
        assert!(lacking.jobs.is_empty());
        assert_eq!(lacking.not_run, [format!("{name} (needs timeout)")]);
    }

    #[test]
    fn long_tier_omits_system_tests() {
        let selection = own_tests(Tier::Long, "hanging_job", "timeout");
        assert!(selection.jobs.is_empty() && selection.not_run.is_empty());
    }

    #[test]
    fn each_test_belongs_to_one_part() {
        for (part, is_timed) in [(TierPart::Timed, true), (TierPart::Untimed, false)] {
            let args = SystemArgs {
                part: Some(part),
                ..SystemArgs::default()
            };
            assert!(args.selects("test", is_timed) && !args.selects("test", !is_timed));
        }
    }

    #[test]
    fn only_tests_without_clock_or_needs_run_in_the_background() {
        for (reason, uses_clock, expected) in [
            ("slow", false, Class::Background),
            ("slow", true, Class::Working),
            ("needs curl", false, Class::Working),
            ("needs curl; only waits", true, Class::Waiting),
            ("needs curl; measures time", true, Class::Alone),
            ("long: an hour", false, Class::Alone),
        ] {
            let parsed = IgnoreReason::parse(reason);
            assert_eq!(class(&parsed, uses_clock), expected, "{reason}");
        }
    }
}
