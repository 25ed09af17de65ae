//! Builds test programs, lists their tests, and starts them without cargo.
//!
//! `cargo test -p CRATE` would select other features than the workspace's, and compile again.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Artifact, Message, Metadata};

use super::{job::QueuedJob, queue::Class, reason::IgnoreReason};
use crate::{steps::cargo, workspace};

/// The programs of one build.
#[derive(Debug)]
pub(super) struct Build {
    artifacts: Vec<(PathBuf, Artifact)>,
}

#[derive(Debug)]
pub(super) struct TestProgram {
    /// The name of its target, such as `process`.
    name: String,
    path: PathBuf,
    crate_dir: PathBuf,
    /// The variables by which cargo describes the crate to its tests.
    variables: Vec<(&'static str, OsString)>,
    /// Whether plain `cargo test` runs it.
    is_default: bool,
    /// Whether it links tokio, through which our tests wait for timers and processes.
    pub(super) uses_clock: bool,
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

/// `OPUS_DATA` as an absolute path, because jobs run in other directories.
pub(super) fn data_variable() -> Option<(&'static str, OsString)> {
    let folder = std::path::absolute(env::var_os("OPUS_DATA")?).ok()?;
    Some(("OPUS_DATA", folder.into()))
}

impl Build {
    /// Reads cargo's messages. Errors: the build failed or is incomplete.
    pub(super) fn parse(messages: &[u8]) -> Result<Self> {
        let mut artifacts = Vec::new();
        let mut is_complete = false;
        for message in Message::parse_stream(messages) {
            let message = message?;
            if let Message::BuildFinished(build) = message {
                is_complete = build.success;
            } else if let Message::CompilerArtifact(artifact) = message
                && let Some(path) = &artifact.executable
            {
                artifacts.push((PathBuf::from(path), artifact));
            }
        }
        ensure!(
            is_complete && artifacts.iter().any(|(_, artifact)| artifact.profile.test),
            "the build of the tests is incomplete"
        );

        artifacts.sort_by(|left, right| left.0.cmp(&right.0));
        Ok(Self { artifacts })
    }

    /// The path of a program that is no test.
    pub(super) fn program(&self, name: &str) -> Result<&Path> {
        self.artifacts
            .iter()
            .find(|(_, artifact)| !artifact.profile.test && artifact.target.name == name)
            .map(|(path, _)| path.as_path())
            .with_context(|| format!("the build has no {name}; build with --workspace"))
    }

    pub(super) fn test_programs(&self, metadata: &Metadata) -> Result<Vec<TestProgram>> {
        let with_clock = workspace::linking_in_tests(metadata, "tokio");
        let mut programs = Vec::new();
        for (path, artifact) in &self.artifacts {
            if !artifact.profile.test {
                continue;
            }

            let mut packages = metadata.packages.iter();
            let package = packages
                .find(|package| package.id == artifact.package_id)
                .with_context(|| format!("{} is of another checkout", path.display()))?;
            let manifest = package.manifest_path.as_std_path();
            let crate_dir = manifest.parent().context("a manifest lies in a folder")?;
            programs.push(TestProgram {
                name: artifact.target.name.clone(),
                path: path.clone(),
                crate_dir: crate_dir.to_owned(),
                variables: vec![
                    ("CARGO_MANIFEST_DIR", crate_dir.into()),
                    ("CARGO_MANIFEST_PATH", manifest.into()),
                    ("CARGO_PKG_NAME", package.name.to_string().into()),
                    ("CARGO_PKG_VERSION", package.version.to_string().into()),
                ],
                is_default: metadata.workspace_default_members.contains(&package.id),
                uses_clock: with_clock.contains(package.name.as_str()),
            });
        }
        Ok(programs)
    }
}

impl TestProgram {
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

    /// A job that runs exactly this test.
    pub(super) fn job(&self, test: &str, class: Class) -> QueuedJob {
        let mut variables = self.variables.clone();
        variables.extend(data_variable());
        // The default of `.cargo/config.toml`, which only cargo reads.
        if env::var_os("PROPTEST_RNG_SEED").is_none() {
            variables.push(("PROPTEST_RNG_SEED", "1".into()));
        }

        let mut line = vec![self.path.clone().into()];
        line.extend(["--exact", "--include-ignored", "--color=never", test].map(OsString::from));
        QueuedJob {
            name: format!("{}/{test}", self.name),
            class,
            line,
            dir: self.crate_dir.clone(),
            variables,
            proof: "test result: ok. 1 passed",
            scenario: None,
        }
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
pub(super) mod tests {
    use super::*;

    pub(in crate::tiers) fn this_program(is_default: bool) -> TestProgram {
        TestProgram {
            name: "xtask".to_owned(),
            path: env::current_exe().unwrap(),
            crate_dir: PathBuf::new(),
            variables: Vec::new(),
            is_default,
            uses_clock: false,
        }
    }

    /// The needs of each listed test of this very program whose name ends with `suffix`.
    fn listed_needs(is_default: bool, suffix: &str) -> Vec<Vec<String>> {
        let mut tests = this_program(is_default).tests().unwrap();
        tests.retain(|test| test.name.ends_with(suffix));
        tests.into_iter().map(|test| test.reason.needs).collect()
    }

    #[test]
    fn lists_an_ignored_test_once_with_its_needs() {
        for is_default in [true, false] {
            assert_eq!(
                listed_needs(is_default, "success_and_proof"),
                [["bash", "timeout"]]
            );
        }
    }

    #[test]
    fn lists_plain_tests_only_outside_the_default_crates() {
        assert_eq!(listed_needs(true, "the_default_crates").len(), 0);
        assert_eq!(listed_needs(false, "the_default_crates").len(), 1);
    }
}
