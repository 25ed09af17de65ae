//! Checks of the cell's agent. A node subscribes at the root while its agent fails them.
//!
//! The agent must answer each subscription in time, with a replica that accepts tunnels. Clients of
//! DNS and `resolve` connect on their own, and report no failures. So while the node has lookups,
//! one listed replica, the *witness*, must also confirm that it serves.

use std::time::Duration;

use opus_core::{NodeId, Time};

/// Time for the agent's list. A first lookup waits 2 s, which leaves 1 s to reach the root.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the witness's reply, including a dial, and the minimum interval between requests.
pub(super) const WITNESS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Replaces both timeouts if the next step would take a new circuit. The usual cause of a delay is
/// then a busy relay, and all its homes would dial the same node through it.
pub(super) const CIRCUIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Lookups per second below which no witness is needed: 15 s after a single lookup.
pub(super) const LOOKUPS_MIN: f32 = 1e-3;

/// The state of these checks for one service.
#[derive(Debug, Default)]
pub(super) struct AgentChecks {
    /// Until then, this node subscribes at the root rather than at its agent.
    pub(super) bypass_until: Time,
    /// Until then, an agent's list must have a replica in common with the root's last one.
    pub(super) root_list_until: Time,
    /// Deadline of the agent's next list.
    pub(super) list_due: Option<Time>,
    /// The replica that confirms the agent's list, and the deadline of its last request.
    pub(super) witness: Option<NodeId>,
    pub(super) witness_due: Time,
    pub(super) awaits_witness: bool,
}

impl AgentChecks {
    /// Returns the deadline of the agent's next list, which is set unless one is awaited already.
    pub(super) fn expect_list(&mut self, now: Time, can_wait: bool) -> Time {
        let timeout = if can_wait {
            CIRCUIT_TIMEOUT
        } else {
            LIST_TIMEOUT
        };
        *self.list_due.get_or_insert(now + timeout)
    }

    /// Ends the waits that are overdue. The result completes "the agent ...".
    pub(super) fn take_failure(&mut self, now: Time) -> Option<&'static str> {
        let mut failure = None;
        if self.awaits_witness && self.witness_due <= now {
            self.awaits_witness = false;
            failure = Some("lists a replica that does not answer");
        }
        if self.list_due.take_if(|due| *due <= now).is_some() {
            failure = Some("sends no replica list");
        }
        failure
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let witness_due = self.awaits_witness.then_some(self.witness_due);
        self.list_due.into_iter().chain(witness_due).min()
    }
}
