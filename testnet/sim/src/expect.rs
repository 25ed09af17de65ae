//! Expectations of an overlay scenario and their evaluation.

use serde::{Deserialize, Serialize};

use crate::outcome::{Outcome, OverlayFigures};

/// Bounds on the results. Absent bounds are not checked. Every scenario also expects that no
/// invariant is violated.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Expect {
    /// Maximum number of members over the delay bound at the end.
    pub violators_end: Option<usize>,
    /// Maximum number of members without a path to the root at the end.
    pub unattached_end: Option<usize>,
    /// Maximum final cost relative to the centralised LAST over the same members.
    pub cost_over_last_max: Option<f64>,
    /// Maximum cost relative to the centralised LAST just before a price change.
    pub price_before_over_last_max: Option<f64>,
    /// Maximum cost relative to the centralised LAST 25 ticks after a price change.
    pub price_after_over_last_max: Option<f64>,
    /// Maximum final cost relative to the centralised greedy spanner over the same members.
    pub cost_over_greedy_max: Option<f64>,
    /// Minimum fraction of pairs whose spanner path is within k times their delay plus 5 ms.
    pub pairs_within: Option<f64>,
    /// Maximum true relative delay penalty (RDP) of any member at the end.
    pub rdp_max: Option<f64>,
    /// Maximum mean RDP at the end.
    pub rdp_mean_max: Option<f64>,
    /// Latest time by which all members are first attached to the tree.
    pub attached_s_max: Option<f64>,
    /// Minimum fraction of due frames delivered, over all surviving sinks.
    pub delivered: Option<f64>,
    /// Minimum fraction of due frames delivered to each sink.
    pub delivered_each: Option<f64>,
    /// Maximum number of frames delivered twice.
    pub duplicates: Option<u64>,
    /// Maximum number of gaps reported to sinks in the complete class.
    pub gaps_told: Option<u64>,
    /// Maximum seconds from a fault until all live members are attached again.
    pub repair_s_max: Option<f64>,
    /// Maximum seconds in which a live sink received nothing while the source was sending.
    pub stall_s_max: Option<f64>,
    /// Maximum mean number of delay measurements per node.
    pub probes_mean_max: Option<f64>,
    /// Maximum mean number of measurements that repeat one made within ten minutes.
    pub probes_again_max: Option<f64>,
    /// Maximum mean bytes per node sent for delay measurements.
    pub probe_bytes_mean_max: Option<f64>,
    /// Maximum mean overlay messages per node and second.
    pub overlay_messages_per_s_max: Option<f64>,
    /// Maximum ratio of frame bytes sent to frame bytes delivered.
    pub frame_overhead_max: Option<f64>,
    /// Maximum seconds from a knob change until all members are within the new bound.
    pub turn_s_max: Option<f64>,
    /// Maximum mean parent switches per node and knob change.
    pub turn_moves_max: Option<f64>,
    /// Maximum mean delay measurements per node and knob change.
    pub turn_probes_max: Option<f64>,
    /// Maximum ratio of cost to optimum, as reported by the root.
    pub times_told_max: Option<f64>,
    /// Maximum mean control bytes per node and second.
    pub control_bytes_per_s_max: Option<f64>,
}

/// Name, optional upper bound and optional measured value.
type Bound = (&'static str, Option<f64>, Option<f64>);

/// A failed expectation.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Failed {
    /// Its key.
    pub name: &'static str,
    /// The bound.
    pub expected: String,
    /// The measured value.
    pub got: String,
}

impl Expect {
    /// Returns the failed expectations in file order, with `invariants` first. If several
    /// applications miss a bound, only the first is reported.
    pub fn failed(&self, outcome: &Outcome) -> Vec<Failed> {
        let mut failed = Vec::new();
        if outcome.broken_total > 0 {
            let got = format!("{} broken", outcome.broken_total);
            failed.push(Failed {
                name: "invariants",
                expected: "0 broken".to_owned(),
                got,
            });
        }
        for figures in std::iter::once(&outcome.figures).chain(&outcome.others) {
            for of_one in self.failed_of(figures) {
                if failed.iter().all(|known| known.name != of_one.name) {
                    failed.push(of_one);
                }
            }
        }
        failed
    }

    /// Returns the failed expectations of one application.
    fn failed_of(&self, figures: &OverlayFigures) -> Vec<Failed> {
        let mut failed = Vec::new();
        for (name, bound, value) in self.bounds(figures) {
            let Some(bound) = bound else { continue };
            if value.is_none_or(|value| value.is_nan() || value > bound) {
                failed.push(Failed::new(name, "at most", bound, value));
            }
        }
        let lower = [
            ("delivered", self.delivered, figures.delivered),
            (
                "delivered_each",
                self.delivered_each,
                figures.delivered_least,
            ),
            ("pairs_within", self.pairs_within, figures.pairs_within),
        ];
        for (name, bound, value) in lower {
            let Some(min) = bound else { continue };
            if value.is_none_or(|share| share.is_nan() || share < min) {
                failed.push(Failed::new(name, "at least", min, value));
            }
        }
        failed
    }

