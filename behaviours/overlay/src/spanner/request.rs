//! The single request that a member of a spanner can have pending.

use std::time::Duration;

use opus_core::{NodeId, Time};

use crate::local::Local;

/// The timeout of a request is three round trips, plus this allowance for a dial.
const TIMEOUT_BASE: Duration = Duration::from_secs(1);

/// Purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// An offer of a new edge.
    Add,
    /// A query for the other half of a detour.
    Query,
    /// A walk along the detour of an edge that is to be dropped.
    Drop,
}

/// Holds the pending request, if there is one.
#[derive(Debug, Default)]
pub(super) struct RequestSlot {
    pending: Option<EdgeRequest>,
    /// Serial number of the latest request.
    serial: u32,
}

#[derive(Clone, Copy, Debug)]
struct EdgeRequest {
    kind: RequestKind,
    /// The other end of the edge.
    target: NodeId,
    until: Time,
}

impl RequestSlot {
    /// Starts a request over a path of `rtt_us`, and returns its serial number.
    pub(super) fn begin(
        &mut self,
        local: &Local,
        kind: RequestKind,
        target: NodeId,
        rtt_us: u32,
    ) -> u32 {
        let until = local.now + TIMEOUT_BASE + 3 * Duration::from_micros(rtt_us.into());
        self.pending = Some(EdgeRequest {
            kind,
            target,
            until,
        });
        self.serial = self.serial.wrapping_add(1);
        self.serial
    }

    /// Ends the pending request if it matches a reply from `from`. Returns whether it did.
    pub(super) fn on_reply(&mut self, kind: RequestKind, from: NodeId, serial: u32) -> bool {
        self.target() == Some(from) && self.finish(kind, serial)
    }

    /// Ends the pending request if it has this kind and serial number. Returns whether it did.
    pub(super) fn finish(&mut self, kind: RequestKind, serial: u32) -> bool {
        serial == self.serial && self.pending.take_if(|it| it.kind == kind).is_some()
    }

    /// Ends the pending request if it concerns `peer`. Returns whether it did.
    pub(super) fn cancel_for(&mut self, peer: NodeId) -> bool {
        self.pending.take_if(|it| it.target == peer).is_some()
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.pending.take_if(|it| it.until <= now);
    }

    /// Whether a request of this kind is pending.
    pub(super) fn is(&self, kind: RequestKind) -> bool {
        self.pending.is_some_and(|it| it.kind == kind)
    }

    pub(super) fn target(&self) -> Option<NodeId> {
        self.pending.map(|it| it.target)
    }
}
