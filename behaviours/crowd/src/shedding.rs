//! Notices when the partners lack the upload to feed this node a stream, and makes way.
//!
//! If all members kept asking, each would get a part of every segment, which no player can use.
//! While members are *pressed*, the last ones by [`Rank`] therefore give up the stream. They then
//! *assist*: they fetch a few rare pieces, and pass each on several times.

use std::time::Duration;

use opus_core::{Backoff, Rng, Time};
use rand::RngExt;

use crate::{rank::Rank, wire::Feeding};

/// The period of a verdict: one segment of a video.
const PERIOD: Duration = Duration::from_secs(2);
/// A piece is missed at its deadline, so losses reflect the load of up to this many periods ago.
const LAG_PERIODS: usize = 4;
/// Periods for which a member states that it was pressed. Near the limit, that is sporadic.
const PRESSED_PERIODS: u32 = 8;
/// Pressure rises by 1 in a pressed period, and otherwise falls by a half. No member makes way
/// below the minimum.
const PRESSURE_MIN: f64 = 2.0;
const PRESSURE_MAX: f64 = 30.0;
/// The last members make way: this part of them, times the share of pieces that they lose.
const SHED_PER_LOSS: f64 = 0.25;
/// From this pressure on, the last members seem unwilling, and each period adds a part of the rest.
const PRESSURE_STUBBORN: f64 = 12.0;
const SHED_PER_PERIOD: f64 = 0.02;
/// The shortest time of assisting. It doubles with each failed return.
const ABSENCE: Backoff = Backoff::from_secs(15, 120);
/// Pressed partners delay a return by at most this, since their own lines may be the cause.
const RETURN_DELAY_MAX: Duration = Duration::from_secs(120);
/// Periods that complete a return.
const RETURN_PERIODS: usize = 2 * LAG_PERIODS;
/// An assistant uploads this many pieces for each one that it fetches, beyond one in each period.
const UPLOADS_PER_PIECE: i32 = 2;
const CREDIT_MAX: i32 = 4;

/// The counts of the current period, and the verdicts so far.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    since: Time,
    counts: PieceCounts,
    stage: Stage,
    pressure: f64,
    /// [`Rank::lead`] in the last periods, newest first.
    leads: [f64; LAG_PERIODS],
    /// Periods until the member stops counting as pressed, and as short of pieces.
    pressed_periods: u32,
    short_periods: usize,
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
        periods: usize,
    },
}

#[derive(Clone, Copy, Debug, Default)]
struct PieceCounts {
    received: u32,
    /// Received pieces that had used most of their time.
    late: u32,
    missed: u32,
    /// Refusals and slow answers.
    refused: u32,
}

impl PieceCounts {
    /// Refusals are normal, unless pieces are lost too.
    const fn is_short(self) -> bool {
        self.refused > 0 && (self.received == 0 || self.missed > self.received / 20)
    }

    /// Whether the partners refuse much, and pieces are late or lost.
    const fn is_pressed(self) -> bool {
        self.refused > self.received / 5 && (self.is_short() || self.late > self.received / 20)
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

    /// A partner that overrates its line answers slowly instead of refusing.
    pub(crate) const fn on_slow_answer(&mut self) {
        self.counts.refused = self.counts.refused.saturating_add(1);
    }

    pub(crate) fn on_piece(&mut self, is_late: bool) {
        self.counts.received = self.counts.received.saturating_add(1);
        self.counts.late = self.counts.late.saturating_add(is_late.into());

        // Its request has paid for one upload.
        self.add_credit(1 - UPLOADS_PER_PIECE);
    }

    pub(crate) fn on_upload(&mut self) {
        self.add_credit(1);
    }

    pub(crate) fn on_missed(&mut self, count: u64) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.counts.missed = self.counts.missed.saturating_add(count);
    }

