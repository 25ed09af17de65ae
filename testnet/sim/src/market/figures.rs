//! The figures of a market scenario that are not fields of its outcome.

use super::Outcome;
use crate::expect::Bound;

/// Reads an entry of `[expect]`. A failure has the name of the outcome's field.
pub(super) fn bound(key: &str, limit: f64) -> Option<Bound> {
    let bound = Bound::parse(key, limit)?;
    let name = bound.figure.trim_end_matches("_per_crash");
    Some(bound.renamed(name, &bound.figure))
}

pub(super) fn figure(outcome: &Outcome, name: &str) -> Option<Vec<f64>> {
    let sides = outcome.sides.iter().flatten();
    Some(match name {
        "side_end" => sides.map(|side| side.end).collect(),
        "side_rounds_to_99" => sides
            .map(|side| side.rounds_to_99.map_or(f64::NAN, f64::from))
            .collect(),
        "torn_per_crash" => {
            let counts = outcome.torn.zip(outcome.crashes);
            // Without a crash there is no torn trade.
            Vec::from_iter(counts.map(|(torn, crashes)| torn as f64 / crashes.max(1) as f64))
        }
        _ => return None,
    })
}
