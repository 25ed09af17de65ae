//! The JSON result of a dicast scenario.

use std::collections::BTreeMap;

use serde::Serialize;

use super::HistorySample;

/// The measurements of one run. The JSON keys are stable, and unmeasured values are null.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DicastOutcome {
    /// Nodes.
    pub nodes: usize,
    /// Virtual seconds.
    pub virtual_s: u32,
    /// Fraction of datagrams lost.
    pub loss: f64,
    /// Inputs and timeouts handled.
    pub events: u64,
    /// Hash of all events.
    pub trace_hash: String,
    /// Height of the hierarchy at 60 s.
    pub height: Option<u8>,
    /// Clusters of level 1 at 60 s.
    pub clusters: Option<usize>,
    /// When all nodes were first covered.
    pub formed_s: Option<u64>,
    /// Mean round trip from members to their level-1 agents at 60 s, relative to a k-means baseline
    /// with the same number of clusters.
    pub leaf_rtt_ratio: Option<f64>,
    /// Clusters outside their size limits for more than 20 s, from 30 s on.
    pub size_violations: u64,
    /// Sites that violated co-location for more than 20 s, from 30 s on. Null without labels.
    pub label_violations: Option<u64>,
    /// Agent roles held by two nodes for the same cluster and epoch.
    pub fence_violations: u64,
    /// Bytes sent per node and second in the steady window.
    pub bytes_per_node_per_s_mean: Option<f64>,
    /// Bytes per second sent or received by the busiest node.
    pub bytes_per_node_per_s_max: Option<f64>,
    /// Memory of a leaf's two machines at the end, including heap allocations. Null if allocations
    /// are not counted.
    pub state_bytes_leaf_p99: Option<u64>,
    /// Number of aggregates checked.
    pub answer_samples: u64,
    /// Load aggregates whose bounds match no valid set of nodes.
    pub bound_violations: u64,
    /// Member counts whose bounds match no valid set of nodes.
    pub count_violations: u64,
    /// Half width of an aggregate relative to the tolerance.
    pub half_width_over_eps_p99: Option<f64>,
    /// Distance from the current true value, relative to the tolerance.
    pub error_over_eps_p99: Option<f64>,
    /// Propagation time of eager marks, with a resolution of 100 ms.
    pub staleness_eager_s_p99: Option<f64>,
    /// Propagation time of lazy marks.
    pub staleness_lazy_s_p99: Option<f64>,
    /// Recovery times, keyed by the percentage of nodes that crashed.
    pub coverage_after_crash: BTreeMap<String, CrashRecovery>,
    /// Fraction of live nodes covered at the end.
    pub coverage_end: Option<f64>,
    /// Evictions of live nodes from their cluster.
    pub live_expelled: u64,
    /// Node-seconds in which an undialable node was an agent. Null if all nodes are dialable.
    pub posts_unreachable: Option<u64>,
    /// Live nodes listed by two level-1 agents for more than 15 s. For that long, aggregates report
    /// a joining node as a possible duplicate.
    pub double_seat_violations: u64,
    /// Longest time that a live node spent outside any cluster, in seconds.
    pub orphan_s_max: u64,
    /// Minimum fraction of live nodes covered in any second, from 60 s on.
    pub coverage_min: Option<f64>,
    /// Mean of that fraction over the same period.
    pub coverage_mean: Option<f64>,
    /// Convergence times around a partition.
    pub after_cut: Option<PartitionRecovery>,
    /// Whole seconds from the last restart of a public node until every node counted all members
    /// and kept doing so for 15 s. Null without restarts or without recovery.
    pub recovered_s: Option<u64>,
    /// Effect of misreporting nodes in the steady window. It is the largest distance of a load
    /// aggregate from the honest means, minus the tolerance. The unit is the shift that those nodes
    /// could cause with values inside the key's range.
    pub shift_over_ranges: Option<f64>,
    /// Messages from misreporting nodes that the codec rejected.
    pub malformed: Option<u64>,
    /// Honest agents that were removed for misreporting.
    pub honest_deposed: u64,
    /// Agents that misreported until their removal or the end of the run. Null if the scenario has
    /// none.
    pub liar_agents: Option<usize>,
    /// Seconds from an agent's first false report until its removal or the end of the run.
    pub liar_agents_found_s_p99: Option<f64>,
    /// Contract violations by a machine or its codec.
    pub defects: usize,
    /// Penalties issued. It must be zero unless nodes misreport.
    pub penalties: u64,
    /// Commands that a machine refused.
    pub commands_refused: u64,
    /// One sample per second.
    #[serde(skip)]
    pub history: Vec<HistorySample>,
}

/// Convergence times around a partition, in whole seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PartitionRecovery {
    /// From the partition until every live node had the exact size of its side.
    pub counts_right_s: Option<u64>,
    /// From the partition until 99 % of live nodes had that size to within 1 %.
    pub counts_near_s: Option<u64>,
    /// From the repair until a single tree covered all live nodes.
    pub one_tree_s: Option<u64>,
    /// From the repair until a single tree covered 99 % of live nodes.
    pub near_tree_s: Option<u64>,
}

/// Recovery times after a crash, in whole seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CrashRecovery {
    /// Until 99 % of live nodes were covered.
    pub t99_s: Option<u64>,
    /// Until all live nodes were covered.
    pub t100_s: Option<u64>,
    /// Until 99 % of the crashed nodes had left all rosters.
    pub dead_out_99_s: Option<u64>,
    /// Until all crashed nodes had left all rosters.
    pub dead_out_all_s: Option<u64>,
    /// Peak number of member entries of crashed nodes.
    #[serde(skip)]
    pub dead: usize,
}
