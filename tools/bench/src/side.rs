//! The interface between the benchmark and a membership protocol.

use opus_core::Time;

use crate::figures::Lags;

/// All nodes of one protocol in virtual time, with their network.
pub trait Side {
    /// Returns the name shown in tables.
    fn name(&self) -> &'static str;
    /// Describes the protocol's guarantees and settings in one sentence.
    fn promise(&self) -> &'static str;

    /// Starts a node with the running nodes `seeds` as contacts.
    fn start(&mut self, node: usize, seeds: &[usize]);
    /// Called once all nodes have started, so that a protocol can preload the member list.
    fn preload_members(&mut self) {}
    /// Sets a node's value.
    fn set(&mut self, node: usize, value: f64);
    /// Advances virtual time to `at`.
    fn run_until(&mut self, at: Time);
    /// Stops a node without notifying its peers.
    fn crash(&mut self, node: usize);

    /// Bytes that the node has sent so far, headers and dials included.
    fn sent(&self, node: usize) -> u64;
    /// Compares a live node's view with the true liveness `alive`.
    fn sample(&mut self, node: usize, alive: &[bool]) -> NodeView;
    /// Records the staleness of the exact values that a live node holds for others.
    fn lags(&mut self, node: usize, alive: &[bool], lags: &mut Lags);
    /// Returns the live nodes that were declared dead since the last call.
    fn wronged(&mut self, alive: &[bool]) -> Vec<usize>;
    /// Returns the live nodes that are currently suspected, if the protocol exposes this.
    fn suspected(&mut self, _alive: &[bool]) -> Option<Vec<usize>> {
        None
    }
}

/// One node's view, compared with the truth.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeView {
    /// Live nodes missing from its lists.
    pub missing: usize,
    /// Dead nodes in its lists.
    pub dead: usize,
    /// Whether its member count is correct. Always true if the protocol has no separate count.
    pub counts: bool,
    /// The mean that it holds.
    pub mean: Option<f64>,
}

impl NodeView {
    /// Returns whether its lists are correct.
    pub const fn lists(&self) -> bool {
        self.missing == 0 && self.dead == 0
    }

    /// Returns whether it has detected all crashes, in both its lists and its count.
    pub const fn knows_all_crashes(&self) -> bool {
        self.dead == 0 && self.counts
    }
}
