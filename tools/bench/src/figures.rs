//! The metrics of the membership benchmarks.

use serde::Serialize;

/// A histogram of value staleness, in whole seconds.
#[derive(Clone, Debug)]
pub struct Lags {
    /// Count per second. The last bucket also holds all larger values.
    counts: [u64; LAGS_MAX],
}

/// Number of buckets.
const LAGS_MAX: usize = 121;

impl Default for Lags {
    fn default() -> Self {
        Self {
            counts: [0; LAGS_MAX],
        }
    }
}

impl Lags {
    /// Records a value that was superseded `seconds` ago. 0 means that it is current.
    pub fn add(&mut self, seconds: u64) {
        let at = usize::try_from(seconds).unwrap_or(LAGS_MAX);
        self.counts[at.min(LAGS_MAX - 1)] += 1;
    }

    /// Returns the `share` quantile, or `None` if the histogram is empty.
    pub fn percentile(&self, share: f64) -> Option<u64> {
        let all: u64 = self.counts.iter().sum();
        let mut within = 0;
        let at = self.counts.iter().position(|count| {
            within += count;
            within as f64 >= share * all as f64
        });
        at.filter(|_| all > 0).map(|at| at as u64)
    }
}

/// The accuracy of the nodes' estimates of the mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Accuracy {
    /// Fraction of samples in which a node's mean was within the tolerance.
    pub within: f64,
    /// 99th percentile of the error in multiples of the tolerance, over samples with an estimate.
    pub error_p99: Option<f64>,
}

impl Accuracy {
    /// Summarises per-sample errors. `None` is a sample without an estimate.
    pub fn of(errors: &[Option<f64>]) -> Self {
        let mut held: Vec<f64> = errors.iter().flatten().copied().collect();
        held.sort_unstable_by(f64::total_cmp);
        let within = held.iter().filter(|&&error| error <= 1.0).count();
        Self {
            within: within as f64 / errors.len().max(1) as f64,
            error_p99: percentile(&held, 0.99),
        }
    }
}

/// Returns the `share` quantile of sorted numbers by nearest rank.
fn percentile(sorted: &[f64], share: f64) -> Option<f64> {
    let needed = (share * sorted.len() as f64).ceil();
    let fits = |&(rank, _): &(usize, &f64)| rank as f64 + 1.0 >= needed;
    sorted.iter().enumerate().find(fits).map(|(_, x)| *x)
}

/// Bytes sent per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Bytes {
    /// Mean over the nodes.
    pub mean: f64,
    /// Maximum over the nodes.
    pub worst: f64,
}

impl Bytes {
    /// Computes rates from two per-node totals taken `seconds` apart.
    pub fn of(before: &[u64], after: &[u64], seconds: f64) -> Self {
        let passed = || {
            before
                .iter()
                .zip(after)
                .map(|(before, after)| after - before)
        };
        let sum: u64 = passed().sum();
        Self {
            mean: sum as f64 / before.len().max(1) as f64 / seconds,
            worst: passed().max().unwrap_or(0) as f64 / seconds,
        }
    }
}

/// The results of W1, tracking the mean.
#[derive(Clone, Debug, Serialize)]
pub struct Mean {
    /// Traffic per node during the random walk.
    pub bytes: Bytes,
    /// Accuracy during the random walk.
    pub walk: Accuracy,
    /// Accuracy while all values rise by the tolerance each second.
    pub drift: Accuracy,
    /// Fraction of samples with correct member lists during the random walk.
    pub lists: f64,
    /// 99th percentile staleness of other nodes' exact values in seconds, or null if none are held.
    pub lag_s_p99: Option<u64>,
}

/// The results of W2, membership only.
#[derive(Clone, Debug, Serialize)]
pub struct Members {
    /// Idle traffic per node.
    pub bytes: Bytes,
    /// Fraction of samples with correct member lists before the crash.
    pub lists: f64,
    /// Live nodes that were declared dead, before or after the crash.
    pub wronged: usize,
    /// Live nodes that were suspected in any sample, or null if the protocol does not expose
    /// suspicion.
    pub suspected: Option<usize>,
    /// Seconds until 99 % of the survivors had detected all crashes, or null if the run ended
    /// first.
    pub known_99_s: Option<u64>,
    /// Seconds until all survivors had.
    pub known_all_s: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_estimate_counts_as_outside_tolerance() {
        let accuracy = Accuracy::of(&[Some(0.5), Some(1.0), Some(3.0), None]);
        assert!((accuracy.within - 0.5).abs() < 1e-9);
        assert_eq!(accuracy.error_p99, Some(3.0));
        assert_eq!(Accuracy::of(&[None]).error_p99, None);
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let numbers: Vec<f64> = (1..=200).map(f64::from).collect();
        assert_eq!(percentile(&numbers, 0.99), Some(198.0));
        assert_eq!(percentile(&numbers, 0.5), Some(100.0));
        let mut lags = Lags::default();
        assert_eq!(lags.percentile(0.99), None);
        for seconds in [0, 0, 0, 7] {
            lags.add(seconds);
        }
        assert_eq!(lags.percentile(0.75), Some(0));
        assert_eq!(lags.percentile(0.99), Some(7));
        lags.add(100_000);
        assert_eq!(lags.percentile(1.0), Some(120));
    }

    #[test]
    fn computes_mean_and_worst_byte_rates() {
        let bytes = Bytes::of(&[100, 0], &[200, 300], 10.0);
        assert_eq!((bytes.mean, bytes.worst), (20.0, 30.0));
    }
}
