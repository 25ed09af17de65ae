//! Exponential backoff for reopening an outbound substream.

use std::time::Duration;

use opus_core::Backoff;
use web_time::Instant;

/// Maximum consecutive reopenings.
const REOPENINGS_MAX: u32 = 5;
/// Delay before a reopening.
const DELAY: Backoff = Backoff::from_millis(100, 1_600);
/// The failure count resets after this long without a failure.
const RESET_AFTER: Duration = Duration::from_secs(60);

/// Counts failures of one substream.
#[derive(Debug, Default)]
pub(crate) struct Retry {
    failures: u32,
    last: Option<Instant>,
}

impl Retry {
    /// Records a failure. Returns the delay before the next attempt, or `None` to give up.
    pub(crate) fn failed(&mut self) -> Option<Duration> {
        let long_ago = self.last.is_some_and(|at| at.elapsed() >= RESET_AFTER);
        self.last = Some(Instant::now());
        self.failures = if long_ago { 1 } else { self.failures + 1 };
        if self.failures > REOPENINGS_MAX {
            return None;
        }
        Some(DELAY.nth(self.failures - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn doubles_the_delay_and_stops_after_five_retries() {
        let mut retry = Retry::default();
        let delays: Vec<_> = std::iter::from_fn(|| retry.failed()).collect();
        assert_eq!(
            delays,
            [100, 200, 400, 800, 1_600].map(Duration::from_millis)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn resets_after_a_minute_without_failures() {
        let mut retry = Retry::default();
        while retry.failed().is_some() {}
        tokio::time::advance(RESET_AFTER).await;
        assert_eq!(retry.failed(), Some(DELAY.min));
    }
}
