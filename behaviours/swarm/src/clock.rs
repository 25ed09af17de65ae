//! The node's monotonic clock, which tests can pause.

use opus_core::Time;
use web_time::Instant;

/// Supplies [`Time`] to machines. All machines of a node must use copies of the same clock.
///
/// Like libp2p, it reads `web_time::Instant`, so both stop when tokio's clock is paused.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// A clock that starts at [`Time::ZERO`] now.
    #[expect(
        clippy::new_without_default,
        reason = "creating a clock starts it, which `Default` would hide"
    )]
    pub fn new() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    /// Microseconds since [`Clock::new`]. Never decreases.
    pub fn now(&self) -> Time {
        Time::ZERO + self.start.elapsed()
    }
}
