//! Expectations of a relay scenario and their evaluation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::outcome::{CopyCounts, Figure5Row, RelayOutcome, SharedRow, TargetRow};

/// Bounds on the results. Absent bounds are not checked. A bound on an unmeasured value fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RelayExpect {
    /// By row of figure 5.
    pub rows: BTreeMap<String, RowExpect>,
    /// By target.
    pub targets: Vec<TargetExpect>,
    /// By target, for plans based on measurements.
    pub measured: Vec<TargetExpect>,
    /// Maximum probe slots until the shared-risk pair of each flow is detected.
    pub found_after_slots_max: Option<u64>,
    /// Maximum number of false shared-risk groups over all flows.
    pub wrong_max: Option<usize>,
    /// Minimum on-time fraction at each sink, over all senders.
    pub each_min: Option<f64>,
    /// Maximum seconds until the plan no longer depends on a degraded link.
    pub replanned_s_max: Option<f64>,
    /// Per failover row, the maximum round trips during which frames are missed. Zero forbids any
    /// miss.
    pub cuts: BTreeMap<String, f64>,
    /// Maximum number of accepted duplicates plus dropped first copies.
    pub copies_wrong_max: Option<u64>,
    /// Maximum number of duplicates delivered in each row and flow.
    pub duplicates_max: Option<u64>,
}

/// Bounds for the feasible flows of one target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TargetExpect {
    /// The target to which the bounds apply.
    pub target: f64,
    /// Minimum fraction of flows that meet the target.
    pub met_min: Option<f64>,
    /// Maximum transmissions relative to two disjoint paths, for tight and for slack deadlines.
    pub tx_over_two_paths_max: Option<[f64; 2]>,
    /// Maximum transmissions relative to the cheapest Spines graph, over all flows.
    pub tx_over_four_graphs_max: Option<f64>,
    /// Minimum fraction closed of the reliability gap between the best path and flooding.
    pub gap_min: Option<f64>,
}

/// Bounds for one row of figure 5.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RowExpect {
    /// Expected on-time fraction, to within 0.1 percentage points.
    pub on_time: Option<f64>,
    /// Minimum on-time fraction.
    pub on_time_min: Option<f64>,
    /// Expected transmissions per frame, to within 0.5 %.
    pub tx: Option<f64>,
    /// Maximum transmissions per frame.
    pub tx_max: Option<f64>,
    /// Expected transmissions per frame on the last link, to within 0.5 %.
    pub join_tx: Option<f64>,
}

/// Absolute tolerance of the on-time fraction.
const ON_TIME_TOLERANCE: f64 = 0.001;
/// Relative tolerance of transmission counts.
const TX_TOLERANCE: f64 = 0.005;

