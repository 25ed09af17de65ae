//! Keeps a plan in control of its nodes when a direct path dies.
//!
//! Frames take a standby link at once. But a new plan must reach the sink, so the root and the sink
//! both ask their drivers for a circuit. It carries only their messages.

use opus_core::{NodeId, Time};

use super::handle::Plans;
use crate::{command::Event, membership::Membership};

/// A silent link between other relay nodes is dialled each second for this many seconds, and then
/// once in this many.
const EAGER_S: u32 = 8;
const RETRY_INTERVAL_S: u32 = 15;

impl Plans<'_> {
    /// Handles a monitored link that has been silent for `seconds`.
    pub(crate) fn on_unanswered(&mut self, now: Time, peer: NodeId, seconds: u32) {
        self.assignments.on_unanswered(now, peer);
        let is_detoured = self.assignments.is_detoured(now, peer);
        let is_early = seconds <= EAGER_S;

        // Messages take the circuit only once the dead connection is closed.
        if is_detoured && is_early {
            for planner in self
                .memberships
                .iter_mut()
                .filter_map(|membership| membership.root.planner.as_mut())
            {
                planner.extend_timeouts(now, peer);
            }
        }

        if self
            .memberships
            .iter()
            .any(|membership| is_other_end(membership, peer))
        {
            self.ctx.emit(Event::Unreachable(peer));
        } else if is_early || seconds.is_multiple_of(RETRY_INTERVAL_S) {
            self.assignments.redial(self.ctx, peer);
        }
    }
}

/// Whether `peer` is the root, or a sink in the plan of this root.
fn is_other_end(membership: &Membership, peer: NodeId) -> bool {
    membership.admitted_by().is_some_and(|root| root.id == peer)
        || membership
            .root
            .planner
            .as_ref()
            .is_some_and(|planner| planner.nodes().is_sink(peer))
}