    pub(crate) const fn feeding(&self) -> Feeding {
        match self.stage {
            Stage::Fed if self.pressed_periods > 0 => Feeding::Pressed,
            Stage::Fed => Feeding::Fed,
            Stage::Assisting { .. } => Feeding::Assisting,
            Stage::Returning { .. } => Feeding::Returning,
        }
    }

    pub(crate) const fn is_shed(&self) -> bool {
        self.short_periods > 0 || !matches!(self.stage, Stage::Fed)
    }

    pub(crate) const fn is_assisting(&self) -> bool {
        matches!(self.stage, Stage::Assisting { .. })
    }

    pub(crate) const fn may_request(&self) -> bool {
        !matches!(self.stage, Stage::Assisting { credit: ..=0, .. })
    }

    /// Ends the period if it is over, and returns whether it was.
    pub(crate) fn review(&mut self, now: Time, rank: Rank, rng: &mut Rng) -> bool {
        if now < self.since + PERIOD {
            return false;
        }
        let counts = std::mem::take(&mut self.counts);
        self.since = now;
        self.record(counts, rank);

        let return_delay = u32::from(rank.is_contested) * RETURN_DELAY_MAX;
        self.stage = match self.stage {
            _ if rank.is_among_few() => Stage::Fed,
            Stage::Fed if self.is_in_the_way(counts, rank) => self.make_way(now, rng),
            Stage::Assisting { until, credit } if now < until + return_delay => Stage::Assisting {
                until,
                credit: credit.max((credit + UPLOADS_PER_PIECE).min(1)),
            },
            Stage::Assisting { .. } => Stage::Returning { periods: 1 },
            Stage::Returning { periods } if periods > LAG_PERIODS && counts.is_pressed() => {
                self.make_way(now, rng)
            }
            Stage::Returning { periods } if periods < RETURN_PERIODS => Stage::Returning {
                periods: periods + 1,
            },
            Stage::Fed | Stage::Returning { .. } => Stage::Fed,
        };
        true
    }

    fn record(&mut self, counts: PieceCounts, rank: Rank) {
        self.leads.rotate_right(1);
        self.leads[0] = rank.lead();

        let is_short = counts.is_short() || (counts.missed > 0 && rank.is_contested);
        self.short_periods = if is_short {
            LAG_PERIODS
        } else {
            self.short_periods.saturating_sub(1)
        };

        if counts.is_pressed() {
            self.pressed_periods = PRESSED_PERIODS;
            self.pressure = PRESSURE_MAX.min(self.pressure + 1.0);
        } else {
            self.pressed_periods = self.pressed_periods.saturating_sub(1);
            self.pressure = (self.pressure - 0.5).max(0.0);
        }
        if self.feeding() == Feeding::Fed {
            (self.pressure, self.absences) = (0.0, 0);
        }
    }

    /// Whether this member loses pieces, presses others, and was among the last when these pieces
    /// spread. By its present rank, it would follow those whose absence has had no effect yet.
    fn is_in_the_way(&self, counts: PieceCounts, rank: Rank) -> bool {
        let is_failing = counts.is_pressed() && counts.missed > 0 && self.pressure >= PRESSURE_MIN;
        let shed = SHED_PER_LOSS * counts.missed_share()
            + SHED_PER_PERIOD * (self.pressure - PRESSURE_STUBBORN).max(0.0);

        is_failing && rank.is_contested && self.leads.iter().all(|&lead| lead <= shed)
    }

