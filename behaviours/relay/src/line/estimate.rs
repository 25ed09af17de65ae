//! Turns acknowledged bytes into an estimate of the line's rate.
//!
//! A *sample* covers a second of traffic, or one burst. Its rate is always a lower bound. It is the
//! line's rate if frames waited throughout, and if the line was the reason:
//!
//! | evidence | meaning |
//! |---|---|
//! | the pace held the frames back, and each queue ended when it fell | confirmed |
//! | the line had a queue, and the pace did not hold the frames back | confirmed |
//! | several paths had a backlog with a queue or heavy loss, and no limit caused it | unconfirmed |
//!
//! A queue that lasts although the pace falls belongs to another user of the line, and says nothing
//! about its rate.

use std::time::Duration;

use opus_core::Time;

/// Shortest and longest sample of lasting traffic.
const SAMPLE_TIME_MIN: Duration = Duration::from_secs(1);
const SAMPLE_TIME_MAX: Duration = Duration::from_secs(4);
/// Reports per link that a sample needs, because each acknowledges whole frames.
const REPORTS_MIN: u32 = 5;
/// Smallest burst that gives a sample. Modems let about an eighth of this pass at any rate.
const BURST_BYTES_MIN: u64 = 256 << 10;
/// A pause of this length ends a burst.
const PAUSE: Duration = Duration::from_millis(300);
/// Largest frame on the wire. A sample may exceed the pace by this much.
const FRAME_BYTES: u64 = 70_000;
/// Below this many bytes per second, a few late reports of 32 KiB are a fifth of a sample.
const COARSE_RATE: u64 = 512 << 10;
/// The slowest line that is expected, bytes per second.
pub(super) const LINE_MIN: u64 = 100_000;
/// Loose samples in a row that it takes to lower the estimate by less than half.
const LOW_SAMPLES_MIN: u8 = 4;
/// A sample belongs to a queue that the pace ended this recently.
const CUT_MEMORY: Duration = Duration::from_secs(5);
/// Time for which unconfirmed samples cannot lower a confirmed estimate.
const CONFIRMED_FOR: Duration = Duration::from_secs(300);
/// Time for which the line counts as full after such a sample.
const FULL_FOR: Duration = Duration::from_secs(3);

/// What a node knows about the rate of its uplink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LineEstimate {
    /// Bytes per second on the wire; 0 if nothing is known.
    pub bytes_per_s: u64,
    /// Whether the line was full at this rate. Otherwise it carries at least as much.
    pub is_measured: bool,
    /// The time of the last sample that supports it.
    pub at: Time,
    /// Its age at that time, if it comes from an earlier run of the node.
    earlier: Duration,
}

impl LineEstimate {
    /// An estimate from an earlier run of the node, which was made `age` before this run.
    pub fn stored(bytes_per_s: u64, is_measured: bool, age: Duration) -> Self {
        Self {
            bytes_per_s: bytes_per_s.min(u32::MAX.into()),
            is_measured: is_measured && bytes_per_s > 0,
            at: Time::ZERO,
            earlier: age,
        }
    }

    /// The time since the last sample that supports it.
    pub fn age(self, now: Time) -> Duration {
        (now - self.at).saturating_add(self.earlier)
    }
}

/// The state of the line when a report arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) acked: u64,
    /// Number of links that carry frames.
    pub(super) links: usize,
    /// Number of links for which frames wait.
    pub(super) waiting: usize,
    /// Whether frames wait for the reporting link.
    pub(super) has_backlog: bool,
    pub(super) is_congested: bool,
    pub(super) is_limited: bool,
    pub(super) other_rate: u64,
    pub(super) pace: Option<u64>,
}

/// The estimate, and the sample in progress.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    estimate: LineEstimate,
    sample: RateSample,
    /// When the last report left nothing in flight, unless frames have followed.
    drained_at: Option<Time>,
    /// The rate of the last sample, and its end.
    latest: u64,
    latest_at: Time,
    /// All acknowledged bytes.
    acked: u64,
    other: OtherRate,
    low_samples: LowSamples,
    earlier: EarlierRate,
    /// Whether the last report found a backlog, or other traffic reaches the pace.
    has_demand: bool,
    /// The rate of the last sample, if the line was full.
    full_rate: Option<u64>,
    /// The highest rate that the last measurement allows; 0 if there was none.
    measured_rate: u64,
    confirmed_until: Time,
    full_until: Time,
    cut_at: Option<Time>,
}

