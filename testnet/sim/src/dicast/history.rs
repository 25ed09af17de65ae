//! Per-second samples for plots.

use std::collections::BTreeMap;

/// The state at the end of one virtual second. Unmeasured values are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct HistorySample {
    /// Virtual seconds.
    pub at_s: u64,
    /// Running nodes.
    pub alive: usize,
    /// Running nodes that the hierarchy covers.
    pub covered: usize,
    /// Number of separate trees.
    pub roots: usize,
    /// Member entries of crashed nodes.
    pub dead_seats: usize,
    /// Live nodes outside any cluster.
    pub unseated: usize,
    /// Live nodes in the rosters of two agents of level 1.
    pub seated_twice: usize,
    /// Bytes that the mean node sent in this second.
    pub sent_mean: f64,
    /// Bytes that the busiest node sent or received in this second.
    pub traffic_max: u64,
    /// Age of the root-scope load aggregates in seconds: median and 99th percentile.
    pub age_s: Option<(f64, f64)>,
    /// Half width of these aggregates relative to the tolerance.
    pub half_width_over_eps: Option<(f64, f64)>,
    /// Error of these aggregates relative to the tolerance.
    pub error_over_eps: Option<(f64, f64)>,
}

/// Returns the median and the 99th percentile, or `None` for an empty slice.
pub(super) fn median_and_p99(values: &mut [f64]) -> Option<(f64, f64)> {
    Some((percentile(values, 50)?, percentile(values, 99)?))
}

/// Returns the given percentile, or `None` for an empty slice.
pub(super) fn percentile<T: PartialOrd + Copy>(values: &mut [T], percent: usize) -> Option<T> {
    let at = rank(values.len(), percent)?;
    let order = |a: &T, b: &T| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal);
    let (_, value, _) = values.select_nth_unstable_by(at, order);
    Some(*value)
}

/// Returns the index of a percentile among `count` sorted values, or `None` if there are none.
fn rank(count: usize, percent: usize) -> Option<usize> {
    Some((count * percent / 100).min(count.checked_sub(1)?))
}

/// Non-negative numbers, stored as counts. A large network yields millions, but few distinct ones.
#[derive(Debug, Default)]
pub(super) struct Histogram {
    /// Keyed by bit pattern, which sorts like the value. Bounded by the samples of a run.
    counts: BTreeMap<u64, usize>,
}

impl Histogram {
    pub(super) fn add(&mut self, value: f64) {
        // Negative numbers would sort last, so a defect raises the percentiles.
        *self.counts.entry(value.to_bits()).or_default() += 1;
    }

    /// Returns the same value as [`percentile`].
    pub(super) fn percentile(&self, percent: usize) -> Option<f64> {
        let at = rank(self.counts.values().sum(), percent)?;
        let mut up_to = 0;
        let (bits, _) = self.counts.iter().find(|(_, count)| {
            up_to += **count;
            up_to > at
        })?;
        Some(f64::from_bits(*bits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_median_and_p99() {
        let mut values: Vec<f64> = (0..100).rev().map(f64::from).collect();
        assert_eq!(median_and_p99(&mut values), Some((50.0, 99.0)));
        assert_eq!(median_and_p99(&mut []), None);
    }

    #[test]
    fn histogram_has_the_same_percentiles() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentile(99), None);
        let mut values: Vec<f64> = (0..150).map(|at| f64::from(at * at % 17) / 4.0).collect();
        for &value in &values {
            histogram.add(value);
        }
        for percent in 0..=100 {
            let expected = percentile(&mut values, percent);
            assert_eq!(histogram.percentile(percent), expected);
        }
    }
}
