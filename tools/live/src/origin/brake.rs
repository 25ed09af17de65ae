//! Ends a congestion that repairs sustain. Pure: time is an input.
//!
//! On a line without room for two copies, repairs delay the frames, and late frames cause more
//! repairs. If relays stay behind, the source therefore leaves new segments to the tree, and sends
//! the backlog slowly. It releases the brake if the tree still loses segments.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// Ages at which a request shows that a relay is behind. Older segments are the backlog.
const LATE: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(20);

/// Length of a run of such requests that applies the brake. A pause of half this time ends a run.
const RUN_MIN: Duration = Duration::from_secs(28);

/// Time for the tree to deliver or drop its queued frames.
const DRAIN_TIME: Duration = Duration::from_secs(9);

/// The backlog gets this part of the stream's rate.
const RATE_DIVISOR: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Brake {
    /// The first and the last of a run of late requests.
    late: Option<Range<Instant>>,
    /// While it is applied: since when, and when the next segment may go out.
    applied: Option<Range<Instant>>,
}

impl Brake {
    /// Notes a request for a segment that was sent at `sent`. Returns whether it may go out.
    pub(super) fn allows(&mut self, now: Instant, sent: Instant) -> bool {
        let is_dropped = now - sent > DRAIN_TIME;
        self.applied
            .take_if(|it| is_dropped && sent > it.start + DRAIN_TIME || now > it.end + LATE.end);
        if let Some(applied) = &self.applied {
            return is_dropped && now >= applied.end;
        }
        if LATE.contains(&(now - sent)) {
            self.late.take_if(|it| now - it.end > RUN_MIN / 2);
            self.late.get_or_insert(now..now).end = now;
            let lasting = self.late.take_if(|it| now - it.start > RUN_MIN);
            self.applied = lasting.map(|_| now..now + DRAIN_TIME);
        }
        self.applied.is_none()
    }

    /// Notes that as many bytes go out as the stream has in `time`.
    pub(super) fn charge(&mut self, now: Instant, time: Duration) {
        if let Some(applied) = &mut self.applied {
            applied.end = now + time * RATE_DIVISOR;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_from_lasting_lateness_until_the_tree_fails() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut brake = Brake::default();
        let refused = (0..50).filter(|s| !brake.allows(at(s + 6), at(*s)));
        assert!(refused.eq(29..50));
        assert!(brake.allows(at(55), at(45)) && brake.allows(at(55), at(55)));
    }
}