/// Loose samples in a row that lay far below the estimate.
#[derive(Debug, Default)]
struct LowSamples {
    count: u8,
    best_rate: u64,
}

/// The estimate before it fell without certain evidence.
#[derive(Debug, Default)]
struct EarlierRate {
    rate: u64,
    kept_until: Time,
}

/// The rate of the traffic without reports.
#[derive(Debug, Default)]
struct OtherRate {
    latest: u64,
    /// When the line last had no queue.
    calm: u64,
}

/// Sums over the reports of one sample.
#[derive(Debug, Default)]
struct RateSample {
    since: Option<Time>,
    /// Whether nothing was in flight at its start.
    is_burst: bool,
    /// Bytes and duration of the sample that this one continues.
    previous_bytes: u64,
    previous_time: Duration,
    bytes: u64,
    reports: u32,
    backlogged: u32,
    congested: u32,
    shared: u32,
    /// Time after reports that found neither a backlog nor a queue, and the last such report.
    idle: Duration,
    idle_since: Option<Time>,
    /// Sum of the paces, and the number of reports that had one.
    pace_sum: u64,
    paced_reports: u64,
    is_limited: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    LowerBound,
    Unconfirmed,
    Confirmed,
    /// The queue lasted throughout, so no second sample is needed.
    Certain,
}

impl Estimator {
    pub(super) fn restored(estimate: LineEstimate) -> Self {
        Self {
            estimate,
            measured_rate: u64::from(estimate.is_measured) * estimate.bytes_per_s,
            ..Self::default()
        }
    }

    pub(super) const fn estimate(&self) -> LineEstimate {
        self.estimate
    }

    pub(super) fn is_full(&self, now: Time) -> bool {
        now < self.full_until
    }

    pub(super) const fn has_demand(&self) -> bool {
        self.has_demand
    }

    /// The rate at which single packets probably leave. Another user's upload lowers the estimate,
    /// and must not make its own queue look like a few slow packets.
    pub(super) fn packet_rate(&self, now: Time) -> u64 {
        let EarlierRate { rate, kept_until } = self.earlier;
        let earlier = if now < kept_until { rate } else { 0 };
        self.estimate.bytes_per_s.max(earlier)
    }

    pub(super) const fn was_measured(&self) -> bool {
        self.measured_rate > 0
    }

    pub(super) const fn acked(&self) -> u64 {
        self.acked
    }

    pub(super) const fn other_rate(&self) -> u64 {
        self.other.latest
    }

    /// The rate that the line has carried just now; 0 if it is unknown.
    pub(super) fn recent_rate(&self, now: Time) -> u64 {
        let elapsed = self.sample.since.map(|since| now - since);
        let running = elapsed
            .filter(|time| *time >= PAUSE)
            .map(|time| rate(self.sample.bytes, time));
        self.latest.max(running.unwrap_or(0))
    }

    pub(super) const fn on_cut(&mut self, now: Time) {
        self.cut_at = Some(now);
    }

    /// Whether the line has had a queue after `since`, but has not been measured.
    pub(super) fn is_unsettled(&self, since: Time) -> bool {
        let is_measured = self.estimate.is_measured && self.estimate.at > since;
        self.cut_at.is_some_and(|at| at > since) && !is_measured
    }

    pub(super) fn doubt(&mut self, now: Time) {
        // An old sample may come from much lighter traffic.
        if self.latest > 0 && now - self.latest_at <= SAMPLE_TIME_MAX {
            // A line that has just shrunk delays the reports that would end the running sample.
            let elapsed = self.sample.since.map(|since| now - since);
            let overdue = elapsed.filter(|time| *time >= SAMPLE_TIME_MIN && self.sample.bytes > 0);
            let running = overdue.map_or(u64::MAX, |time| rate(self.sample.bytes, time));
            self.measure(now, self.latest.min(running));

            // Late reports make the running sample too low, so a rise to `latest` stays measured.
            self.measured_rate = self.latest;
        }
    }

