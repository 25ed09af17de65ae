//! The table `[sampled]`: figures that miss their aim on some seeds.
//!
//! Any change of timing redraws the value of each seed, so one value says little. Every run must
//! keep a floor, and the runs together must not rank worse than a stored sample.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::expect::Bound;

/// The runs fail if chance alone ranks them as badly less often than this.
pub(crate) const SIGNIFICANCE: f64 = 0.001;

/// Values on each side of the rank test, whose cost grows with their fourth power. Further values
/// are not ranked.
const RANKED_MAX: usize = 64;

/// An entry of `[sampled]`. It replaces the entry of `[expect]` with the same key.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SampledAim {
    /// The limit that the figure should keep.
    pub aim: f64,
    /// The limit that every run must keep. It lies just beyond the stored sample.
    pub floor: f64,
    /// Why runs miss the aim.
    pub cause: String,
}

/// The figures of several runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedSample {
    /// The seed of each run.
    pub seeds: Vec<u64>,
    /// The value of each run, by the key in `[sampled]`.
    pub figures: BTreeMap<String, Vec<f64>>,
}

/// How several runs compare with an aim, and with the stored sample.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SampleSummary {
    /// Number of runs.
    pub runs: usize,
    /// Runs that meet the aim.
    pub at_aim: usize,
    /// The median. For an even count, the worse of the two middle values.
    pub median: f64,
    /// The value furthest beyond the aim.
    pub worst: f64,
    /// The p-value of the rank test. Absent without a stored sample.
    pub p_worse: Option<f64>,
}

impl SampleSummary {
    /// Returns `None` if there are no `values`.
    pub(crate) fn new(aim: &Bound, values: &[f64], stored: Option<&[f64]>) -> Option<Self> {
        let excesses = |values: &[f64]| -> Vec<f64> {
            let ranked = values.iter().take(RANKED_MAX);
            ranked.map(|&value| aim.excess(value)).collect()
        };

        let mut best_first = values.to_vec();
        best_first.sort_by(|a, b| aim.excess(*a).total_cmp(&aim.excess(*b)));

        Some(Self {
            runs: values.len(),
            at_aim: best_first.partition_point(|&value| aim.excess(value) <= 0.0),
            median: *best_first.get(values.len() / 2)?,
            worst: *best_first.last()?,
            p_worse: stored.map(|stored| p_higher(&excesses(values), &excesses(stored))),
        })
    }
}

/// The exact one-sided rank-sum test: the chance that a random choice from both sides ranks at
/// least as high as `values`. If only two values occur, as for a rare event, this is Fisher's test.
fn p_higher(values: &[f64], stored: &[f64]) -> f64 {
    let pooled = [values, stored].concat();

    // Ties share their mean rank. Doubling keeps that a whole number.
    let doubled_rank = |value: &f64| {
        let below = pooled.iter().filter(|&other| other < value).count();
        let up_to = pooled.iter().filter(|&other| other <= value).count();
        below + up_to
    };
    let observed: usize = values.iter().map(doubled_rank).sum();

    // `ways[count][sum]` counts the choices of `count` values. Higher sums count as `observed`.
    let mut ways = vec![vec![0.0; observed + 1]; values.len() + 1];
    ways[0][0] = 1.0;
    for rank in pooled.iter().map(doubled_rank) {
        for count in (0..values.len()).rev() {
            for sum in 0..=observed {
                ways[count + 1][(sum + rank).min(observed)] += ways[count][sum];
            }
        }
    }

    let choices = &ways[values.len()];
    choices[observed] / choices.iter().sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_near(value: f64, expected: f64) {
        assert!((value - expected).abs() < 1e-12, "{value} for {expected}");
    }

    #[test]
    fn rank_test_counts_the_choices_that_rank_as_high() {
        assert_near(p_higher(&[4.0, 5.0], &[1.0, 2.0, 3.0]), 0.1);
        assert_near(p_higher(&[3.0, 5.0], &[1.0, 2.0, 4.0]), 0.2);
        assert_near(p_higher(&[1.0, 2.0], &[3.0, 4.0, 5.0]), 1.0);
        assert_near(p_higher(&[7.0; 8], &[7.0; 40]), 1.0);
    }

    #[test]
    fn rank_test_of_two_values_is_fishers_test() {
        let three_of_four = p_higher(&[1.0, 1.0, 1.0, 0.0], &[1.0, 0.0, 0.0, 0.0]);
        assert_near(three_of_four, 17.0 / 70.0);
    }

    #[test]
    fn lower_values_are_worse_for_a_minimum() {
        let aim = Bound::at_least("in_time_min", "in_time", 0.9);
        let summary = SampleSummary::new(&aim, &[0.5, 0.9, 0.7], Some(&[1.0, 0.95])).unwrap();

        assert_eq!((summary.runs, summary.at_aim), (3, 1));
        assert_near(summary.median, 0.7);
        assert_near(summary.worst, 0.5);
        assert_near(summary.p_worse.unwrap(), 0.1);
    }
}
