//! Notices when the partners lack the upload to feed this node a stream.

use std::time::Duration;

use opus_core::Time;

use super::Crowd;
use crate::command::Output;

/// The period of a verdict. It covers several segments of a video.
const PERIOD: Duration = Duration::from_secs(5);

/// The counts of the current period, and the last verdict.
#[derive(Debug, Default)]
pub(super) struct Shedding {
    since: Time,
    received: u64,
    missed: u64,
    refusals: u64,
    is_shed: bool,
}

impl Shedding {
    pub(super) const fn on_piece(&mut self) {
        self.received += 1;
    }

    pub(super) const fn on_refusal(&mut self) {
        self.refusals += 1;
    }

    pub(super) const fn is_shed(&self) -> bool {
        self.is_shed
    }

    /// Returns the verdict if it has changed. Refusals are normal, unless pieces are lost too.
    fn review(&mut self, now: Time) -> Option<bool> {
        if now < self.since + PERIOD {
            return None;
        }

        let is_short = self.received == 0 || 10 * self.missed > self.received;
        let next = Self {
            since: now,
            is_shed: is_short && self.refusals > 0,
            ..Self::default()
        };
        let has_changed = next.is_shed != self.is_shed;
        *self = next;
        has_changed.then_some(self.is_shed)
    }
}

impl Crowd {
    /// Records that the node has given up on `count` pieces of a stream.
    pub fn on_missed(&mut self, count: u64) {
        self.shedding.missed = self.shedding.missed.saturating_add(count.min(1 << 20));
    }

    pub(super) fn review_shedding(&mut self, now: Time) {
        if !self.bulk.is_file() {
            self.outputs
                .extend(self.shedding.review(now).map(Output::Shed));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_losses_with_refusals_count_as_shed() {
        let verdict = |received, missed, refusals| {
            let mut shedding = Shedding {
                received,
                missed,
                refusals,
                ..Shedding::default()
            };
            shedding.review(Time::ZERO + PERIOD)
        };

        assert_eq!(verdict(30, 0, 50), None);
        assert_eq!(verdict(10, 20, 0), None);
        assert_eq!(verdict(0, 0, 0), None);
        assert_eq!(verdict(10, 20, 50), Some(true));
        assert_eq!(verdict(0, 0, 50), Some(true));
    }
}
