//! Expectations of a dicast scenario and their evaluation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{CrashRecovery, DicastOutcome, PartitionRecovery};

/// Bounds on a [`DicastOutcome`]. Absent bounds are not checked. Every scenario also expects that
/// no machine breaks its contract or refuses a command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DicastExpect {
    /// Minimum number of events handled.
    pub events_min: Option<u64>,
    /// Maximum wall-clock time in seconds.
    pub wall_s_max: Option<f64>,
    /// Maximum resident memory in bytes.
    pub peak_rss_bytes_max: Option<u64>,
    /// Maximum time until the hierarchy covers all nodes.
    pub formed_s_max: Option<u64>,
    /// Maximum leaf-to-agent delay relative to the k-means baseline.
    pub leaf_rtt_ratio_max: Option<f64>,
    /// Maximum number of cluster size violations.
    pub size_violations_max: Option<u64>,
    /// Maximum number of co-location violations.
    pub label_violations_max: Option<u64>,
    /// Maximum number of fencing violations.
    pub fence_violations_max: Option<u64>,
    /// Maximum number of lasting double memberships.
    pub double_seat_violations_max: Option<u64>,
    /// Maximum time that a live node spends outside any cluster.
    pub orphan_s_max: Option<u64>,
    /// Maximum bytes per second sent by the mean node.
    pub bytes_mean_max: Option<f64>,
    /// Maximum bytes per second of the busiest node.
    pub bytes_max_max: Option<f64>,
    /// Maximum mean traffic at each network size, relative to the first size.
    pub bytes_over_first_max: Option<f64>,
    /// Maximum memory of a leaf, 99th percentile.
    pub state_bytes_leaf_max: Option<u64>,
    /// Minimum number of aggregates checked.
    pub answer_samples_min: Option<u64>,
    /// Maximum number of load aggregates with invalid bounds.
    pub bound_violations_max: Option<u64>,
    /// Maximum number of member counts with invalid bounds.
    pub count_violations_max: Option<u64>,
    /// Maximum half width of an aggregate relative to the tolerance.
    pub half_width_over_eps_max: Option<f64>,
    /// Maximum error of an aggregate relative to the tolerance.
    pub error_over_eps_max: Option<f64>,
    /// Maximum shift caused by misreporting nodes, relative to what their value range permits.
    pub shift_over_ranges_max: Option<f64>,
    /// Maximum propagation time of an eager mark.
    pub staleness_eager_s_max: Option<f64>,
    /// Maximum propagation time of a lazy mark.
    pub staleness_lazy_s_max: Option<f64>,
    /// Maximum time to 99 % coverage, keyed by the percentage that crashed.
    pub t99_s_max: BTreeMap<String, u64>,
    /// Maximum time to remove 99 % of crashed members, keyed by the percentage that crashed.
    pub dead_out_99_s_max: BTreeMap<String, u64>,
    /// Maximum time after a partition until all counts are exact.
    pub counts_right_s_max: Option<u64>,
    /// Maximum time after a partition until 99 % of counts are within 1 %.
    pub counts_near_s_max: Option<u64>,
    /// Maximum time after a repair until one tree covers all nodes.
    pub one_tree_s_max: Option<u64>,
    /// Maximum time after a repair until one tree covers 99 % of nodes.
    pub near_tree_s_max: Option<u64>,
    /// Maximum recovery time after the last restart.
    pub recovered_s_max: Option<u64>,
    /// Minimum coverage at the end.
    pub coverage_end_min: Option<f64>,
    /// Minimum coverage in any second.
    pub coverage_min_min: Option<f64>,
    /// Minimum mean coverage.
    pub coverage_mean_min: Option<f64>,
    /// Maximum number of evictions of live nodes.
    pub live_expelled_max: Option<u64>,
    /// Maximum node-seconds in which an undialable node is an agent.
    pub posts_unreachable_max: Option<u64>,
    /// Maximum number of honest agents removed for misreporting.
    pub honest_deposed_max: Option<u64>,
    /// Minimum number of misreporting agents.
    pub liar_agents_min: Option<usize>,
    /// Maximum time to detect a misreporting agent.
    pub liar_agents_found_s_max: Option<f64>,
}

