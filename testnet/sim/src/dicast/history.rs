//! Per-second samples for plots.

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
    if values.is_empty() {
        return None;
    }
    let at = (values.len() * percent / 100).min(values.len() - 1);
    let order = |a: &T, b: &T| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal);
    let (_, value, _) = values.select_nth_unstable_by(at, order);
    Some(*value)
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
}
