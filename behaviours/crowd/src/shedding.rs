//! Notices when the partners lack the upload to feed this node a stream, and makes way.
//!
//! If all members kept asking, each would get a part of every segment, which no player can use.
//! Some members therefore *rest*: they request nothing, until the others are whole. A member that
//! returns *yields*, and is served only by idle lines until these suffice.

use std::time::Duration;

use opus_core::{Rng, Time};
use rand::RngExt;

/// The period of a verdict. It covers two segments of a video.
const PERIOD: Duration = Duration::from_secs(4);
/// The chance that a pressed member rests after a period, in percent: if it uploads less than it
/// receives, and otherwise.
const REST_PERCENT: (u32, u32) = (15, 2);
/// The shortest rest. It doubles while returns fail, up to the given count.
const REST: Duration = Duration::from_secs(15);
const DOUBLINGS_MAX: u32 = 3;
/// With fewer serving partners, a member's rest would help hardly anybody.
const PARTNERS_MIN: usize = 4;

/// The counts of the current period, and the last verdict.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    since: Time,
    counts: PieceCounts,
    is_short: bool,
    rests_until: Option<Time>,
    /// Rests since the node was last served as it asked.
    rests: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct PieceCounts {
    received: u64,
    /// Received pieces that had used half of their deadline.
    late: u64,
    missed: u64,
    refused: u64,
    uploaded: u64,
}

impl PieceCounts {
    /// Refusals are normal, unless pieces are lost too.
    const fn is_short(self) -> bool {
        self.refused > 0 && (self.received == 0 || self.missed > self.received / 20)
    }

    /// Whether the partners refuse much, and pieces are late or lost.
    const fn is_pressed(self) -> bool {
        self.refused > self.received && (self.is_short() || self.late > self.received / 10)
    }
}

impl Shedding {
    pub(crate) fn on_piece(&mut self, is_late: bool) {
        self.counts.received += 1;
        self.counts.late += u64::from(is_late);
    }

    pub(crate) const fn on_refusal(&mut self) {
        self.counts.refused += 1;
    }

    pub(crate) const fn on_upload(&mut self) {
        self.counts.uploaded += 1;
    }

    pub(crate) const fn on_missed(&mut self, count: u64) {
        self.counts.missed = self.counts.missed.saturating_add(count);
    }

    pub(crate) const fn is_shed(&self) -> bool {
        self.is_short || self.is_resting()
    }

    pub(crate) const fn is_resting(&self) -> bool {
        self.rests_until.is_some()
    }

    pub(crate) const fn yields(&self) -> bool {
        self.rests > 0
    }

    /// Ends the period if it is over, and returns whether it was. `partners` serve this node.
    pub(crate) fn review(&mut self, now: Time, partners: usize, rng: &mut Rng) -> bool {
        if now < self.since + PERIOD {
            return false;
        }
        let counts = std::mem::take(&mut self.counts);
        self.since = now;

        if let Some(until) = self.rests_until {
            self.rests_until = (now < until && partners >= PARTNERS_MIN).then_some(until);
            self.is_short = true;
            return true;
        }

        self.is_short = counts.is_short();
        let percent = match (self.yields(), counts.uploaded < counts.received) {
            (true, _) => 100,
            (false, true) => REST_PERCENT.0,
            (false, false) => REST_PERCENT.1,
        };
        if counts.is_pressed() && partners >= PARTNERS_MIN && rng.random_ratio(percent, 100) {
            let shortest = REST * (1 << self.rests.min(DOUBLINGS_MAX));
            self.rests_until = Some(now + shortest.mul_f64(rng.random_range(1.0..2.0)));
            self.rests = self.rests.saturating_add(1);
        } else if counts.refused <= counts.received / 4 || partners < PARTNERS_MIN {
            self.rests = 0;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    /// Runs one period with these counts.
    fn period(shedding: &mut Shedding, partners: usize, counts: (u64, u64, u64), rng: &mut Rng) {
        let (received, missed, refused) = counts;
        shedding.counts = PieceCounts {
            received,
            missed,
            refused,
            ..PieceCounts::default()
        };
        assert!(shedding.review(shedding.since + PERIOD, partners, rng));
    }

    #[test]
    fn only_losses_with_refusals_count_as_shed() {
        let is_shed = |counts| {
            let mut shedding = Shedding::default();
            period(&mut shedding, 12, counts, &mut Seed::new(1).rng());
            shedding.is_shed()
        };

        assert!(!is_shed((30, 0, 50)));
        assert!(!is_shed((10, 20, 0)));
        assert!(!is_shed((0, 0, 0)));
        assert!(is_shed((10, 20, 50)));
        assert!(is_shed((0, 0, 50)));
    }

    #[test]
    fn pressed_member_rests_and_yields_until_it_is_served() {
        let (mut shedding, mut rng) = (Shedding::default(), Seed::new(1).rng());
        let has_rested = (0..100).any(|_| {
            period(&mut shedding, 12, (10, 20, 50), &mut rng);
            shedding.is_resting()
        });
        assert!(has_rested);

        let began = shedding.since;
        while shedding.is_resting() {
            period(&mut shedding, 12, (0, 0, 0), &mut rng);
        }
        assert!((REST..2 * REST + PERIOD).contains(&shedding.since.since(began)));
        assert!(shedding.yields() && shedding.is_shed());

        period(&mut shedding, 12, (30, 0, 2), &mut rng);
        assert!(!shedding.yields() && !shedding.is_shed());
    }

    #[test]
    fn member_with_few_partners_never_rests() {
        let (mut shedding, mut rng) = (Shedding::default(), Seed::new(1).rng());
        for _ in 0..100 {
            period(&mut shedding, PARTNERS_MIN - 1, (10, 20, 50), &mut rng);
            assert!(shedding.is_shed() && !shedding.is_resting());
        }
    }
}