    /// Drops the running sample, which would otherwise span the pause that follows.
    pub(super) fn on_idle(&mut self) {
        self.sample = RateSample::default();
    }

    pub(super) fn on_written(&mut self, now: Time) {
        let has_paused = self.drained_at.take().is_some_and(|at| now - at >= PAUSE);
        if has_paused || self.sample.since.is_none() {
            self.sample = RateSample {
                since: Some(now),
                is_burst: true,
                ..RateSample::default()
            };
        }
    }

    /// Adds a report. `drained`: the link's round trip, if nothing remains in flight on any link.
    pub(super) fn on_acked(&mut self, now: Time, seen: Observation, drained: Option<Duration>) {
        self.acked += seen.acked;
        self.other.latest = seen.other_rate;
        self.has_demand = seen.has_backlog;
        self.drained_at = drained.map(|_| now);

        let sample = &mut self.sample;
        let elapsed = now - *sample.since.get_or_insert(now);
        sample.add(now, &seen);

        let needed = REPORTS_MIN.saturating_mul(u32::try_from(seen.links).unwrap_or(u32::MAX));
        let is_long =
            elapsed >= SAMPLE_TIME_MIN && (sample.reports >= needed || elapsed >= SAMPLE_TIME_MAX);
        let time = match drained {
            // The last report took a round trip in which the line was idle.
            Some(round_trip) if sample.is_burst && sample.bytes >= BURST_BYTES_MIN => {
                elapsed.saturating_sub(round_trip.min(elapsed / 3))
            }
            _ if is_long => elapsed,
            _ => return,
        };

        let sample = std::mem::take(sample);
        if drained.is_none() {
            self.sample.since = Some(now);
            self.sample.previous_bytes = sample.bytes;
            self.sample.previous_time = time;
        }

        let evidence = self.judge(now, &sample, time, &seen);
        let mut carried = rate(sample.bytes, time) + seen.other_rate;
        if carried < COARSE_RATE && sample.backlogged * 4 >= sample.reports {
            // A backlog delays reports into the next sample. Only the mean of both proves a rise.
            let mean = rate(
                sample.previous_bytes + sample.bytes,
                sample.previous_time + time,
            );
            carried = carried.min(self.estimate.bytes_per_s.max(mean + seen.other_rate));
        }

        if evidence == Evidence::LowerBound {
            self.conclude(now, carried, evidence);
        } else if evidence < Evidence::Certain || sample.is_burst || sample.idle > time / 10 {
            self.conclude_loosely(now, carried, evidence);
        } else {
            self.low_samples = LowSamples::default();
            self.conclude(now, carried, evidence);
        }

        let is_held_back = evidence > Evidence::LowerBound || sample.is_congested();
        if is_long && sample.is_backlogged() && is_held_back {
            self.full_until = now + FULL_FOR;
        }
    }

    /// Takes a sample of traffic that has no reports, unless frames are measured.
    pub(super) fn on_other(&mut self, now: Time, seen: Observation) {
        self.other.latest = seen.other_rate;
        let is_running = self
            .sample
            .since
            .is_some_and(|at| now - at < 2 * SAMPLE_TIME_MIN);
        if is_running && self.sample.bytes >= seen.other_rate / 4 {
            return;
        }

        let pace = seen.pace.unwrap_or(u64::MAX / 4);
        self.has_demand = seen.other_rate >= pace / 4 * 3;
        if !seen.is_congested {
            self.other.calm = seen.other_rate;
        } else if now - self.latest_at > SAMPLE_TIME_MAX {
            self.other.calm = 0;
        }

        // Nothing shows whether this traffic waits. A queue is its own only if both rose together.
        let has_risen = seen.other_rate >= LINE_MIN.max(self.other.calm / 4 * 5);
        let is_unpaced = seen.pace.is_none() || seen.other_rate > 2 * pace;
        let evidence = if seen.is_congested && has_risen && is_unpaced {
            Evidence::Unconfirmed
        } else {
            Evidence::LowerBound
        };
        self.conclude(now, seen.other_rate, evidence);
    }

