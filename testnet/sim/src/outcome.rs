//! The result of an overlay scenario, as written by `opus-testnet run --json`.

use serde::Serialize;

use crate::{expect::field, failure::Failure};

/// The measurements of one run. The JSON keys are stable.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Nodes.
    pub nodes: usize,
    /// Virtual seconds.
    pub virtual_s: u32,
    /// Fraction of frames that links lose.
    pub loss: f64,
    /// Inputs and timeouts handled.
    pub events: u64,
    /// Hash of all events, as 64 hexadecimal digits.
    pub trace_hash: String,
    /// Kind of overlay.
    pub kind: &'static str,
    /// The node at the root.
    pub root: usize,
    /// The knob of a tree. Null means infinity.
    pub alpha: Option<f64>,
    /// The knob of a spanner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k: Option<f64>,
    /// Spanner edges that both ends report, sorted and without duplicates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edges: Option<Vec<(usize, usize)>>,
    /// The parent that each node reports at the end.
    pub parent: Vec<Option<usize>>,
    /// The relative delay penalty that each node reports at the end.
    pub rdp: Vec<Option<f64>>,
    /// True cost of all edges at the end, milliseconds of round trip.
    pub cost: f64,
    /// Whether each node runs at the end.
    pub alive: Vec<bool>,
    /// Delay measurements that each node started.
    pub probes: Vec<u64>,
    /// Messages of the overlay that each node sent.
    pub messages: Vec<u64>,
    /// The true state of the overlay, sampled every five seconds.
    pub history: Vec<HistoryRow>,
    /// Knob changes in time order.
    pub turns: Vec<KnobChange>,
    /// Summary.
    pub figures: OverlayFigures,
    /// Figures of the remaining applications. All other fields describe the first application.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<OverlayFigures>,
    /// The first invariant violations, each with the node's recent events.
    pub broken: Vec<Failure>,
    /// Total number of invariant violations.
    pub broken_total: u64,
    /// The whole trace, if it was recorded.
    #[serde(skip)]
    pub trace: Option<Vec<u8>>,
}

/// The true state of the overlay at one time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct HistoryRow {
    /// Number of the tick.
    pub tick: u32,
    /// Time in virtual seconds.
    pub at_s: u32,
    /// Members over the delay bound. For a spanner, sampled pairs over the bound.
    pub violators: usize,
    /// Members without a path to the root.
    pub unattached: usize,
    /// Cost of the edges of the attached members, in milliseconds.
    pub cost: f64,
    /// Edges of a spanner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edges: Option<usize>,
    /// Maximum relative delay penalty. For a spanner, over the sampled pairs.
    pub max_rdp: f64,
    /// Mean relative delay penalty.
    pub mean_rdp: f64,
    /// Frames sent so far.
    pub sent: u64,
    /// Frames delivered so far.
    pub delivered: u64,
}

/// A knob change and the work that followed, for 30 seconds or until the next change.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct KnobChange {
    /// Time in virtual seconds.
    pub at_s: f64,
    /// The new knob value.
    pub alpha: f64,
    /// Seconds until all members knew the new bound and satisfied it. Null if they never did.
    pub settled_s: Option<f64>,
    /// Mean parent switches per node.
    pub moves: f64,
    /// Mean delay measurements per node.
    pub probes: f64,
}

