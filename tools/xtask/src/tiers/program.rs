//! Builds test programs, lists their tests, and starts them without cargo.
//!
//! `cargo test -p CRATE` would select other features than the workspace's, and compile again.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Message, PackageId};

use super::reason::IgnoreReason;
use crate::steps::cargo;

#[derive(Debug)]
pub(super) struct TestProgram {
    /// The name of its target, such as `process`.
    pub(super) name: String,
    path: PathBuf,
    crate_dir: PathBuf,
    /// Whether plain `cargo test` runs it.
    is_default: bool,
}

#[derive(Debug)]
pub(super) struct ListedTest {
    pub(super) name: String,
    pub(super) reason: IgnoreReason,
}

/// Builds all test programs, and returns cargo's messages.
pub(super) fn build(root: &Path, profile: &str) -> Result<Vec<u8>> {
    let output = cargo(root)
        .args(["test", "--workspace", "--no-run"])
        .arg("--message-format=json-render-diagnostics")
        .args(["--profile", profile])
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start cargo")?;
    ensure!(output.status.success(), "the tests do not build");
    Ok(output.stdout)
}

impl TestProgram {
    /// The test programs in cargo's messages. Errors: the build failed or is incomplete.
    pub(super) fn all(messages: &[u8], default_members: &[PackageId]) -> Result<Vec<Self>> {
        let mut programs = Vec::new();
        let mut is_complete = false;
        for message in Message::parse_stream(messages) {
            let message = message?;
            if let Message::BuildFinished(build) = message {
                is_complete = build.success;
            } else if let Message::CompilerArtifact(artifact) = message
                && artifact.profile.test
                && let Some(path) = artifact.executable
            {
                programs.push(Self {
                    name: artifact.target.name,
                    path: path.into(),
                    crate_dir: artifact.manifest_path.with_file_name("").into(),
                    is_default: default_members.contains(&artifact.package_id),
                });
            }
        }
        ensure!(
            is_complete && !programs.is_empty(),
            "the build of the tests is incomplete"
        );

        programs.sort_by(|left, right| left.path.cmp(&right.path));
        Ok(programs)
    }

    /// The tests that plain `cargo test` leaves out.
    pub(super) fn tests(&self) -> Result<Vec<ListedTest>> {
        let ignored = listed_names(&self.output(&["--list", "--ignored"], &[])?);
        let mut tests = Vec::new();
        if !ignored.is_empty() {
            // A list has no reasons, but a run that ignores these tests prints them.
            tests = ignored_tests(&self.output(&["--exact", "--color=never"], &ignored)?);
            ensure!(
                tests.len() == ignored.len(),
                "cannot read why {} ignores its tests",
                self.name
            );
        }

        if !self.is_default {
            for name in listed_names(&self.output(&["--list"], &[])?) {
                if !ignored.contains(&name) {
                    let reason = IgnoreReason::parse("not in a default crate");
                    tests.push(ListedTest { name, reason });
                }
            }
        }
        Ok(tests)
    }

    /// A command that runs exactly these tests.
    pub(super) fn command_for(&self, tests: &[String], threads: usize) -> Command {
        assert!(!tests.is_empty(), "no name would select all tests");

        let mut command = Command::new(&self.path);
        command
            .args(["--exact", "--include-ignored"])
            .arg(format!("--test-threads={threads}"))
            .args(tests)
            .current_dir(&self.crate_dir);
        // The default of `.cargo/config.toml`, which only cargo reads.
        if env::var_os("PROPTEST_RNG_SEED").is_none() {
            command.env("PROPTEST_RNG_SEED", "1");
        }

        // The tests run in another directory.
        for variable in ["OPUS_DATA", "OPUS_RELEASES"] {
            if let Some(Ok(dir)) = env::var_os(variable).map(std::path::absolute) {
                command.env(variable, dir);
            }
        }
        command
    }

    fn output(&self, flags: &[&str], tests: &[String]) -> Result<String> {
        let output = Command::new(&self.path).args(flags).args(tests).output();
        let output = output.with_context(|| format!("cannot start {}", self.path.display()))?;
        ensure!(
            output.status.success(),
            "cannot list the tests of {}: {output:?}",
            self.name
        );
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn listed_names(output: &str) -> Vec<String> {
    let names = output
        .lines()
        .filter_map(|line| line.strip_suffix(": test"));
    names.map(str::to_owned).collect()
}

fn ignored_tests(output: &str) -> Vec<ListedTest> {
    let parse = |line: &str| {
        let (name, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
        Some(ListedTest {
            name: name.to_owned(),
            reason: IgnoreReason::parse(reason.trim_start_matches(", ")),
        })
    };
    output.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The needs of each listed test of this very program whose name ends with `suffix`.
    fn listed_needs(is_default: bool, suffix: &str) -> Vec<Vec<String>> {
        let program = TestProgram {
            name: "xtask".to_owned(),
            path: env::current_exe().unwrap(),
            crate_dir: PathBuf::new(),
            is_default,
        };

        let mut tests = program.tests().unwrap();
        tests.retain(|test| test.name.ends_with(suffix));
        tests.into_iter().map(|test| test.reason.needs).collect()
    }

    #[test]
    fn lists_an_ignored_test_once_with_its_needs() {
        for is_default in [true, false] {
            assert_eq!(listed_needs(is_default, "belongs_to_root"), [["dpkg-deb"]]);
        }
    }

    #[test]
    fn lists_plain_tests_only_outside_the_default_crates() {
        assert_eq!(listed_needs(true, "the_default_crates").len(), 0);
        assert_eq!(listed_needs(false, "the_default_crates").len(), 1);
    }
}
