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

/// A run also ends unless one in this many segments is late. A full line delays most segments, and
/// a weak relay only a few.
const LATE_DIVISOR: u32 = 3;

/// Time for the tree to deliver or drop its queued frames.
const DRAIN_TIME: Duration = Duration::from_secs(9);

/// The backlog gets this part of the stream's rate.
const RATE_DIVISOR: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Brake {
    /// A run of late requests: its start, and its end unless more follow.
    late: Option<Range<Instant>>,
    /// While it is applied: since when, and when the next segment may go out.
    applied: Option<Range<Instant>>,
}

impl Brake {
    /// Releases the brake if no segment has gone out for a while. Call it before the other methods.
    pub(super) fn expire(&mut self, now: Instant) {
        self.applied.take_if(|it| now > it.end + LATE.end);
    }

    /// Notes a request for a segment that was sent at `sent`. Returns whether it may go out.
    /// The stream has as many bytes as the segment in `time`.
    pub(super) fn allows(&mut self, now: Instant, sent: Instant, time: Duration) -> bool {
        let is_dropped = now - sent > DRAIN_TIME;
        self.applied
            .take_if(|it| is_dropped && sent > it.start + DRAIN_TIME);
        if let Some(applied) = &self.applied {
            return is_dropped && now >= applied.end;
        }
        if LATE.contains(&(now - sent)) {
            self.late.take_if(|it| now > it.end);
            let run = self.late.get_or_insert(now..now);
            run.end = (run.end + time * LATE_DIVISOR).min(now + RUN_MIN / 2);
            let lasting = self.late.take_if(|it| now - it.start > RUN_MIN);
            self.applied = lasting.map(|_| now..now + DRAIN_TIME);
        }
        self.applied.is_none()
    }

    /// Whether relays have been behind for so long that the source's line is probably full.
    pub(super) fn suspects_line(&self, now: Instant) -> bool {
        let is_lasting = |run: &Range<Instant>| now <= run.end && now - run.start > RUN_MIN / 2;
        self.applied.is_some() || self.late.as_ref().is_some_and(is_lasting)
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

    const SEGMENT: Duration = Duration::from_secs(1);

    #[test]
    fn holds_from_lasting_lateness_until_the_tree_fails() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut brake = Brake::default();
        let refused = (0..50).filter(|s| !brake.allows(at(s + 6), at(*s), SEGMENT));
        assert!(refused.eq(29..50));
        let mut idle = brake.clone();
        idle.expire(at(70));
        assert!(brake.suspects_line(at(55)) && !idle.suspects_line(at(70)));
        assert!(brake.allows(at(55), at(45), SEGMENT) && brake.allows(at(55), at(55), SEGMENT));
    }

    #[test]
    fn ignores_a_few_late_segments() {
        let start = Instant::now();
        let mut brake = Brake::default();
        for sent in (0..100).step_by(5).map(|number| start + SEGMENT * number) {
            let now = sent + LATE.start;
            assert!(brake.allows(now, sent, SEGMENT) && !brake.suspects_line(now));
        }
    }
}