impl RelayExpect {
    /// Returns the names of the failed expectations.
    pub fn failed(&self, out: &RelayOutcome) -> Vec<String> {
        let mut failed = Vec::new();
        let rows = out.rows.as_deref().unwrap_or_default();
        for (name, expect) in &self.rows {
            let row = rows.iter().find(|row| row.name == *name);
            let of_row = row.map_or(vec!["missing"], |row| expect.failed(row));
            failed.extend(of_row.into_iter().map(|what| format!("{name}.{what}")));
        }
        let known = (&self.targets, &out.targets, "");
        let measured = (&self.measured, &out.targets_measured, "measured.");
        for (expects, rows, prefix) in [known, measured] {
            for expect in expects {
                let rows = rows.as_deref().unwrap_or_default();
                let name = |what: &str| format!("{prefix}{}.{what}", expect.target);
                failed.extend(expect.failed(rows).into_iter().map(name));
            }
        }
        failed.extend(self.failed_of_shared(out.shared.as_deref().unwrap_or_default()));
        let sinks = out.sinks.as_deref().unwrap_or_default();
        let has_less = |min| sinks.iter().any(|sink| sink.on_time_fraction < min);
        if let Some(min) = self.each_min
            && (sinks.is_empty() || has_less(min))
        {
            failed.push("each".to_owned());
        }
        let replanned_s = out.drift.and_then(|drift| drift.replanned_s);
        if let Some(max) = self.replanned_s_max
            && replanned_s.is_none_or(|replanned_s| replanned_s > max)
        {
            failed.push("replanned_s".to_owned());
        }
        let cuts = out.cuts.as_deref().unwrap_or_default();
        for (name, &max) in &self.cuts {
            let cut = cuts.iter().find(|cut| cut.name == *name);
            let holds = cut.is_some_and(|cut| {
                let all = cut.on_time == cut.offered;
                cut.missed_for_round_trips <= max && (max > 0.0 || all)
            });
            if !holds {
                failed.push(name.clone());
            }
        }
        if let Some(max) = self.copies_wrong_max {
            let wrong = |copies: CopyCounts| copies.taken_twice + copies.dropped_in_time;
            if out.copies.is_none_or(|copies| wrong(copies) > max) {
                failed.push("copies_wrong".to_owned());
            }
        }
        let flows = out.flows.as_deref().unwrap_or_default();
        let of_flows = flows.iter().map(|flow| flow.duplicates_delivered);
        let of_cuts = cuts.iter().map(|cut| cut.duplicates_delivered);
        let of_rows = rows.iter().map(|row| row.duplicates_delivered);
        let of_sinks = sinks.iter().map(|sink| sink.duplicates_delivered);
        let mut all = of_rows.chain(of_flows).chain(of_cuts).chain(of_sinks);
        if let Some(max) = self.duplicates_max
            && all.any(|duplicates| duplicates > max)
        {
            failed.push("duplicates".to_owned());
        }
        failed
    }

    fn failed_of_shared(&self, rows: &[SharedRow]) -> Vec<String> {
        let is_late = |row: &SharedRow, max| row.found_after_slots.is_none_or(|slots| slots > max);
        let late = self
            .found_after_slots_max
            .is_some_and(|max| rows.is_empty() || rows.iter().any(|row| is_late(row, max)));
        let wrong: usize = rows.iter().map(|row| row.wrong).sum();
        let many = self
            .wrong_max
            .is_some_and(|max| rows.is_empty() || wrong > max);
        let checks = [("found_after_slots", late), ("wrong", many)];
        let failed = checks.into_iter().filter(|(_, fails)| *fails);
        failed.map(|(name, _)| name.to_owned()).collect()
    }
}

impl RowExpect {
    fn failed(&self, row: &Figure5Row) -> Vec<&'static str> {
        let on_time = row.on_time as f64 / row.offered as f64;
        let near = |expected: Option<f64>, value: f64, by: f64| {
            expected.is_none_or(|expected| (value - expected).abs() <= by)
        };
        let share = |expected: Option<f64>| TX_TOLERANCE * expected.unwrap_or_default();
        let checks = [
            ("sum", row.offered == row.on_time + row.late + row.lost),
            ("on_time", near(self.on_time, on_time, ON_TIME_TOLERANCE)),
            (
                "on_time_min",
                self.on_time_min.is_none_or(|min| on_time >= min),
            ),
            ("tx", near(self.tx, row.tx_per_frame, share(self.tx))),
            (
                "tx_max",
                self.tx_max.is_none_or(|max| row.tx_per_frame <= max),
            ),
            (
                "join_tx",
                near(self.join_tx, row.join_tx_per_frame, share(self.join_tx)),
            ),
        ];
        let failed = checks.into_iter().filter(|(_, holds)| !holds);
        failed.map(|(name, _)| name).collect()
    }
}

