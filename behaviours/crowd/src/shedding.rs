//! Notices when the partners lack the upload to feed this node a stream, and makes way.
//!
//! If all members kept asking, each would get a part of every segment, which no player can use.
//! Members that stay *pressed* therefore give up the stream one after another, until the others are
//! whole. They then *assist*: they fetch a few rare pieces, and pass each on several times.

use std::time::Duration;

use opus_core::{Rng, Time};
use rand::RngExt;

use crate::wire::Feeding;

/// The period of a verdict: one segment of a video.
const PERIOD: Duration = Duration::from_secs(2);
/// Pressure grows in a pressed period by the first value, plus the second times the share of lost
/// pieces. Members thus make way quickly in a deep overload, and slowly near its end.
const PRESSURE_RISE: (f64, f64) = (0.7, 3.0);
const PRESSURE_FALL: f64 = 0.5;
/// A member bears this pressure times the sum of its lot and its upload ratio. The lots spread the
/// members out in time, so that no more of them leave than necessary.
const PATIENCE: f64 = 16.0;
const UPLOAD_RATIO_MAX: f64 = 3.0;
/// A member that uploads this much more than it receives never makes way, since others need it.
const FEEDER_RATIO: f64 = 1.5;
/// The shortest time of assisting. It doubles with each failed return, up to the given count.
const ABSENCE: Duration = Duration::from_secs(15);
const DOUBLINGS_MAX: u32 = 3;
/// Periods without pressure that complete a return.
const RETURN_PERIODS: u32 = 3;
/// An assistant uploads this many pieces for each one that it fetches, beyond one in each period.
const UPLOADS_PER_PIECE: i32 = 3;
const CREDIT_MAX: i32 = 4;
/// With fewer serving partners, a member's absence would help hardly anybody.
pub(crate) const PARTNERS_MIN: usize = 4;

/// The counts of the current period, and the verdicts so far.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    since: Time,
    counts: PieceCounts,
    /// The counts of the last whole period.
    last: PieceCounts,
    stage: Stage,
    pressure: f64,
    /// Between 0 and 1. It is drawn once, so that the same members stay whole in each overload.
    lot: Option<f64>,
    /// Pieces uploaded for each one received, smoothed over the periods as a fed member.
    upload_ratio: f64,
    /// Absences since the pressure was last gone.
    absences: u32,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Fed,
    Assisting {
        until: Time,
        /// Uploads that no fetched piece has used yet. Requests need a positive credit.
        credit: i32,
    },
    Returning {
        periods: u32,
    },
}

#[derive(Clone, Copy, Debug, Default)]
struct PieceCounts {
    received: u32,
    /// Received pieces that had used most of their time.
    late: u32,
    missed: u32,
    refused: u32,
    uploaded: u32,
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

    fn missed_share(self) -> f64 {
        f64::from(self.missed) / (f64::from(self.missed) + f64::from(self.received)).max(1.0)
    }
}

impl Shedding {
    pub(crate) fn on_request(&mut self) {
        self.add_credit(-1);
    }

    pub(crate) fn on_refusal(&mut self) {
        self.counts.refused = self.counts.refused.saturating_add(1);
        self.add_credit(1);
    }

    pub(crate) fn on_piece(&mut self, is_late: bool) {
        self.counts.received = self.counts.received.saturating_add(1);
        self.counts.late = self.counts.late.saturating_add(is_late.into());

        // Its request has paid for one upload.
        self.add_credit(1 - UPLOADS_PER_PIECE);
    }

    pub(crate) fn on_upload(&mut self) {
        self.counts.uploaded = self.counts.uploaded.saturating_add(1);
        self.add_credit(1);
    }

