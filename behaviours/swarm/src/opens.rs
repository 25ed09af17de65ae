//! The rate at which a peer may open substreams of one protocol on one connection.

use std::time::Duration;

use opus_core::Bucket;

use crate::Clock;

/// Seconds after which an honest peer may reopen a substream.
const REOPEN_S: u32 = 3;
/// Time for which an idle substream stays open. It exceeds [`REOPEN_S`], so that jitter is no
/// offence.
pub(crate) const LINGER: Duration = Duration::from_secs(5);
/// Times that each substream may be opened without a pause: once, five retries, and a margin.
const BURST: u32 = 8;

/// A token bucket for inbound substreams.
#[derive(Debug)]
pub(crate) struct Opens {
    clock: Clock,
    /// An open takes [`REOPEN_S`] tokens.
    bucket: Bucket,
}

impl Opens {
    /// For a protocol of which an honest peer has `count` substreams at a time.
    pub(crate) fn new(count: u32) -> Self {
        Self {
            clock: Clock::new(),
            bucket: Bucket::new(count, BURST * count * REOPEN_S),
        }
    }

    /// Counts an open. Returns whether it is within the rate.
    pub(crate) fn take(&mut self) -> bool {
        self.bucket.take_many(self.clock.now(), REOPEN_S)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn allows_the_burst_and_then_the_full_rate() {
        let mut opens = Opens::new(1);
        assert_eq!((0..100).filter(|_| opens.take()).count(), 8);
        let mut taken = 0;
        for _ in 0..150 {
            tokio::time::advance(Duration::from_secs(2)).await;
            taken += u32::from(opens.take());
        }
        assert_eq!(taken, 300 / REOPEN_S);
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_reopens_after_each_linger_stays_within_the_rate() {
        let mut opens = Opens::new(1);
        for _ in 0..1_000 {
            tokio::time::advance(LINGER).await;
            assert!(opens.take());
        }
    }
}
