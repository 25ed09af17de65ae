//! The test tiers beyond `cargo test` (docs/internals/testing.md).
//!
//! The reason in a test's `#[ignore]` states its tier and its needs. A tier runs its tests by name,
//! and reports those whose needs the machine lacks.

mod long;
mod needs;
mod program;
mod reason;

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    thread,
};

use anyhow::{Context, Result};
use cargo_metadata::MetadataCommand;
use clap::{Subcommand, ValueEnum};

use self::{
    needs::Probes,
    program::{ListedTest, TestProgram},
    reason::Tier,
};
use crate::steps::Steps;

/// Each of these tests still starts several nodes, so the number stays small.
const WAITING_TESTS_PER_CORE: usize = 2;

#[derive(Debug, Subcommand)]
pub(crate) enum TierArgs {
    /// Run the tests that are slow, measure time, or need more than Rust and loopback
    System {
        /// Build nothing; use these JSON messages of `cargo test --profile dev --no-run`
        #[arg(long, value_name = "FILE")]
        built: Option<PathBuf>,
        /// Run only one of the tier's two parts
        #[arg(long)]
        part: Option<TierPart>,
    },
    /// Run the long tests, full-size scenarios, fresh seeds, all namespace cases and the benches
    Long,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum TierPart {
    /// The tests that measure time, and need an idle machine
    Timed,
    /// All other tests
    Untimed,
}

impl TierPart {
    fn contains(self, test: &ListedTest) -> bool {
        test.reason.measures_time == (self == Self::Timed)
    }
}

/// Runs a tier. Returns whether everything passed that the machine can run.
pub(crate) fn run(root: &Path, args: &TierArgs, out: &mut impl Write) -> Result<bool> {
    let metadata = MetadataCommand::new().current_dir(root).no_deps().exec()?;
    let (tier, part, messages) = match args {
        TierArgs::System { built, part } => {
            let messages = match built {
                Some(file) => {
                    fs::read(file).with_context(|| format!("cannot read {}", file.display()))?
                }
                // The test profile is not optimised.
                None => program::build(root, "dev")?,
            };
            (Tier::System, *part, messages)
        }
        TierArgs::Long => (Tier::Long, None, program::build(root, "release")?),
    };

    let cores = thread::available_parallelism()?.get();
    let mut probes = Probes::new(root);
    let mut steps = Steps::default();
    let programs = TestProgram::all(&messages, &metadata.workspace_default_members)?;
    let mut started = 0;
    let mut not_run = Vec::new();
    for program in &programs {
        let mut tests = program.tests()?;
        tests.retain(|test| part.is_none_or(|part| part.contains(test)));

        let selection = select(tests, tier, |need| probes.has(need));
        not_run.extend(
            selection
                .not_run
                .iter()
                .map(|test| format!("{} {test}", program.name)),
        );

        // Most long tests measure, so they run alone.
        let threads = if tier == Tier::Long { 1 } else { cores };
        for (tests, threads) in [
            (selection.waiting, cores * WAITING_TESTS_PER_CORE),
            (selection.working, threads),
            (selection.measuring, 1),
        ] {
            if !tests.is_empty() {
                let name = format!("{}: {} tests, {threads} at once", program.name, tests.len());
                steps.run_command(out, &name, &mut program.command_for(&tests, threads))?;
                started += tests.len();
            }
        }
    }

    if tier == Tier::Long {
        long::run(root, metadata.target_directory.as_ref(), &mut steps, out)?;
    }

    let has_passed = steps.summary(out)?;
    writeln!(
        out,
        "{started} tests ran; {} could not run on this machine",
        not_run.len()
    )?;
    for test in not_run {
        writeln!(out, "not run: {test}")?;
    }
    Ok(has_passed)
}

/// The names of one program's tests in one tier.
#[derive(Debug, Default)]
struct TierTests {
    /// Tests that only wait. They never run next to the others.
    waiting: Vec<String>,
    working: Vec<String>,
    /// Tests that measure time. They run one at a time.
    measuring: Vec<String>,
    /// Each name is followed by the needs that the machine lacks.
    not_run: Vec<String>,
}

fn select(tests: Vec<ListedTest>, tier: Tier, mut has: impl FnMut(&str) -> bool) -> TierTests {
    let mut selection = TierTests::default();
    for ListedTest { name, reason } in tests {
        if reason.tier != Some(tier) {
            continue;
        }

        let mut missing = reason.needs;
        missing.retain(|need| !has(need));
        if !missing.is_empty() {
            selection
                .not_run
                .push(format!("{name} (needs {})", missing.join(", ")));
        } else if reason.measures_time {
            selection.measuring.push(name);
        } else if reason.only_waits {
            selection.waiting.push(name);
        } else {
            selection.working.push(name);
        }
    }
    selection
}

#[cfg(test)]
mod tests {
    use super::{reason::IgnoreReason, *};

    fn with_only_curl(tier: Tier) -> TierTests {
        let tests = [
            ("fetches", "needs curl; only waits"),
            ("plays", "needs ffmpeg, curl, mpv"),
            ("races", "measures time"),
            ("soaks", "long: an hour; needs curl"),
            ("helps", "child: a process for `races`"),
        ];
        let tests = tests.map(|(name, reason)| ListedTest {
            name: name.to_owned(),
            reason: IgnoreReason::parse(reason),
        });
        select(tests.into(), tier, |need| need == "curl")
    }

    #[test]
    fn system_tier_runs_or_names_each_of_its_tests() {
        let selection = with_only_curl(Tier::System);
        assert_eq!(selection.waiting, ["fetches"]);
        assert_eq!(selection.measuring, ["races"]);
        assert_eq!(selection.not_run, ["plays (needs ffmpeg, mpv)"]);
    }

    #[test]
    fn each_test_belongs_to_one_part() {
        for (reason, is_timed) in [("needs curl; measures time", true), ("only waits", false)] {
            let test = ListedTest {
                name: "test".to_owned(),
                reason: IgnoreReason::parse(reason),
            };
            assert_eq!(TierPart::Timed.contains(&test), is_timed);
            assert_eq!(TierPart::Untimed.contains(&test), !is_timed);
        }
    }

    #[test]
    fn long_tier_omits_system_tests_and_child_processes() {
        let selection = with_only_curl(Tier::Long);
        assert_eq!(selection.working, ["soaks"]);
        assert!(selection.waiting.is_empty() && selection.not_run.is_empty());
    }
}
