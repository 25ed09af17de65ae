//! What a timed flow keeps for sinks that attach late or return.

use opus_core::Time;

use super::history::History;

/// A timed flow's state for late and returning sinks.
#[derive(Debug, Default)]
pub(super) struct LateSinks {
    /// Frames for late and returning sinks, if the policy keeps any.
    pub(super) history: Option<Box<History>>,
    /// Sinks that had frames of this flow before it opened. Bounded by the sinks.
    pub(super) resumed: Vec<ResumedSink>,
}

/// A sink that has received the flow up to `seq`. Copies of these frames may arrive until `until`.
#[derive(Debug)]
pub(super) struct ResumedSink {
    pub(super) att: u32,
    pub(super) seq: u64,
    pub(super) until: Time,
}

impl ResumedSink {
    /// Whether frame `seq` would be a duplicate for sink `att`.
    pub(super) fn has(&self, now: Time, att: u32, seq: u64) -> bool {
        self.att == att && seq <= self.seq && now <= self.until
    }
}
