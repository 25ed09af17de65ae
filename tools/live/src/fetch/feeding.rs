//! Detects whether the nodes deliver the stream to other relays. Time is an input.

use std::time::Duration;

use tokio::time::Instant;

use crate::peers::Peer;

/// Time beyond a segment's duration for which a count is current: two rounds of status requests.
const STATUS_AGE_MAX: Duration = Duration::from_secs(4);

/// Limit for the duration that a relay states. It bounds the effect of one false status.
const SEGMENT_MAX: Duration = Duration::from_secs(30);

/// The progress of the other relays' counts of segments that arrived as frames.
#[derive(Debug, Default)]
pub(crate) struct Feeding {
    received: u64,
    fed_until: Option<Instant>,
}

impl Feeding {
    pub(crate) fn observe(&mut self, relays: &[Peer], now: Instant) {
        let statuses = || relays.iter().map(|relay| &relay.status);
        let counts = statuses().map(|status| status.segments.received);
        let received = counts.fold(0, u64::saturating_add);
        if received <= std::mem::replace(&mut self.received, received) {
            return;
        }

        let longest_ms = statuses().map(|status| status.stream.segment_ms).max();
        let segment = Duration::from_millis(longest_ms.unwrap_or(0));
        self.fed_until = Some(now + segment.min(SEGMENT_MAX) + STATUS_AGE_MAX);
    }

    pub(crate) fn are_relays_fed(&self, now: Instant) -> bool {
        self.fed_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::peers::tests::peer;

    #[test]
    fn relays_count_as_fed_while_their_counts_rise() {
        let (mut feeding, start) = (Feeding::default(), Instant::now());
        let mut relay = peer("http://192.0.2.1", 0.0);
        for (s, received, is_fed) in [(0, 0, false), (2, 1, true), (7, 1, true), (8, 1, false)] {
            let now = start + Duration::from_secs(s);
            Arc::make_mut(&mut relay.status).segments.received = received;

            feeding.observe(std::slice::from_ref(&relay), now);

            assert_eq!(feeding.are_relays_fed(now), is_fed, "after {s} s");
        }
    }
}