impl TargetExpect {
    fn failed(&self, all: &[TargetRow]) -> Vec<&'static str> {
        let is_of = |row: &&TargetRow| (row.target - self.target).abs() < 1e-9;
        let rows: Vec<&TargetRow> = all.iter().filter(is_of).collect();
        if rows.is_empty() {
            return vec!["missing"];
        }
        let feasible: usize = rows.iter().map(|row| row.feasible).sum();
        let met: usize = rows.iter().map(|row| row.met).sum();
        let met = met as f64 / feasible as f64;
        let within = |row: &&TargetRow| {
            self.tx_over_two_paths_max.is_none_or(|[tight, slack]| {
                let max = if row.factor < 2.0 { tight } else { slack };
                row.tx_over_two_paths <= max
            })
        };
        let sends = |row: &&TargetRow| row.tx_per_frame * row.feasible as f64;
        let graphs = rows.iter().map(|row| sends(row) / row.tx_over_four_graphs);
        let over_graphs = rows.iter().map(sends).sum::<f64>() / graphs.sum::<f64>();
        let near_flood = |row: &&TargetRow| self.gap_min.is_none_or(|min| row.gap >= min);
        let checks = [
            ("met", self.met_min.is_none_or(|min| met >= min)),
            ("tx_over_two_paths", rows.iter().all(within)),
            (
                "tx_over_four_graphs",
                self.tx_over_four_graphs_max
                    .is_none_or(|max| over_graphs <= max),
            ),
            ("gap", rows.iter().all(near_flood)),
        ];
        let failed = checks.into_iter().filter(|(_, holds)| !holds);
        failed.map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::outcome::{DriftRow, SinkRow},
        *,
    };

    #[test]
    fn names_failed_and_missing_rows() {
        let row = Figure5Row {
            name: "one".to_owned(),
            offered: 1_000,
            on_time: 980,
            lost: 20,
            tx_per_frame: 3.0,
            ..Figure5Row::default()
        };
        let out = RelayOutcome {
            rows: Some(vec![row]),
            ..RelayOutcome::default()
        };
        let of = |text: &str| {
            let expect: RelayExpect = toml::from_str(text).unwrap();
            expect.failed(&out)
        };
        assert_eq!(of("duplicates_max = 0"), [""; 0]);
        assert_eq!(of("[rows.one]\non_time = 0.9805\ntx = 3.01"), [""; 0]);
        assert_eq!(of("[rows.one]\non_time = 0.9825"), ["one.on_time"]);
        assert_eq!(of("[rows.one]\ntx = 2.98"), ["one.tx"]);
        assert_eq!(of("[rows.one]\ntx_max = 2.9"), ["one.tx_max"]);
        assert_eq!(of("[rows.two]"), ["two.missing"]);
        assert!(toml::from_str::<RelayExpect>("[rows.one]\ntxmax = 1").is_err());
    }

    #[test]
    fn fails_on_one_bad_sink_or_late_replanning() {
        let text = "each_min = 0.99\nreplanned_s_max = 3.0";
        let expect: RelayExpect = toml::from_str(text).unwrap();
        let all = ["each", "replanned_s"];
        assert_eq!(expect.failed(&RelayOutcome::default()), all);
        let sink = |on_time_fraction| SinkRow {
            on_time_fraction,
            ..SinkRow::default()
        };
        let drift = |replanned_s| DriftRow {
            replanned_s: Some(replanned_s),
            ..DriftRow::default()
        };
        let mut out = RelayOutcome {
            sinks: Some(vec![sink(1.0), sink(0.98)]),
            drift: Some(drift(3.1)),
            ..RelayOutcome::default()
        };
        assert_eq!(expect.failed(&out), all);
        out.sinks = Some(vec![sink(1.0), sink(0.99)]);
        out.drift = Some(drift(3.0));
        assert_eq!(expect.failed(&out), [""; 0]);
    }

    #[test]
    fn fails_on_late_missing_or_false_risk_groups() {
        let text = "found_after_slots_max = 2_000\nwrong_max = 1";
        let expect: RelayExpect = toml::from_str(text).unwrap();
        let of = |rows: &[(Option<u64>, usize)]| {
            let row = |&(found_after_slots, wrong)| SharedRow {
                found_after_slots,
                wrong,
                ..SharedRow::default()
            };
            let shared = Some(rows.iter().map(row).collect());
            expect.failed(&RelayOutcome {
                shared,
                ..RelayOutcome::default()
            })
        };
        assert_eq!(of(&[]), ["found_after_slots", "wrong"]);
        assert_eq!(of(&[(Some(2_000), 1), (Some(120), 0)]), [""; 0]);
        assert_eq!(of(&[(Some(2_001), 0)]), ["found_after_slots"]);
        assert_eq!(of(&[(Some(120), 0), (None, 0)]), ["found_after_slots"]);
        assert_eq!(of(&[(Some(120), 1), (Some(120), 1)]), ["wrong"]);
    }
}