    pub(crate) fn on_missed(&mut self, count: u64) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.counts.missed = self.counts.missed.saturating_add(count);
    }

    pub(crate) const fn feeding(&self) -> Feeding {
        match self.stage {
            Stage::Fed => Feeding::Fed,
            Stage::Assisting { .. } => Feeding::Assisting,
            Stage::Returning { .. } => Feeding::Returning,
        }
    }

    pub(crate) const fn is_shed(&self) -> bool {
        self.last.is_short() || !matches!(self.stage, Stage::Fed)
    }

    pub(crate) const fn is_assisting(&self) -> bool {
        matches!(self.stage, Stage::Assisting { .. })
    }

    /// Whether the node wants the whole stream, and was pressed in the last period.
    pub(crate) const fn is_pressed(&self) -> bool {
        self.last.is_pressed() && !self.is_assisting()
    }

    pub(crate) const fn may_request(&self) -> bool {
        !matches!(self.stage, Stage::Assisting { credit: ..=0, .. })
    }

    /// Ends the period if it is over, and returns whether it was. `partners` serve this node.
    pub(crate) fn review(&mut self, now: Time, partners: usize, rng: &mut Rng) -> bool {
        if now < self.since + PERIOD {
            return false;
        }
        self.last = std::mem::take(&mut self.counts);
        self.since = now;

        let stage = self.stage;
        self.stage = match stage {
            _ if partners < PARTNERS_MIN => Stage::Fed,
            Stage::Fed if self.review_pressure(rng) => self.make_way(now, rng),
            Stage::Assisting { until, credit } if now < until => Stage::Assisting {
                until,
                credit: credit.max((credit + UPLOADS_PER_PIECE).min(1)),
            },
            Stage::Assisting { .. } => Stage::Returning { periods: 1 },
            Stage::Returning { .. } if self.last.is_pressed() => self.make_way(now, rng),
            Stage::Returning { periods } if periods < RETURN_PERIODS => Stage::Returning {
                periods: periods + 1,
            },
            Stage::Fed | Stage::Returning { .. } => Stage::Fed,
        };
        true
    }

    /// Adds the last period to the pressure. Returns whether that exceeds the member's patience.
    fn review_pressure(&mut self, rng: &mut Rng) -> bool {
        let counts = self.last;
        if counts.received > 0 {
            let ratio = f64::from(counts.uploaded) / f64::from(counts.received);
            self.upload_ratio = self.upload_ratio.midpoint(ratio.min(UPLOAD_RATIO_MAX));
        }

        if !counts.is_pressed() {
            self.pressure = (self.pressure - PRESSURE_FALL).max(0.0);
            if self.pressure == 0.0 {
                self.absences = 0;
            }
            return false;
        }

        let (least, per_loss) = PRESSURE_RISE;
        self.pressure += least + per_loss * counts.missed_share();
        let lot = *self.lot.get_or_insert_with(|| rng.random());
        self.upload_ratio < FEEDER_RATIO
            && self.pressure + 1.0 > PATIENCE * (lot + self.upload_ratio)
    }

    fn make_way(&mut self, now: Time, rng: &mut Rng) -> Stage {
        let shortest = ABSENCE * (1 << self.absences.min(DOUBLINGS_MAX));
        self.absences = self.absences.saturating_add(1);
        Stage::Assisting {
            until: now + shortest.mul_f64(rng.random_range(1.0..2.0)),
            credit: 0,
        }
    }

    fn add_credit(&mut self, uploads: i32) {
        if let Stage::Assisting { credit, .. } = &mut self.stage {
            *credit = credit.saturating_add(uploads).min(CREDIT_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    const PRESSED: PieceCounts = counts(10, 20, 50);
    const SERVED: PieceCounts = counts(30, 0, 2);

    const fn counts(received: u32, missed: u32, refused: u32) -> PieceCounts {
        PieceCounts {
            received,
            late: 0,
            missed,
            refused,
            uploaded: 0,
        }
    }

    fn run_period(shedding: &mut Shedding, partners: usize, counts: PieceCounts) {
        shedding.counts = counts;
        let now = shedding.since + PERIOD;
        assert!(shedding.review(now, partners, &mut Seed::new(1).rng()));
    }

    /// Repeats `counts` until the stage changes, and returns the number of periods.
    fn run_stage(shedding: &mut Shedding, counts: PieceCounts) -> u32 {
        let before = shedding.feeding();
        let has_changed = |_: &u32| {
            run_period(shedding, 12, counts);
            shedding.feeding() != before
        };
        (1..200).find(has_changed).unwrap()
    }

    #[test]
    fn only_losses_with_refusals_count_as_shed() {
        let is_shed = |counts| {
            let mut shedding = Shedding::default();
            run_period(&mut shedding, 12, counts);
            shedding.is_shed()
        };

        assert!(!is_shed(counts(30, 0, 50)));
        assert!(!is_shed(counts(10, 20, 0)));
        assert!(!is_shed(counts(0, 0, 0)));
        assert!(is_shed(PRESSED));
        assert!(is_shed(counts(0, 0, 50)));
    }

    #[test]
    fn member_that_uploads_more_makes_way_later() {
        let periods = [0, 5, 10].map(|uploaded| {
            let counts = PieceCounts {
                uploaded,
                ..PRESSED
            };
            run_stage(&mut Shedding::default(), counts)
        });
        assert!(periods.is_sorted_by(|weak, strong| weak < strong));
    }

    #[test]
    fn feeder_never_makes_way() {
        let mut shedding = Shedding::default();
        for _ in 0..100 {
            let counts = PieceCounts {
                uploaded: 30,
                ..PRESSED
            };
            run_period(&mut shedding, 12, counts);
            assert_eq!(shedding.feeding(), Feeding::Fed);
        }
    }

    #[test]
    fn failed_return_doubles_the_absence_and_a_good_one_ends_it() {
        let mut shedding = Shedding::default();
        run_stage(&mut shedding, PRESSED);
        let first = PERIOD * run_stage(&mut shedding, counts(1, 13, 0));
        assert!((ABSENCE..2 * ABSENCE + PERIOD).contains(&first));
        assert_eq!(shedding.feeding(), Feeding::Returning);

        assert_eq!(run_stage(&mut shedding, PRESSED), 1);
        let second = PERIOD * run_stage(&mut shedding, counts(1, 13, 0));
        assert!(second >= 2 * ABSENCE && shedding.is_shed());

        assert_eq!(run_stage(&mut shedding, SERVED), RETURN_PERIODS);
        assert!(!shedding.is_shed());
    }

    #[test]
    fn assistant_fetches_one_piece_for_three_uploads() {
        let mut shedding = Shedding::default();
        run_stage(&mut shedding, PRESSED);
        assert!(!shedding.may_request());
        run_period(&mut shedding, 12, counts(0, 0, 0));

        for _ in 0..5 {
            assert!(shedding.may_request());
            shedding.on_request();
            shedding.on_piece(false);
            for _ in 0..UPLOADS_PER_PIECE {
                assert!(!shedding.may_request());
                shedding.on_upload();
            }
        }
    }

    #[test]
    fn member_with_few_partners_never_makes_way() {
        let mut shedding = Shedding::default();
        for _ in 0..100 {
            run_period(&mut shedding, PARTNERS_MIN - 1, PRESSED);
            assert!(shedding.is_shed() && shedding.feeding() == Feeding::Fed);
        }
    }
}
