//! Runs the jobs of a tier from one queue, and prints their results in the form of `cargo test`.

use std::{cmp::Reverse, io::Write, sync::mpsc, thread, time::Duration};

use anyhow::Result;

use super::{
    job::{JobResult, QueuedJob},
    queue::{self, Class},
};

/// Number of jobs in the list of the slowest.
const SLOWEST: usize = 20;

#[derive(Debug)]
pub(super) struct Runner {
    pub(super) cores: usize,
    /// The command that lowers the priority of a background job.
    pub(super) yielding: &'static [&'static str],
    /// Time after which a job counts as hanging. Zero means never.
    pub(super) limit: Duration,
    /// The same for a background job, which may wait long for a core.
    pub(super) background_limit: Duration,
}

impl Runner {
    /// Runs all jobs, class by class and otherwise in the given order. As each ends, calls `on_end`
    /// and prints it.
    pub(super) fn run(
        &self,
        mut pending: Vec<QueuedJob>,
        mut on_end: impl FnMut(&JobResult) -> Result<()>,
        out: &mut impl Write,
    ) -> Result<Vec<JobResult>> {
        pending.sort_by_key(|job| job.class);
        let (sender, ended) = mpsc::sync_channel(pending.len());
        let mut running = Vec::new();
        let mut results = Vec::new();

        thread::scope(|scope| {
            while !(pending.is_empty() && running.is_empty()) {
                let classes = pending.iter().map(|job| job.class);
                if let Some(position) = queue::next(classes, &running, self.cores) {
                    let (job, sender) = (pending.remove(position), &sender);
                    running.push(job.class);
                    scope.spawn(move || sender.send((job.class, self.run_job(&job))).is_ok());
                    continue;
                }

                let (class, result) = ended.recv()?;
                let position = running.iter().position(|&other| other == class);
                running.swap_remove(position.expect("the job was running"));

                let result = result?;
                on_end(&result)?;
                print_result(&result, out)?;
                results.push(result);
            }
            Ok(results)
        })
    }

    fn run_job(&self, job: &QueuedJob) -> Result<JobResult> {
        if job.class == Class::Background {
            job.run(self.yielding, self.background_limit)
        } else {
            job.run(&[], self.limit)
        }
    }
}

/// Prints the slowest jobs, the known misses and the names of the failed jobs.
pub(super) fn print_summary(results: &[JobResult], out: &mut impl Write) -> Result<()> {
    let mut slowest: Vec<&JobResult> = results.iter().collect();
    slowest.sort_by_key(|result| Reverse(result.wall));
    writeln!(out, "== slowest")?;
    for result in slowest.into_iter().take(SLOWEST) {
        writeln!(out, "{} ({})", result.name, times(result))?;
    }

    writeln!(out, "== result")?;
    for result in results {
        for line in result.known_misses() {
            writeln!(out, "{}: {line}", result.name)?;
        }
    }
    for result in results.iter().filter(|result| !result.has_passed) {
        writeln!(out, "failed: {}", result.name)?;
    }
    Ok(())
}

/// `.ci/run` reads these lines.
fn print_result(result: &JobResult, out: &mut impl Write) -> Result<()> {
    let verdict = if result.has_passed { "ok" } else { "FAILED" };
    writeln!(
        out,
        "test {} ({}) ... {verdict}",
        result.name,
        times(result)
    )?;

    // Some tests print their figures past the capture of the test program.
    for line in result.output.lines() {
        let is_framing = line.is_empty() || line == "running 1 test" || line.starts_with("test ");
        if !(result.has_passed && is_framing) {
            writeln!(out, "{line}")?;
        }
    }

    if result.has_timed_out {
        let seconds = result.wall.as_secs();
        writeln!(out, "== {}: no end after {seconds} s", result.name)?;
    }
    Ok(out.flush()?)
}

fn times(result: &JobResult) -> String {
    let (wall_s, cpu_s) = (result.wall.as_secs_f64(), result.cpu.as_secs_f64());
    format!("{wall_s:.1} s, CPU {cpu_s:.1} s")
}

#[cfg(test)]
mod tests {
    use super::{super::job::tests::shell, *};

    #[test]
    #[ignore = "needs bash, timeout"]
    fn runs_all_jobs_after_a_failure_and_timed_ones_last() {
        let mut timed = shell("timed", "echo 'known miss: late'; echo done");
        timed.class = Class::Alone;
        let jobs = vec![
            timed,
            shell("bad", "echo the cause; exit 1"),
            shell("good", "echo done"),
        ];
        let runner = Runner {
            cores: 1,
            yielding: &[],
            limit: Duration::ZERO,
            background_limit: Duration::ZERO,
        };

        let mut out = Vec::new();
        let results = runner.run(jobs, |_| Ok(()), &mut out).unwrap();
        print_summary(&results, &mut out).unwrap();

        let names: Vec<&str> = results.iter().map(|result| &*result.name).collect();
        assert_eq!(names, ["bad", "good", "timed"]);
        let text = String::from_utf8(out).unwrap();
        assert!(
            text.contains(" ... FAILED\nthe cause\ntest good ("),
            "{text}"
        );
        let end = "== result\ntimed: known miss: late\nfailed: bad\n";
        assert!(text.ends_with(end), "{text}");
    }
}