/// The summary figures of a run. Figures that do not apply are null.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct OverlayFigures {
    /// Members over the bound at the end.
    pub violators_end: usize,
    /// Members without a path to the root at the end.
    pub unattached_end: usize,
    /// Cost of the centralised LAST over the final members, in milliseconds.
    pub last_cost: Option<f64>,
    /// Final cost relative to the centralised LAST.
    pub cost_over_last: Option<f64>,
    /// Maximum cost relative to the centralised LAST just before a price change.
    pub price_before_over_last: Option<f64>,
    /// Maximum cost relative to the centralised LAST 25 ticks after a price change.
    pub price_after_over_last: Option<f64>,
    /// Cost of the minimum spanning tree over the same members, milliseconds.
    pub mst_cost: Option<f64>,
    /// Cost of the centralised greedy spanner over the final members, in milliseconds.
    pub greedy_cost: Option<f64>,
    /// Final cost relative to the greedy spanner.
    pub cost_over_greedy: Option<f64>,
    /// Fraction of member pairs whose spanner path is within k times their delay plus 5 ms.
    pub pairs_within: Option<f64>,
    /// Maximum stretch over all pairs.
    pub max_stretch: Option<f64>,
    /// Mean stretch over all pairs.
    pub mean_stretch: Option<f64>,
    /// Maximum degree in the spanner.
    pub max_degree: Option<usize>,
    /// Maximum true relative delay penalty at the end.
    pub rdp_max: f64,
    /// Mean true relative delay penalty at the end.
    pub rdp_mean: f64,
    /// Time at which all members were first attached to the tree.
    pub attached_s: Option<f64>,
    /// Longest time from a knob change until all members satisfied the new bound. Null if there was
    /// no change or any change did not converge.
    pub turn_s: Option<f64>,
    /// Mean parent switches per node after the most expensive knob change.
    pub turn_moves: Option<f64>,
    /// Mean delay measurements per node after the most expensive knob change.
    pub turn_probes: Option<f64>,
    /// Cost relative to the exact lower bound for trees within alpha.
    pub times: Option<f64>,
    /// The same ratio as the root reports it from the members' measurements.
    pub times_told: Option<f64>,
    /// Frames that the source sent.
    pub frames_sent: u64,
    /// Times that the window was full and a frame had to wait.
    pub frames_blocked: u64,
    /// Frames due to surviving sinks.
    pub frames_due: u64,
    /// Frames delivered to sinks.
    pub frames_delivered: u64,
    /// Fraction of due frames that were delivered.
    pub delivered: Option<f64>,
    /// Delivered fraction of the worst sink.
    pub delivered_least: Option<f64>,
    /// Frames delivered twice.
    pub duplicates: u64,
    /// Gaps reported to sinks in the complete class.
    pub gaps_told: u64,
    /// Longest time from a fault until all live members were attached again.
    pub repair_s: Option<f64>,
    /// Longest time in which a live sink received nothing while the source was sending.
    pub stall_s: Option<f64>,
    /// Mean delay measurements per node.
    pub probes_mean: f64,
    /// Mean measurements per node that repeated one made by either end within ten minutes.
    pub probes_again: f64,
    /// Mean bytes per node sent for delay measurements: pings, pongs and dials made only to
    /// measure.
    pub probe_bytes_mean: f64,
    /// Mean dials per node, counted at both ends.
    pub dials_mean: f64,
    /// Mean overlay messages per node and second.
    pub overlay_messages_per_s: f64,
    /// Mean control bytes per node and second.
    pub control_bytes_per_s: f64,
    /// Mean connections per node at the end.
    pub connections_mean: f64,
    /// Maximum connections of any node at the end.
    pub connections_max: usize,
    /// Control messages sent, of all protocols.
    pub control_messages: u64,
    /// Bytes of frames sent, headers and copies included.
    pub frame_bytes: u64,
    /// Frame bytes sent per byte delivered, headers included. The excess comes from copies to
    /// crashed nodes, retransmissions and acknowledgements.
    pub frame_overhead: Option<f64>,
}

/// The figures for which a lower value is worse.
const HIGHER_IS_BETTER: [&str; 6] = [
    "delivered",
    "delivered_least",
    "frames_delivered",
    "frames_due",
    "frames_sent",
    "pairs_within",
];

/// The median and worst value of a figure over several seeds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Spread {
    /// Name of the figure.
    pub name: String,
    /// The median. For an even count, the lower of the two middle values.
    pub median: f64,
    /// The minimum for delivery, counts of frames and `pairs_within`, and otherwise the maximum.
    pub worst: f64,
}

/// Median and worst of each figure that every outcome has.
pub fn spreads(outcomes: &[&Outcome]) -> Vec<Spread> {
    let spread = |name: &String| {
        let values = outcomes.iter().filter_map(|it| field(&it.figures, name));
        let mut values: Vec<f64> = values.flatten().collect();
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        let higher_is_better = HIGHER_IS_BETTER.contains(&name.as_str());
        (!max.is_nan()).then(|| Spread {
            name: name.clone(),
            median: values[(values.len() - 1) / 2],
            worst: if higher_is_better { min } else { max },
        })
    };
    let fields = serde_json::to_value(OverlayFigures::default()).unwrap_or_default();
    let fields = fields.as_object().into_iter().flatten();
    fields.filter_map(|(name, _)| spread(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_is_lowest_delivery_and_highest_cost() {
        let outcome = |delivered, cost| Outcome {
            figures: OverlayFigures {
                delivered: Some(delivered),
                cost_over_last: Some(cost),
                ..OverlayFigures::default()
            },
            ..Outcome::default()
        };
        let spreads = spreads(&[&outcome(1.0, 1.2), &outcome(0.5, 1.0), &outcome(0.9, 1.1)]);
        let of = |name| spreads.iter().find(|spread| spread.name == name).unwrap();
        let delivered = of("delivered");
        assert!((delivered.median - 0.9).abs() < 1e-9 && (delivered.worst - 0.5).abs() < 1e-9);
        assert!((of("cost_over_last").worst - 1.2).abs() < 1e-9);
        assert!(spreads.iter().all(|spread| spread.name != "repair_s"));
    }
}