    fn judge(
        &self,
        now: Time,
        sample: &RateSample,
        time: Duration,
        seen: &Observation,
    ) -> Evidence {
        let total = rate(sample.bytes, time) + seen.other_rate;
        let surely = rate(sample.bytes.saturating_sub(FRAME_BYTES), time);
        let pace = sample.pace_sum.checked_div(sample.paced_reports);
        let is_paced = pace.is_some_and(|pace| total >= pace / 10 * 7 && surely <= pace / 10 * 13);
        let has_cut = self.cut_at.is_some_and(|at| now - at <= CUT_MEMORY);
        // Another user of the line would keep its queue standing, and take much of its rate.
        let is_alone = sample.congested * 5 <= sample.reports * 2
            || total >= self.estimate.bytes_per_s / 5 * 4;

        // A pause brings no reports, so their counts do not show it.
        if !sample.is_backlogged() || sample.idle > time / 4 {
            Evidence::LowerBound
        } else if is_paced && has_cut && is_alone {
            Evidence::Confirmed
        } else if is_paced {
            Evidence::LowerBound
        } else if sample.congested * 5 >= sample.reports * 4 {
            Evidence::Certain
        } else if sample.is_congested() {
            Evidence::Confirmed
        } else if sample.shared * 2 >= sample.reports
            && !sample.is_limited
            && time >= SAMPLE_TIME_MIN
        {
            Evidence::Unconfirmed
        } else {
            Evidence::LowerBound
        }
    }

    /// Handles a sample in which a full line may have been idle for half of the time: while frames
    /// were on their way, or after a cut of the pace.
    fn conclude_loosely(&mut self, now: Time, rate: u64, evidence: Evidence) {
        let known = self.estimate.bytes_per_s;
        let LowSamples { count, best_rate } = std::mem::take(&mut self.low_samples);
        if rate >= known / 8 * 7 {
            self.conclude(now, rate.max(known), evidence);
        } else if rate < known / 2 {
            self.earlier = EarlierRate {
                rate: self.packet_rate(now),
                kept_until: now + CONFIRMED_FOR,
            };
            self.conclude(now, rate, evidence);
        } else if count + 1 < LOW_SAMPLES_MIN {
            self.low_samples = LowSamples {
                count: count + 1,
                best_rate: best_rate.max(rate),
            };
        } else {
            self.full_rate = Some(rate);
            self.conclude(now, best_rate.max(rate), evidence);
        }
    }

    fn conclude(&mut self, now: Time, rate: u64, evidence: Evidence) {
        self.latest = rate;
        self.latest_at = now;
        if evidence == Evidence::Certain {
            self.earlier.rate = 0;
        }

        let is_full = evidence > Evidence::LowerBound;
        let before = std::mem::replace(&mut self.full_rate, is_full.then_some(rate));
        // One sample may span the start of a queue, or a transport's slow start.
        let full_rate = match (evidence, before) {
            (Evidence::Certain, None) => Some(rate),
            (Evidence::Certain, Some(before)) if before > 2 * rate => Some(rate),
            (Evidence::LowerBound, _) | (_, None) => None,
            (_, Some(before)) => Some(rate.max(before)),
        };

        let is_trusted = evidence >= Evidence::Confirmed || self.confirmed_until <= now;
        if let Some(full_rate) = full_rate.filter(|_| is_trusted) {
            self.measure(now, full_rate);
            if evidence >= Evidence::Confirmed {
                self.confirmed_until = now + CONFIRMED_FOR;
            }
        } else if rate > self.estimate.bytes_per_s {
            // On a slow line, one burst that the modem lets pass is a quarter of a sample or more.
            let margin = (self.measured_rate / 4).max(FRAME_BYTES);
            let is_near = rate <= self.measured_rate + margin;
            self.estimate = LineEstimate {
                bytes_per_s: rate,
                is_measured: self.estimate.is_measured && is_near,
                at: now,
                earlier: Duration::ZERO,
            };
        }
    }

    fn measure(&mut self, now: Time, bytes_per_s: u64) {
        self.measured_rate = bytes_per_s;
        self.estimate = LineEstimate {
            bytes_per_s: bytes_per_s.max(1),
            is_measured: true,
            at: now,
            earlier: Duration::ZERO,
        };
    }
}