    fn make_way(&mut self, now: Time, rng: &mut Rng) -> Stage {
        let shortest = ABSENCE.nth(self.absences);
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
    const LAST: Rank = Rank {
        ahead: 11,
        behind: 0,
        is_contested: true,
    };
    const UNCONTESTED: Rank = Rank {
        is_contested: false,
        ..LAST
    };
    const SERVED: PieceCounts = counts(30, 0, 2);

    const fn counts(received: u32, missed: u32, refused: u32) -> PieceCounts {
        PieceCounts {
            received,
            late: 0,
            missed,
            refused,
        }
    }

    fn run_period(shedding: &mut Shedding, rank: Rank, counts: PieceCounts) {
        shedding.counts = counts;
        let now = shedding.since + PERIOD;
        assert!(shedding.review(now, rank, &mut Seed::new(1).rng()));
    }

    /// Repeats `counts` until the stage changes, and returns the number of periods.
    fn run_stage(shedding: &mut Shedding, rank: Rank, counts: PieceCounts) -> Option<usize> {
        let before = std::mem::discriminant(&shedding.stage);
        (1..200).find(|_| {
            run_period(shedding, rank, counts);
            std::mem::discriminant(&shedding.stage) != before
        })
    }

    #[test]
    fn only_losses_with_refusals_count_as_shed() {
        let is_shed = |counts| {
            let mut shedding = Shedding::default();
            run_period(&mut shedding, UNCONTESTED, counts);
            shedding.is_shed()
        };

        assert!(!is_shed(counts(30, 0, 50)));
        assert!(!is_shed(counts(10, 20, 0)));
        assert!(!is_shed(counts(0, 0, 0)));
        assert!(is_shed(PRESSED));
        assert!(is_shed(counts(0, 0, 50)));
    }

    #[test]
    fn last_member_makes_way_first_and_feeders_never() {
        let periods = [0, 3, 9].map(|behind| {
            let rank = Rank {
                ahead: 11 - behind,
                behind,
                ..LAST
            };
            run_stage(&mut Shedding::default(), rank, PRESSED)
        });
        assert_eq!(periods, [Some(2), Some(18), None]);
    }

    #[test]
    fn member_awaits_the_effect_of_earlier_departures() {
        let mut shedding = Shedding::default();
        for _ in 0..5 {
            run_period(&mut shedding, Rank { behind: 9, ..LAST }, PRESSED);
        }
        assert_eq!(run_stage(&mut shedding, LAST, PRESSED), Some(LAG_PERIODS));
    }

    #[test]
    fn member_that_presses_no_other_one_stays() {
        assert_eq!(
            run_stage(&mut Shedding::default(), UNCONTESTED, PRESSED),
            None
        );
    }

    #[test]
    fn pressed_partners_delay_a_return_for_a_limited_time() {
        let mut shedding = Shedding::default();
        run_stage(&mut shedding, LAST, PRESSED);
        let periods = run_stage(&mut shedding, LAST, counts(1, 13, 0)).unwrap();
        assert!((68..=75).contains(&periods), "{periods}");
    }

    #[test]
    fn failed_return_doubles_the_absence_and_a_good_one_ends_it() {
        let mut shedding = Shedding::default();
        run_stage(&mut shedding, LAST, PRESSED);
        let first = run_stage(&mut shedding, UNCONTESTED, counts(1, 13, 0)).unwrap();
        assert!((8..=15).contains(&first), "{first}");
        assert_eq!(shedding.feeding(), Feeding::Returning);

        assert_eq!(
            run_stage(&mut shedding, LAST, PRESSED),
            Some(LAG_PERIODS + 1)
        );
        let second = run_stage(&mut shedding, UNCONTESTED, counts(1, 13, 0)).unwrap();
        assert!(second >= 15 && shedding.is_shed());

        assert_eq!(run_stage(&mut shedding, LAST, SERVED), Some(RETURN_PERIODS));
        assert!(!shedding.is_shed());
    }

    #[test]
    fn assistant_fetches_one_piece_for_two_uploads() {
        let mut shedding = Shedding::default();
        run_stage(&mut shedding, LAST, PRESSED);
        assert!(!shedding.may_request());
        run_period(&mut shedding, LAST, counts(0, 0, 0));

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
            run_period(&mut shedding, Rank { ahead: 2, ..LAST }, PRESSED);
            assert!(shedding.is_shed() && !shedding.is_assisting());
        }
    }
}
