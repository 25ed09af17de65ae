//! The JSON result of a market scenario.

use std::collections::BTreeMap;

use serde::Serialize;

/// The measurements of one run. The JSON keys are stable, and unmeasured values are null. Utility
/// is a fraction of the optimum, and rounds count from the change of input.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Outcome {
    /// Nodes.
    pub nodes: usize,
    /// Cells, each with an agent.
    pub cells: usize,
    /// Applications.
    pub apps: usize,
    /// Slots of all nodes.
    pub slots: u64,
    /// Virtual seconds, equal to the number of rounds.
    pub virtual_s: u64,
    /// Fraction of transmissions lost.
    pub loss: f64,
    /// Rounds by which prices were late.
    pub staleness: u32,
    /// Messages between agents plus price announcements.
    pub events: u64,
    /// Hash of the agents' trades and holdings.
    pub trace_hash: String,
    /// Initial utility.
    pub start: Option<f64>,
    /// Rounds until 99 %.
    pub rounds_to_99: Option<u32>,
    /// Rounds until 99.9 %.
    pub rounds_to_999: Option<u32>,
    /// Final utility.
    pub end: Option<f64>,
    /// Rounds after which the utility was lower than before, at constant input.
    pub drops: Option<u64>,
    /// Trades that gained less than their coordinator verified.
    pub negative_trades: Option<u64>,
    /// Trades left incomplete by an agent crash.
    pub torn: Option<u64>,
    /// Optimality gap according to the last certificate.
    pub cert_gap: Option<f64>,
    /// Certificates whose bounds exclude the true optimum.
    pub cert_violations: Option<u64>,
    /// Observations of a cell with more tenants than slots.
    pub oversold: Option<u64>,
    /// Applications below their floor, summed over all rounds from the third on.
    pub floor_misses: Option<u64>,
    /// Price announcements per cell and round.
    pub price_per_cell_round: Option<f64>,
    /// Messages between agents for each slot that was placed, taken or moved.
    pub trade_per_move: Option<f64>,
    /// Notices shorter than the application's terms require. Measured only on complete nodes.
    pub notice_short: Option<u64>,
    /// On complete nodes, invalid bills and inconsistent ledgers. Otherwise, slots that at the end
    /// are paid for but not charged, or the reverse.
    pub ledger_error: Option<u64>,
    /// Number of times that an agent declared a cell unresponsive.
    pub silent: Option<u64>,
    /// The messages between agents, by kind.
    pub messages: Option<BTreeMap<&'static str, u64>>,
    /// Slots that were placed, taken or moved.
    pub moves: Option<u64>,
    /// Slots placed, taken or moved under constant input.
    pub calm_moves: Option<u64>,
    /// Rounds until a new cell had 90 % of its optimal number of tenants.
    pub new_cell_rounds: Option<u32>,
    /// Mean utility while demand changed.
    pub mean: Option<f64>,
    /// Utility at each sample of the day trial.
    pub shares: Option<Vec<f64>>,
    /// Longest time to return to 99 % after a crisis, in seconds. Null if any recovery failed.
    pub recovery_s: Option<u64>,
    /// Maximum slots placed, taken or moved after one demand change.
    pub moves_per_step: Option<u64>,
    /// Slots on which cells and bidders disagree at the end.
    pub leases_lost: Option<u64>,
    /// Agents that crashed.
    pub crashes: Option<u64>,
    /// Both sides of a partition.
    pub sides: Option<Vec<PartitionSide>>,
    /// Largest gain from misreporting, relative to the surplus from truthful reporting.
    pub surplus: Option<f64>,
    /// Holdings of the two applications of figure 3 after each trade.
    pub path: Option<Vec<[u32; 2]>>,
    /// Distance of their final split from the optimum, in slots.
    pub slots_off: Option<u32>,
    /// Results of the market and of the baseline policies.
    pub others: Option<Vec<PolicyResult>>,
    /// Description of the first invalid trade.
    pub fault: Option<String>,
}

/// One side of a partition, relative to the optimum of that side alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct PartitionSide {
    /// Its cells.
    pub cells: usize,
    /// Initial utility.
    pub start: f64,
    /// Rounds until 99 %.
    pub rounds_to_99: Option<u32>,
    /// Utility when the partition ended.
    pub end: f64,
}

/// The result of one policy after a flash crowd.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PolicyResult {
    /// Name of the policy.
    pub name: String,
    /// Initial utility.
    pub start: f64,
    /// Rounds until 99 %.
    pub rounds_to_99: Option<u32>,
    /// Rounds until 99.9 %.
    pub rounds_to_999: Option<u32>,
    /// Mean utility over all rounds.
    pub mean: f64,
    /// Final utility.
    pub end: f64,
}
