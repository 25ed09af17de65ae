//! Decides which requests for a site reach a replica.
//!
//! A replica's reply confirms the release. Up to 100 requests a second get their own, and further
//! ones share the latest. The next request that reaches a replica carries their number.

use std::time::Duration;

use tokio::time::Instant;

const PERIOD: Duration = Duration::from_millis(100);
const SAMPLES_PER_PERIOD: u32 = 10;
/// An older reply confirms nothing.
const REPLY_AGE_MAX: Duration = Duration::from_secs(1);

/// `R` is what a replica has replied.
pub(super) struct VisitSampler<R> {
    period_start: Option<Instant>,
    samples: u32,
    unreported: u32,
    latest: Option<(Instant, R)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sampled<R> {
    /// Ask a replica, and report this many requests.
    Ask(u32),
    Share(R),
}

impl<R: Clone> VisitSampler<R> {
    pub(super) const fn new() -> Self {
        Self {
            period_start: None,
            samples: 0,
            unreported: 0,
            latest: None,
        }
    }

    pub(super) fn on_request(&mut self, now: Instant) -> Sampled<R> {
        if self.period_start.is_none_or(|it| now - it >= PERIOD) {
            self.period_start = Some(now);
            self.samples = 0;
        }
        // A late report would look like a new burst.
        if self
            .latest
            .take_if(|it| now - it.0 > REPLY_AGE_MAX)
            .is_some()
        {
            self.unreported = 0;
        }
        self.unreported += 1;
        if let Some((_, reply)) = self
            .latest
            .as_ref()
            .filter(|_| self.samples >= SAMPLES_PER_PERIOD)
        {
            return Sampled::Share(reply.clone());
        }
        self.samples += 1;
        Sampled::Ask(std::mem::take(&mut self.unreported))
    }

    pub(super) fn on_reply(&mut self, now: Instant, reply: R) {
        self.latest = Some((now, reply));
    }
}

#[cfg(test)]
mod tests {
    use super::{Sampled::*, *};

    #[test]
    fn only_a_burst_shares_a_recent_reply() {
        let start = Instant::now();
        let mut sampler = VisitSampler::new();
        sampler.on_reply(start, 'a');
        for (after_ms, first, last) in [
            (0, 1, Share('a')),
            (100, 41, Share('a')),
            (1_100, 1, Ask(1)),
        ] {
            let now = start + Duration::from_millis(after_ms);
            let burst: Vec<_> = (0..50).map(|_| sampler.on_request(now)).collect();
            assert_eq!(
                [&burst[0], &burst[9], &burst[49]],
                [&Ask(first), &Ask(1), &last]
            );
        }
    }
}
