//! The JSON result of a relay scenario.

use serde::Serialize;

/// The measurements of one run. The JSON keys are stable, and unmeasured values are null.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct RelayOutcome {
    /// Nodes, of all overlays together.
    pub nodes: usize,
    /// Virtual seconds, of all flows together.
    pub virtual_s: u64,
    /// Fraction of data frames lost on links.
    pub loss: f64,
    /// Frames and timeouts handled.
    pub events: u64,
    /// Hash of all events.
    pub trace_hash: String,
    /// Figure 5 of the paper, one row per forwarding strategy.
    pub rows: Option<Vec<Figure5Row>>,
    /// One row per flow and target.
    pub flows: Option<Vec<FlowRow>>,
    /// Summary of the feasible flows.
    pub targets: Option<Vec<TargetRow>>,
    /// The same flows with plans based only on measurements.
    pub flows_measured: Option<Vec<FlowRow>>,
    /// Summary of the feasible flows with those plans.
    pub targets_measured: Option<Vec<TargetRow>>,
    /// The shared-risk pair of each flow.
    pub shared: Option<Vec<SharedRow>>,
    /// Summary of the feasible flows with measured plans that ignore shared risk.
    pub targets_apart: Option<Vec<TargetRow>>,
    /// Delivery per sink, in trials on complete nodes.
    pub sinks: Option<Vec<SinkRow>>,
    /// The degraded link.
    pub drift: Option<DriftRow>,
    /// Link and relay failures under load.
    pub cuts: Option<Vec<CutRow>>,
    /// Results of the deduplication trial.
    pub copies: Option<CopyCounts>,
}

/// One forwarding strategy of figure 5. `offered = on_time + late + lost`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Figure5Row {
    /// `single`, `forward_one`, `forward_each`, `resend`, `auto_tight` or `auto_slack`.
    pub name: String,
    /// Frames that the source sent.
    pub offered: u64,
    /// Frames delivered within the deadline.
    pub on_time: u64,
    /// Frames that arrived late.
    pub late: u64,
    /// Frames that never arrived.
    pub lost: u64,
    /// Frames delivered more than once.
    pub duplicates_delivered: u64,
    /// Transmissions on all links per offered frame.
    pub tx_per_frame: f64,
    /// Transmissions on the last link per offered frame.
    pub join_tx_per_frame: f64,
    /// Fraction of frames that reached the node where both paths meet.
    pub at_join: f64,
    /// Fraction of frames that reached it over both paths.
    pub both_at_join: f64,
}

/// The result of one flow for one target. `offered = on_time + late + lost`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct FlowRow {
    /// Index of the flow in the set.
    pub id: usize,
    /// Nodes of its overlay.
    pub nodes: usize,
    /// Deadline as a multiple of the minimum delay. Flows with factor 1.7 get another 5 ms.
    pub factor: f64,
    /// Delivery deadline.
    pub deadline_ms: f64,
    /// Target on-time fraction.
    pub target: f64,
    /// Whether flooding every link once would meet the target.
    pub feasible: bool,
    /// Computed on-time fraction of flooding.
    pub flood: f64,
    /// Frames that the source sent.
    pub offered: u64,
    /// Frames delivered within the deadline.
    pub on_time: u64,
    /// Frames that arrived late.
    pub late: u64,
    /// Frames that never arrived.
    pub lost: u64,
    /// Fraction of offered frames delivered on time.
    pub on_time_fraction: f64,
    /// Transmissions on all links per offered frame.
    pub tx_per_frame: f64,
    /// Computed transmissions per frame with two disjoint paths.
    pub two_path_tx: f64,
    /// Frames delivered more than once.
    pub duplicates_delivered: u64,
    /// Whether the target was reached.
    pub met: bool,
}

/// Summary of the feasible flows for one target and deadline class.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TargetRow {
    /// The target.
    pub target: f64,
    /// Deadline as a multiple of the minimum delay.
    pub factor: f64,
    /// Flows.
    pub feasible: usize,
    /// Flows that met the target.
    pub met: usize,
    /// Mean transmissions per frame over these flows.
    pub tx_per_frame: f64,
    /// Transmissions relative to two disjoint paths.
    pub tx_over_two_paths: f64,
    /// Transmissions relative to the cheapest Spines graph that meets the target.
    pub tx_over_four_graphs: f64,
    /// Fraction closed of the reliability gap between the best path and flooding.
    pub gap: f64,
}

/// A flow in which a link or a relay fails. `offered = on_time + late + lost`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct CutRow {
    /// Name of the path configuration and the fault.
    pub name: String,
    /// Frames that the source sent.
    pub offered: u64,
    /// Frames delivered within the deadline.
    pub on_time: u64,
    /// Frames that arrived late.
    pub late: u64,
    /// Frames that never arrived.
    pub lost: u64,
    /// Frames delivered more than once.
    pub duplicates_delivered: u64,
    /// Time from the fault until the last missed frame was sent. Zero if none was missed.
    pub missed_for_ms: f64,
    /// The same time in round trips of the failed path.
    pub missed_for_round_trips: f64,
}

/// Two links that share an outage, in the overlay of a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct SharedRow {
    /// Number of the flow in the set.
    pub id: usize,
    /// The ends of both links.
    pub links: [[usize; 2]; 2],
    /// Probe slots per link until the shared risk was detected. Null if it was not considered
    /// shared at the end.
    pub found_after_slots: Option<u64>,
    /// Final estimate of the shared outage fraction.
    pub outage: f64,
    /// False shared-risk groups at the end.
    pub wrong: usize,
}

/// Delivery to one sink. `offered = on_time + late + lost`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SinkRow {
    /// Node index.
    pub node: usize,
    /// Frames that others sent.
    pub offered: u64,
    /// Frames delivered within the deadline.
    pub on_time: u64,
    /// Frames delivered late.
    pub late: u64,
    /// Frames that never arrived.
    pub lost: u64,
    /// Fraction of offered frames delivered on time.
    pub on_time_fraction: f64,
    /// On-time fraction of the worst sender.
    pub on_time_least: f64,
    /// Frames delivered more than once.
    pub duplicates_delivered: u64,
}

/// A link whose loss rate increased.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct DriftRow {
    /// Sending end of the link.
    pub from: usize,
    /// Receiving end of the link.
    pub to: usize,
    /// Seconds until frames followed a plan that does not depend on the link. Null if they never
    /// did.
    pub replanned_s: Option<f64>,
}

/// Results of deduplicating a reordered flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CopyCounts {
    /// Frames.
    pub frames: u64,
    /// Copies received, including first copies.
    pub copies: u64,
    /// Source restarts, after which the sequence jumps ahead.
    pub restarts: u64,
    /// Duplicates that were accepted as first copies.
    pub taken_twice: u64,
    /// First copies that were dropped.
    pub dropped_in_time: u64,
}
