//! The figures of a dicast scenario that are not fields of its outcome.

use super::DicastOutcome;
use crate::expect::{Bound, field};

/// Short names that `[expect]` may use, and their figures.
const SHORT_NAMES: [(&str, &str); 9] = [
    ("bytes_mean", "bytes_per_node_per_s_mean"),
    ("bytes_max", "bytes_per_node_per_s_max"),
    ("state_bytes_leaf", "state_bytes_leaf_p99"),
    ("half_width_over_eps", "half_width_over_eps_p99"),
    ("error_over_eps", "error_over_eps_p99"),
    ("staleness_eager_s", "staleness_eager_s_p99"),
    ("staleness_lazy_s", "staleness_lazy_s_p99"),
    ("liar_agents_found_s", "liar_agents_found_s_p99"),
    ("orphan_s", "orphan_s_max"),
];

/// Reads an entry of `[expect]`. The tables of recovery times are keyed by the percentage of nodes
/// that crashed. A failure has the name of its figure.
pub(super) fn bound(key: &str, limit: f64) -> Option<Bound> {
    if let Some((table, percent)) = key.split_once('.') {
        let bound = Bound::parse(table, limit)?;
        return Some(bound.renamed(&bound.figure, &format!("{}.{percent}", bound.figure)));
    }
    let bound = Bound::parse(key, limit)?;
    let short = SHORT_NAMES.iter().find(|(short, _)| *short == bound.figure);
    let figure = short.map_or(bound.figure.as_str(), |(_, figure)| figure);
    Some(bound.renamed(figure, figure))
}

pub(super) fn figure(outcome: &DicastOutcome, name: &str) -> Option<Vec<f64>> {
    if let Some((name, percent)) = name.split_once('.') {
        let crash = outcome.coverage_after_crash.get(percent);
        return field(&crash.copied().unwrap_or_default(), name);
    }
    // Nodes that forge messages deserve their penalties.
    if name == "penalties" && outcome.malformed.is_some() {
        return Some(vec![0.0]);
    }
    field(&outcome.after_cut.unwrap_or_default(), name)
}

/// Returns the mean traffic of each run relative to the first. NaN where it is unmeasured.
pub fn bytes_over_first(sizes: &[&DicastOutcome]) -> Vec<f64> {
    let bytes = |run: &&DicastOutcome| run.bytes_per_node_per_s_mean.unwrap_or(f64::NAN);
    sizes
        .iter()
        .map(|run| bytes(run) / bytes(&sizes[0]))
        .collect()
}
