//! Runs a test or a scenario as a process of its own, within a time limit.

use std::{
    ffi::OsString,
    fs,
    path::PathBuf,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use super::queue::Class;
use crate::steps::command;

/// Runs the further arguments, and writes their output and processor time into the folder `$0`.
///
/// Unlike a pipe, a file does not wait for a process that a test left behind. This needs bash,
/// because dash drops variables with a hyphen.
const MEASURED: &str = r#""$@" >"$0/output" 2>&1; code=$?; times >"$0/times"; exit $code"#;

/// The exit code with which `timeout` reports its limit.
const TIMED_OUT: i32 = 124;

#[derive(Debug, Clone)]
pub(super) struct QueuedJob {
    /// Such as `PROGRAM/TEST` or `scenario/NAME`.
    pub(super) name: String,
    pub(super) class: Class,
    /// The program and its arguments.
    pub(super) line: Vec<OsString>,
    pub(super) dir: PathBuf,
    pub(super) variables: Vec<(&'static str, OsString)>,
    /// Text that the output must contain. A test program also succeeds if it runs no test.
    pub(super) proof: &'static str,
    /// The scenario that it runs. Such a job has fewer inputs than the others.
    pub(super) scenario: Option<String>,
}

#[derive(Debug)]
pub(super) struct JobResult {
    pub(super) name: String,
    pub(super) has_passed: bool,
    pub(super) has_timed_out: bool,
    pub(super) output: String,
    pub(super) wall: Duration,
    pub(super) cpu: Duration,
}

impl QueuedJob {
    /// Runs the job, behind the command `prefix`. A `limit` of zero means none.
    pub(super) fn run(&self, prefix: &[&str], limit: Duration) -> Result<JobResult> {
        let folder = tempfile::tempdir()?;
        let mut command = command("bash");
        command.args(["-c", MEASURED]).arg(folder.path());
        // `timeout` also ends the processes that the job started, but takes them out of the reach
        // of Ctrl-C. Without a limit they could then run for hours, and disturb a resumed run.
        if !limit.is_zero() {
            command.args(["timeout", "--kill-after=30", &limit.as_secs().to_string()]);
        }
        command
            .args(prefix)
            .args(&self.line)
            .envs(self.variables.iter().cloned())
            .current_dir(&self.dir)
            .stdin(Stdio::null());

        #[expect(clippy::disallowed_methods, reason = "wall time is a result")]
        let began = Instant::now();
        let status = command.status().context("cannot start bash")?;
        let wall = began.elapsed();

        let output = fs::read(folder.path().join("output"))?;
        let output = String::from_utf8_lossy(&output).into_owned();
        let times = fs::read_to_string(folder.path().join("times")).unwrap_or_default();
        Ok(JobResult {
            name: self.name.clone(),
            has_passed: status.success() && output.contains(self.proof),
            has_timed_out: status.code() == Some(TIMED_OUT),
            output,
            wall,
            cpu: cpu_time(&times),
        })
    }
}

impl JobResult {
    pub(super) fn known_misses(&self) -> impl Iterator<Item = &str> {
        let lines = self.output.lines();
        lines.filter(|line| line.starts_with("known miss:"))
    }
}

/// Adds up the output of `times`, such as `1m2.500s 0m0.250s`. The locale may use a comma.
fn cpu_time(times: &str) -> Duration {
    let parse = |time: &str| {
        let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
        let seconds = Duration::try_from_secs_f64(seconds.replace(',', ".").parse().ok()?);
        Some(Duration::from_mins(minutes.parse().ok()?) + seconds.ok()?)
    };
    times.split_whitespace().filter_map(parse).sum()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A job that runs `script`, and must print `done`.
    pub(in crate::tiers) fn shell(name: &str, script: &str) -> QueuedJob {
        QueuedJob {
            name: name.to_owned(),
            class: Class::Working,
            line: ["sh", "-c", script].map(OsString::from).into(),
            dir: ".".into(),
            variables: Vec::new(),
            proof: "done",
            scenario: None,
        }
    }

    #[test]
    #[ignore = "needs bash, timeout"]
    fn passes_only_with_success_and_proof() {
        for (script, has_passed) in [
            ("echo done", true),
            ("echo done; exit 1", false),
            ("echo done; kill -9 $$", false),
            ("true", false),
        ] {
            let result = shell("job", script).run(&[], Duration::ZERO).unwrap();
            assert_eq!(result.has_passed, has_passed, "{script}");
            assert!(!result.has_timed_out, "{script}");
        }
    }

    #[test]
    #[ignore = "needs bash, timeout; only waits"]
    fn hanging_job_fails_at_its_limit() {
        let job = shell("job", "echo done; sleep 600");
        let result = job.run(&[], Duration::from_secs(1)).unwrap();
        assert!(result.has_timed_out && !result.has_passed, "{result:?}");
    }

    #[test]
    #[ignore = "needs bash, timeout, /proc/self/exe"]
    fn job_without_a_limit_stays_in_our_process_group() {
        let group = |pid: &str| format!("$(sed 's/.*) //' /proc/{pid}/stat | cut -d ' ' -f 3)");
        let (its, ours) = (group("$$"), group(&std::process::id().to_string()));
        let job = shell("job", &format!("[ {its} -eq {ours} ] && echo done"));
        for (limit, is_ours) in [(Duration::ZERO, true), (Duration::from_mins(1), false)] {
            assert_eq!(job.run(&[], limit).unwrap().has_passed, is_ours);
        }
    }

    #[test]
    fn adds_user_and_system_time_in_any_locale() {
        let times = "0m0.000s 0m0.250s\n1m2,500s 0m1,000s\n";
        assert_eq!(cpu_time(times), Duration::from_millis(63_750));
    }
}
