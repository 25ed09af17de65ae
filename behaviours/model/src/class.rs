//! Delivery classes.

use std::time::Duration;

/// The promise of an application's flows (relay.md section 5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// At most once, in order; a frame older than the deadline is dropped.
    Timed {
        /// From the source's `send` to the sink.
        deadline: Duration,
    },
    /// Each frame once, in order; the source waits.
    Complete,
}
