//! The data and lists that the window needs.

use std::sync::Arc;

use tokio::time::Instant;

use crate::segment::{Init, Segment, Track};

/// Something that other relays and the source offer over HTTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Segment(Segment),
    Init(Arc<Track>, Init),
    /// The newest descriptions, because the node delivers none.
    Newest,
    /// The descriptions of segments that are known only by number: this many of the newest per
    /// track, or all.
    Older(Option<u64>),
}

/// A target, and when to request it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Want {
    pub target: Target,
    /// A change of this time means a new need, which ends any backoff.
    pub due: Instant,
    /// Whether the stream has passed the target. Otherwise, the node is only silent.
    pub is_passed: bool,
}