    /// Returns all upper bounds with their measured values.
    fn bounds(&self, figures: &OverlayFigures) -> impl Iterator<Item = Bound> {
        let turns = [
            ("turn_s_max", self.turn_s_max, figures.turn_s),
            ("turn_moves_max", self.turn_moves_max, figures.turn_moves),
            ("turn_probes_max", self.turn_probes_max, figures.turn_probes),
            ("times_told_max", self.times_told_max, figures.times_told),
            (
                "price_before_over_last_max",
                self.price_before_over_last_max,
                figures.price_before_over_last,
            ),
            (
                "price_after_over_last_max",
                self.price_after_over_last_max,
                figures.price_after_over_last,
            ),
        ];
        self.upper_bounds(figures).into_iter().chain(turns)
    }

    fn upper_bounds(&self, figures: &OverlayFigures) -> [Bound; 17] {
        let count = |value: usize| value as f64;
        [
            (
                "violators_end",
                self.violators_end.map(count),
                Some(count(figures.violators_end)),
            ),
            (
                "unattached_end",
                self.unattached_end.map(count),
                Some(count(figures.unattached_end)),
            ),
            (
                "cost_over_last_max",
                self.cost_over_last_max,
                figures.cost_over_last,
            ),
            (
                "cost_over_greedy_max",
                self.cost_over_greedy_max,
                figures.cost_over_greedy,
            ),
            ("rdp_max", self.rdp_max, Some(figures.rdp_max)),
            ("rdp_mean_max", self.rdp_mean_max, Some(figures.rdp_mean)),
            ("attached_s_max", self.attached_s_max, figures.attached_s),
            (
                "duplicates",
                self.duplicates.map(|n| n as f64),
                Some(figures.duplicates as f64),
            ),
            (
                "gaps_told",
                self.gaps_told.map(|n| n as f64),
                Some(figures.gaps_told as f64),
            ),
            ("repair_s_max", self.repair_s_max, figures.repair_s),
            ("stall_s_max", self.stall_s_max, figures.stall_s),
            (
                "probes_mean_max",
                self.probes_mean_max,
                Some(figures.probes_mean),
            ),
            (
                "probes_again_max",
                self.probes_again_max,
                Some(figures.probes_again),
            ),
            (
                "probe_bytes_mean_max",
                self.probe_bytes_mean_max,
                Some(figures.probe_bytes_mean),
            ),
            (
                "overlay_messages_per_s_max",
                self.overlay_messages_per_s_max,
                Some(figures.overlay_messages_per_s),
            ),
            (
                "frame_overhead_max",
                self.frame_overhead_max,
                figures.frame_overhead,
            ),
            (
                "control_bytes_per_s_max",
                self.control_bytes_per_s_max,
                Some(figures.control_bytes_per_s),
            ),
        ]
    }
}

impl Failed {
    fn new(name: &'static str, which: &str, bound: f64, got: Option<f64>) -> Self {
        let got = got.map_or_else(|| "none".to_owned(), |value| format!("{value:.6}"));
        Self {
            name,
            expected: format!("{which} {bound}"),
            got,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(expect: &Expect, outcome: &Outcome) -> Vec<&'static str> {
        expect
            .failed(outcome)
            .into_iter()
            .map(|failed| failed.name)
            .collect()
    }

    #[test]
    fn bound_is_inclusive_and_failure_is_named() {
        let mut outcome = Outcome::default();
        outcome.figures.violators_end = 2;
        outcome.figures.delivered = Some(0.999);
        let expect = Expect {
            violators_end: Some(1),
            unattached_end: Some(0),
            delivered: Some(1.0),
            ..Expect::default()
        };
        assert_eq!(names(&expect, &outcome), ["violators_end", "delivered"]);
        outcome.figures.violators_end = 1;
        outcome.figures.delivered = Some(1.0);
        assert!(names(&expect, &outcome).is_empty());
    }

    #[test]
    fn unmeasured_value_fails_its_bound() {
        let expect = Expect {
            repair_s_max: Some(9.0),
            ..Expect::default()
        };
        assert_eq!(names(&expect, &Outcome::default()), ["repair_s_max"]);
    }

    #[test]
    fn every_application_has_to_keep_the_bounds() {
        let late = OverlayFigures {
            violators_end: 1,
            ..OverlayFigures::default()
        };
        let outcome = Outcome {
            others: vec![OverlayFigures::default(), late, late],
            ..Outcome::default()
        };
        let expect = Expect {
            violators_end: Some(0),
            ..Expect::default()
        };
        assert_eq!(names(&expect, &outcome), ["violators_end"]);
    }

    #[test]
    fn a_broken_invariant_fails_every_scenario() {
        let outcome = Outcome {
            broken_total: 1,
            ..Outcome::default()
        };
        assert_eq!(names(&Expect::default(), &outcome), ["invariants"]);
    }
}
