//! Delivery classes.

use std::time::Duration;

/// The delivery guarantee of an application's flows.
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