impl RateSample {
    fn add(&mut self, now: Time, seen: &Observation) {
        self.idle += self.idle_since.map_or(Duration::ZERO, |since| now - since);
        self.idle_since = (!seen.has_backlog && !seen.is_congested).then_some(now);
        self.bytes += seen.acked;
        self.reports += 1;
        self.backlogged += u32::from(seen.has_backlog);
        self.shared += u32::from(seen.waiting > 1);
        self.congested += u32::from(seen.is_congested);
        self.is_limited |= seen.is_limited;
        if let Some(pace) = seen.pace {
            self.pace_sum += pace;
            self.paced_reports += 1;
        }
    }

    const fn is_backlogged(&self) -> bool {
        self.backlogged * 5 >= self.reports * 3
    }

    const fn is_congested(&self) -> bool {
        self.congested * 2 >= self.reports
    }
}

/// Bytes per second. A time below a millisecond counts as one.
pub(super) fn rate(bytes: u64, time: Duration) -> u64 {
    let rate = u128::from(bytes) * 1_000_000 / time.as_micros().max(1_000);
    u64::try_from(rate).unwrap_or(u64::MAX).min(u32::MAX.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: u64 = 1_000_000;

    /// The estimator of a measured line after loose samples with these rates.
    fn after_loose_samples(rates: &[u64]) -> Estimator {
        let mut estimator = Estimator::restored(LineEstimate::stored(LINE, true, Duration::ZERO));
        for &rate in rates {
            estimator.conclude_loosely(Time::ZERO, rate, Evidence::Confirmed);
        }
        estimator
    }

    #[test]
    fn four_low_samples_in_a_row_lower_the_estimate_to_their_best() {
        let estimate = |rates: &[u64]| after_loose_samples(rates).estimate().bytes_per_s;

        assert_eq!(estimate(&[600_000, 700_000, 600_000]), LINE);
        assert_eq!(estimate(&[600_000, 700_000, LINE, 600_000, 600_000]), LINE);
        assert_eq!(estimate(&[600_000, 700_000, 600_000, 600_000]), 700_000);
    }

    /// A report of `acked` bytes on a line without a queue.
    fn calm(acked: u64) -> Observation {
        Observation {
            acked,
            links: 0,
            waiting: 0,
            has_backlog: false,
            is_congested: false,
            is_limited: false,
            other_rate: 0,
            pace: None,
        }
    }

    #[test]
    fn late_reports_correct_a_doubt_but_do_not_end_it() {
        let mut estimator = Estimator::default();
        estimator.on_written(Time::ZERO);
        estimator.on_acked(Time::from_secs(1), calm(400_000), None);
        estimator.on_acked(Time::from_millis(1_500), calm(80_000), None);
        estimator.doubt(Time::from_secs(2));
        assert_eq!(estimator.estimate().bytes_per_s, 80_000);

        estimator.on_acked(Time::from_secs(3), calm(170_000), None);
        let estimate = estimator.estimate();
        assert_eq!(
            (estimate.bytes_per_s, estimate.is_measured),
            (125_000, true)
        );

        estimator.on_acked(Time::from_secs(4), calm(600_000), None);
        assert!(!estimator.estimate().is_measured);
    }

    #[test]
    fn burst_leaves_a_slow_line_measured() {
        for (rate, is_measured) in [(147_000, true), (200_000, false)] {
            let stored = LineEstimate::stored(110_000, true, Duration::ZERO);
            let mut estimator = Estimator::restored(stored);
            estimator.conclude(Time::ZERO, rate, Evidence::LowerBound);

            assert_eq!(estimator.estimate().is_measured, is_measured);
        }
    }

    #[test]
    fn sample_does_not_span_an_idle_time() {
        let mut estimator = Estimator::default();
        estimator.on_written(Time::ZERO);
        estimator.on_acked(Time::from_millis(500), calm(10_000), None);
        estimator.on_idle();

        estimator.on_written(Time::from_secs(15));
        estimator.on_acked(Time::from_secs(16), calm(125_000), None);
        assert_eq!(estimator.estimate().bytes_per_s, 125_000);
    }

    #[test]
    fn packets_keep_their_rate_for_a_while_after_an_uncertain_fall() {
        let estimator = after_loose_samples(&[200_000, 200_000]);

        assert_eq!(estimator.packet_rate(Time::ZERO), LINE);
        assert_eq!(estimator.packet_rate(Time::ZERO + CONFIRMED_FOR), 200_000);
    }
}