impl DicastExpect {
    /// Returns the names of the failed expectations. A bound on an unmeasured value fails.
    /// [`Self::failed_of_sizes`] checks the bound that spans all sizes.
    pub fn failed(&self, out: &DicastOutcome) -> Vec<&'static str> {
        let checks = self.of_tree(out).into_iter();
        let checks = checks.chain(self.of_answers(out));
        let checks = checks.chain(self.of_faults(out)).chain(self.of_lies(out));
        let failed = checks.filter(|(_, holds)| !holds);
        failed.map(|(name, _)| name).collect()
    }

    /// Compares runs of one seed at several sizes. Returns the traffic of each size relative to the
    /// first, and the name of the expectation if it failed.
    pub fn failed_of_sizes(&self, runs: &[DicastOutcome]) -> (Vec<f64>, Option<&'static str>) {
        let bytes: Vec<f64> = runs
            .iter()
            .filter_map(|run| run.bytes_per_node_per_s_mean)
            .collect();
        let first = bytes.first().copied().unwrap_or_default();
        let ratios: Vec<f64> = bytes.iter().map(|bytes| bytes / first).collect();
        let Some(limit) = self.bytes_over_first_max else {
            return (ratios, None);
        };
        let within = |ratio: &f64| ratio.is_finite() && *ratio <= limit;
        let holds = ratios.len() == runs.len() && ratios.iter().all(within);
        (ratios, (!holds).then_some("bytes_over_first"))
    }

    fn of_tree(&self, out: &DicastOutcome) -> [(&'static str, bool); 13] {
        [
            ("events", at_least(self.events_min, Some(out.events))),
            ("wall_s", at_most(self.wall_s_max, out.wall_s)),
            (
                "peak_rss_bytes",
                at_most(self.peak_rss_bytes_max, out.peak_rss_bytes),
            ),
            ("formed_s", at_most(self.formed_s_max, out.formed_s)),
            (
                "leaf_rtt_ratio",
                at_most(self.leaf_rtt_ratio_max, out.leaf_rtt_ratio),
            ),
            (
                "size_violations",
                at_most(self.size_violations_max, Some(out.size_violations)),
            ),
            (
                "label_violations",
                at_most(self.label_violations_max, out.label_violations),
            ),
            (
                "fence_violations",
                at_most(self.fence_violations_max, Some(out.fence_violations)),
            ),
            (
                "double_seat_violations",
                at_most(
                    self.double_seat_violations_max,
                    Some(out.double_seat_violations),
                ),
            ),
            (
                "orphan_s_max",
                at_most(self.orphan_s_max, Some(out.orphan_s_max)),
            ),
            ("defects", out.defects == 0),
            ("penalties", out.malformed.is_some() || out.penalties == 0),
            ("commands_refused", out.commands_refused == 0),
        ]
    }

    fn of_answers(&self, out: &DicastOutcome) -> [(&'static str, bool); 11] {
        [
            (
                "bytes_per_node_per_s_mean",
                at_most(self.bytes_mean_max, out.bytes_per_node_per_s_mean),
            ),
            (
                "bytes_per_node_per_s_max",
                at_most(self.bytes_max_max, out.bytes_per_node_per_s_max),
            ),
            (
                "state_bytes_leaf_p99",
                at_most(self.state_bytes_leaf_max, out.state_bytes_leaf_p99),
            ),
            (
                "answer_samples",
                at_least(self.answer_samples_min, Some(out.answer_samples)),
            ),
            (
                "bound_violations",
                at_most(self.bound_violations_max, Some(out.bound_violations)),
            ),
            (
                "count_violations",
                at_most(self.count_violations_max, Some(out.count_violations)),
            ),
            (
                "half_width_over_eps_p99",
                at_most(self.half_width_over_eps_max, out.half_width_over_eps_p99),
            ),
            (
                "error_over_eps_p99",
                at_most(self.error_over_eps_max, out.error_over_eps_p99),
            ),
            (
                "shift_over_ranges",
                at_most(self.shift_over_ranges_max, out.shift_over_ranges),
            ),
            (
                "staleness_eager_s_p99",
                at_most(self.staleness_eager_s_max, out.staleness_eager_s_p99),
            ),
            (
                "staleness_lazy_s_p99",
                at_most(self.staleness_lazy_s_max, out.staleness_lazy_s_p99),
            ),
        ]
    }

    fn of_faults(&self, out: &DicastOutcome) -> [(&'static str, bool); 12] {
        let cut = |of: fn(&PartitionRecovery) -> Option<u64>| out.after_cut.as_ref().and_then(of);
        [
            ("t99_s", after(out, &self.t99_s_max, |it| it.t99_s)),
            (
                "dead_out_99_s",
                after(out, &self.dead_out_99_s_max, |it| it.dead_out_99_s),
            ),
            (
                "counts_right_s",
                at_most(self.counts_right_s_max, cut(|it| it.counts_right_s)),
            ),
            (
                "counts_near_s",
                at_most(self.counts_near_s_max, cut(|it| it.counts_near_s)),
            ),
            (
                "one_tree_s",
                at_most(self.one_tree_s_max, cut(|it| it.one_tree_s)),
            ),
            (
                "near_tree_s",
                at_most(self.near_tree_s_max, cut(|it| it.near_tree_s)),
            ),
            (
                "recovered_s",
                at_most(self.recovered_s_max, out.recovered_s),
            ),
            (
                "coverage_end",
                at_least(self.coverage_end_min, out.coverage_end),
            ),
            (
                "coverage_min",
                at_least(self.coverage_min_min, out.coverage_min),
            ),
            (
                "coverage_mean",
                at_least(self.coverage_mean_min, out.coverage_mean),
            ),
            (
                "live_expelled",
                at_most(self.live_expelled_max, Some(out.live_expelled)),
            ),
            (
                "posts_unreachable",
                at_most(self.posts_unreachable_max, out.posts_unreachable),
            ),
        ]
    }

    fn of_lies(&self, out: &DicastOutcome) -> [(&'static str, bool); 3] {
        [
            (
                "honest_deposed",
                at_most(self.honest_deposed_max, Some(out.honest_deposed)),
            ),
            (
                "liar_agents",
                at_least(self.liar_agents_min, out.liar_agents),
            ),
            (
                "liar_agents_found_s_p99",
                at_most(self.liar_agents_found_s_max, out.liar_agents_found_s_p99),
            ),
        ]
    }
}

fn at_most<T: PartialOrd>(limit: Option<T>, value: Option<T>) -> bool {
    limit.is_none_or(|limit| value.is_some_and(|value| value <= limit))
}

fn at_least<T: PartialOrd>(limit: Option<T>, value: Option<T>) -> bool {
    limit.is_none_or(|limit| value.is_some_and(|value| value >= limit))
}

/// Whether the time selected by `of` is within the limit for each listed crash.
fn after(
    out: &DicastOutcome,
    limits: &BTreeMap<String, u64>,
    of: fn(&CrashRecovery) -> Option<u64>,
) -> bool {
    limits.iter().all(|(share, limit)| {
        let crashed = out.coverage_after_crash.get(share);
        crashed.and_then(of).is_some_and(|value| value <= *limit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmeasured_value_fails_and_absent_bound_passes() {
        let mut expect = DicastExpect {
            leaf_rtt_ratio_max: Some(1.5),
            one_tree_s_max: Some(15),
            ..DicastExpect::default()
        };
        let mut out = DicastOutcome::default();
        assert_eq!(expect.failed(&out), ["leaf_rtt_ratio", "one_tree_s"]);
        out.leaf_rtt_ratio = Some(1.4);
        assert_eq!(expect.failed(&out), ["one_tree_s"]);
        expect.one_tree_s_max = None;
        assert!(expect.failed(&out).is_empty());
    }

    #[test]
    fn bounds_traffic_of_each_size_relative_to_the_first() {
        let run = |bytes| DicastOutcome {
            bytes_per_node_per_s_mean: bytes,
            ..DicastOutcome::default()
        };
        let expect = DicastExpect {
            bytes_over_first_max: Some(1.15),
            ..DicastExpect::default()
        };
        let of = |bytes: [Option<f64>; 3]| expect.failed_of_sizes(&bytes.map(run)).1;
        assert_eq!(of([Some(100.0), Some(115.0), Some(90.0)]), None);
        let failed = Some("bytes_over_first");
        assert_eq!(of([Some(100.0), Some(116.0), Some(90.0)]), failed);
        assert_eq!(of([Some(100.0), None, Some(90.0)]), failed);
        assert_eq!(of([Some(0.0), Some(0.0), Some(0.0)]), failed);
    }
}
