//! The figures of a relay scenario, which are computed from the tables of its outcome.
//!
//! | Key in `[expect]` | Figure |
//! |---|---|
//! | `each_min` | on-time fraction at each sink, over all senders |
//! | `replanned_s_max` | seconds until the plan avoids a degraded link |
//! | `found_after_slots_max` | probe slots until the shared risk of each flow is detected |
//! | `wrong_max` | false shared-risk groups over all flows |
//! | `copies_wrong_max` | accepted duplicates plus dropped first copies |
//! | `duplicates_max` | duplicates delivered in each row and flow |
//! | `cuts.ROW` | round trips during which frames are missed; 0 forbids any miss |
//! | `rows.ROW.on_time`, `tx`, `join_tx` | figure 5; without `_min` or `_max`, an expected value |
//! | `targets.T.feasible_min` | flows for which flooding would meet the target `T` |
//! | `targets.T.met_min` | fraction of the feasible flows that meet the target `T` |
//! | `targets.T.tx_over_two_paths_max` | relative to two disjoint paths: `[tight, slack]` |
//! | `targets.T.tx_over_four_graphs_max` | relative to the cheapest Spines graph, over all flows |
//! | `targets.T.gap_min` | fraction closed of the gap between the best path and flooding |
//! | `measured.T...` | the same for plans based on measurements |

use super::outcome::{CutRow, Figure5Row, RelayOutcome, TargetRow};
use crate::expect::Bound;

/// Absolute tolerance of an expected on-time fraction.
const ON_TIME_TOLERANCE: f64 = 0.001;
/// Relative tolerance of an expected transmission count.
const TX_TOLERANCE: f64 = 0.005;
/// A deadline is tight if it is below this multiple of the minimum delay.
const TIGHT: f64 = 2.0;

/// Reads an entry of `[expect]`.
pub(super) fn bound(key: &str, limit: f64) -> Option<Bound> {
    match key.split_once('.') {
        Some(("cuts", row)) => {
            let figure = if limit > 0.0 { "round_trips" } else { "missed" };
            Some(Bound::at_most(row, &format!("{key}.{figure}"), limit))
        }
        Some(("rows", name)) => Some(if let Some(bound) = Bound::parse(key, limit) {
            bound.renamed(name, &bound.figure)
        } else {
            let tolerance = if name.ends_with(".on_time") {
                ON_TIME_TOLERANCE
            } else {
                TX_TOLERANCE * limit
            };
            Bound::between(name, key, limit - tolerance, limit + tolerance)
        }),
        _ => {
            let (key, index) = key.split_at(key.find('[').unwrap_or(key.len()));
            let bound = Bound::parse(key, limit)?;
            let name = bound.figure.trim_start_matches("targets.");
            Some(bound.renamed(name, &format!("{}{index}", bound.figure)))
        }
    }
}

pub(super) fn figure(out: &RelayOutcome, name: &str) -> Option<Vec<f64>> {
    let Some((table, rest)) = name.split_once('.') else {
        return of_run(out, name);
    };
    let (row, name) = rest.rsplit_once('.')?;
    match table {
        "rows" => of_row(out.rows.iter().flatten().find(|it| it.name == row), name),
        "cuts" => of_cut(out.cuts.iter().flatten().find(|it| it.name == row), name),
        "targets" => of_target(out.targets.as_deref(), row, name),
        "measured" => of_target(out.targets_measured.as_deref(), row, name),
        _ => None,
    }
}

fn of_run(out: &RelayOutcome, name: &str) -> Option<Vec<f64>> {
    let rows = out.rows.iter().flatten();
    let sinks = out.sinks.iter().flatten();
    let shared = out.shared.iter().flatten();
    Some(match name {
        "each" => sinks.map(|sink| sink.on_time_fraction).collect(),
        "replanned_s" => Vec::from_iter(out.drift.and_then(|drift| drift.replanned_s)),
        "found_after_slots" => shared
            .map(|row| row.found_after_slots.map_or(f64::NAN, |slots| slots as f64))
            .collect(),
        "wrong" => Vec::from_iter(shared.map(|row| row.wrong as f64).reduce(|a, b| a + b)),
        "copies_wrong" => {
            let wrong = out.copies.map(|it| it.taken_twice + it.dropped_in_time);
            Vec::from_iter(wrong.map(|wrong| wrong as f64))
        }
        "duplicates" => {
            let counts = rows
                .map(|row| row.duplicates_delivered)
                .chain(sinks.map(|sink| sink.duplicates_delivered))
                .chain(out.flows.iter().flatten().map(|it| it.duplicates_delivered))
                .chain(out.cuts.iter().flatten().map(|it| it.duplicates_delivered));
            vec![counts.max().unwrap_or(0) as f64]
        }
        "unaccounted" => {
            let errors = rows.map(|row| row.offered.abs_diff(row.on_time + row.late + row.lost));
            vec![errors.sum::<u64>() as f64]
        }
        _ => return None,
    })
}

fn of_row(row: Option<&Figure5Row>, name: &str) -> Option<Vec<f64>> {
    Some(Vec::from_iter(match name {
        "on_time" => row.map(|row| row.on_time as f64 / row.offered as f64),
        "tx" => row.map(|row| row.tx_per_frame),
        "join_tx" => row.map(|row| row.join_tx_per_frame),
        _ => return None,
    }))
}

fn of_cut(cut: Option<&CutRow>, name: &str) -> Option<Vec<f64>> {
    Some(Vec::from_iter(match name {
        "round_trips" => cut.map(|cut| cut.missed_for_round_trips),
        "missed" => cut.map(|cut| cut.offered.abs_diff(cut.on_time) as f64),
        _ => return None,
    }))
}

fn of_target(all: Option<&[TargetRow]>, target: &str, name: &str) -> Option<Vec<f64>> {
    let rows = all.unwrap_or_default().iter();
    let rows = rows.filter(|row| row.target.to_string() == target);
    let sum = |of: &dyn Fn(&TargetRow) -> f64| rows.clone().map(of).sum::<f64>();
    let sends = |row: &TargetRow| row.tx_per_frame * row.feasible as f64;
    let over_two_paths = |tight: bool| {
        let class = rows.clone().filter(|row| (row.factor < TIGHT) == tight);
        class.map(|row| row.tx_over_two_paths).collect()
    };
    let feasible = sum(&|row| row.feasible as f64);
    Some(match name {
        "feasible" => vec![feasible],
        "met" => vec![sum(&|row| row.met as f64) / feasible],
        "tx_over_two_paths[0]" => over_two_paths(true),
        "tx_over_two_paths[1]" => over_two_paths(false),
        "tx_over_four_graphs" => {
            vec![sum(&sends) / sum(&|row| sends(row) / row.tx_over_four_graphs)]
        }
        "gap" => rows.clone().map(|row| row.gap).collect(),
        _ => return None,
    })
}
