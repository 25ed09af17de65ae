//! Runs all seeds of a scenario, and measures the time and memory that they take.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicUsize, Ordering},
};

use opus_sim::{
    RunCost, RunOptions, ScenarioError, ScenarioFile, ScenarioKind, ScenarioRun, Threads,
};
use rustix::time::{ClockId, clock_gettime};

use super::RunArgs;

/// Returns the runs by seed and size, or the error of the first that cannot start.
pub(super) fn run<K: ScenarioKind>(
    args: &RunArgs,
    file: &ScenarioFile<K>,
) -> Result<Vec<ScenarioRun<K::Outcome>>, ScenarioError> {
    // A run that uses threads needs memory for thousands of nodes, so its seeds run one by one.
    let (at_once, threads, clock) = if K::USES_THREADS {
        (Threads::ONE, args.threads(), ClockId::ProcessCPUTime)
    } else {
        (args.threads(), Threads::ONE, ClockId::ThreadCPUTime)
    };
    let sizes = file.settings.sizes();
    let runs = in_parallel(at_once.get(), file.seeds.len() * sizes.len(), |job| {
        let seed = file.seeds[job / sizes.len()];
        let options = RunOptions {
            name: &file.name,
            threads,
            encode: args.encode,
            record: args.out.is_some() && job == 0,
            weigh: Some(bytes_freed),
        };
        #[expect(clippy::disallowed_methods, reason = "wall time is a result")]
        let began = std::time::Instant::now();
        let cpu_before_s = seconds(clock);
        let outcome = sizes[job % sizes.len()].run(seed, options)?;
        let cost = RunCost {
            wall_s: Some(began.elapsed().as_secs_f64()),
            cpu_s: Some(seconds(clock) - cpu_before_s),
            peak_rss_bytes: peak_rss_bytes(),
        };
        Ok(file.judge(seed, outcome, cost))
    });
    runs.into_iter().collect()
}

/// Calls `run` for each index below `jobs`, and returns the results in order.
pub(crate) fn in_parallel<T: Send>(
    threads: usize,
    jobs: usize,
    run: impl Fn(usize) -> T + Sync,
) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads.min(jobs) {
            scope.spawn(|| {
                loop {
                    let job = next.fetch_add(1, Ordering::Relaxed);
                    if job >= jobs {
                        return;
                    }
                    let given = run(job);
                    done.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((job, given));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|&(job, _)| job);
    done.into_iter().map(|(_, given)| given).collect()
}

fn bytes_freed(work: &mut dyn FnMut()) -> u64 {
    let counted = mockalloc::record_allocs(work);
    counted.mem_freed().saturating_sub(counted.mem_allocated())
}

fn seconds(clock: ClockId) -> f64 {
    let time = clock_gettime(clock);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the peak resident memory of this process, if the system reports it.
fn peak_rss_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_jobs_return_in_order() {
        let squares: Vec<_> = (0..50).map(|job| job * job).collect();
        assert_eq!(in_parallel(3, 50, |job| job * job), squares);
    }
}
