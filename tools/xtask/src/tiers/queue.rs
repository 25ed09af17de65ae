//! Decides which job starts next.
//!
//! Jobs in real time share the cores by weight, so their load is bounded whichever programs they
//! come from. Jobs without a clock run in the idle scheduling class, and use the time that is left.

/// How a job shares the machine. The queue starts the classes in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// Only computes, so no delay changes its result.
    Background,
    /// Waits for the timers of real nodes. These take longest, and leave the cores to the others.
    Waiting,
    /// May depend on real time, and keeps a core busy.
    Working,
    /// Measures time.
    Alone,
}

/// Each waiting test still starts several nodes, so the number stays small.
const WAITING_PER_CORE: usize = 2;

impl Class {
    /// Whether a job of this class may start beside the running ones.
    fn fits(self, running: &[Self], cores: usize) -> bool {
        let count = |class| running.iter().filter(|&&other| other == class).count();
        let load = count(Self::Waiting) + count(Self::Working) * WAITING_PER_CORE;

        count(Self::Alone) == 0
            && match self {
                Self::Background => count(Self::Background) < cores,
                Self::Waiting => load < cores * WAITING_PER_CORE,
                Self::Working => load + WAITING_PER_CORE <= cores * WAITING_PER_CORE,
                Self::Alone => running.is_empty(),
            }
    }
}

/// The position of the first pending job that may start. Any job may start on an empty machine.
pub(super) fn next(
    pending: impl IntoIterator<Item = Class>,
    running: &[Class],
    cores: usize,
) -> Option<usize> {
    assert!(cores > 0);
    pending
        .into_iter()
        .position(|class| class.fits(running, cores))
}

#[cfg(test)]
mod tests {
    use super::{
        Class::{Alone, Background, Waiting, Working},
        *,
    };

    /// The jobs that start on two cores before any job ends.
    fn started(pending: &[Class], running: &[Class]) -> Vec<Class> {
        let (mut pending, mut all) = (pending.to_vec(), running.to_vec());
        while let Some(position) = next(pending.iter().copied(), &all, 2) {
            all.push(pending.remove(position));
        }
        all.split_off(running.len())
    }

    #[test]
    fn core_takes_one_working_or_two_waiting_tests() {
        assert_eq!(started(&[Working; 9], &[]), [Working; 2]);
        assert_eq!(started(&[Waiting; 9], &[]), [Waiting; 4]);
        assert_eq!(started(&[Working; 9], &[Waiting; 2]), [Working]);
        assert_eq!(started(&[Working; 9], &[Waiting; 3]), []);
        assert_eq!(started(&[Waiting; 9], &[Working]), [Waiting; 2]);
    }

    #[test]
    fn background_jobs_overlap_tests_in_real_time() {
        let pending = [[Background; 3], [Working; 3]].concat();
        let expected = [Background, Background, Working, Working];
        assert_eq!(started(&pending, &[]), expected);
        assert_eq!(started(&pending, &[Waiting; 4]), [Background; 2]);
    }

    #[test]
    fn timed_test_runs_alone() {
        for other in [Background, Waiting, Working, Alone] {
            assert_eq!(started(&[Alone], &[other]), []);
            assert_eq!(started(&[Alone, other], &[]), [Alone]);
        }
    }

    #[test]
    fn any_job_starts_on_one_idle_core() {
        for class in [Background, Waiting, Working, Alone] {
            assert_eq!(next([class], &[], 1), Some(0));
        }
    }
}
