//! Delay statistics and liveness of a link.
//!
//! Round-trip times are counted in a fixed-size histogram with 16 bins per octave, so percentiles
//! are accurate to about 3 %. Two histograms rotate every minute, and estimates use both.
//!
//! The retransmission timeout (RTO) is the 99th percentile plus 2 ms. A probe that is late enough
//! to have been retransmitted counts as lost, not as delay. A link is *suspect* after one RTO
//! without a reply to a request, and *down* after three.

use std::time::Duration;

use opus_core::Time;

/// Rotation period of the histograms. Four pairs per second give 480 samples, enough for a 99th
/// percentile.
const ROTATION: Duration = Duration::from_secs(60);

/// Bins per octave.
const BINS_PER_OCTAVE: u32 = 16;

/// Maximum round-trip time: 5 s, as on the wire.
const RTT_US_MAX: u32 = 5_000_000;

/// Bins up to [`RTT_US_MAX`]: 16 exact ones, then 16 per octave.
const BINS: usize = 16 * (23 - 4 + 1);

/// Margin of the RTO above the 99th percentile.
const RTO_MARGIN: Duration = Duration::from_millis(2);

/// Slack for short links. It is below the 25 ms or more that QUIC waits before it retransmits a
/// tail packet.
const SLACK_SHORT: Duration = Duration::from_millis(10);

/// RTO before the first reply: 1 s, as in TCP (RFC 6298).
pub(crate) const RTO_FIRST: Duration = Duration::from_secs(1);

/// Silent RTOs after which a link is down.
const DOWN_AFTER: u32 = 3;

/// Delay statistics of a link in microseconds. The mean and both percentiles are at least the
/// minimum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quantiles {
    /// Minimum.
    pub min_us: u32,
    /// Mean.
    pub mean_us: u32,
    /// 95th percentile.
    pub p95_us: u32,
    /// 99th percentile.
    pub p99_us: u32,
}

impl Quantiles {
    /// Restores the order of the values and limits them to 5 s.
    #[must_use]
    pub fn clamped(self) -> Self {
        let least_us = self.min_us.min(RTT_US_MAX);
        let p95_us = self.p95_us.clamp(least_us, RTT_US_MAX);
        Self {
            min_us: least_us,
            mean_us: self.mean_us.clamp(least_us, RTT_US_MAX),
            p95_us,
            p99_us: self.p99_us.clamp(p95_us, RTT_US_MAX),
        }
    }

    /// The retransmission timeout for these round-trip times: the 99th percentile plus 2 ms.
    pub fn rto(&self) -> Duration {
        Duration::from_micros(self.p99_us.into()) + RTO_MARGIN
    }

    /// Permitted one-way delay above the minimum. Beyond it, the reply arrives after the RTO.
    ///
    /// Except on short links, the slack is less than a round trip, which is the minimum cost of a
    /// retransmission on a stream. If retransmitted probes counted as in time, they would inflate
    /// the RTO and keep counting.
    pub fn slack(&self) -> Duration {
        let min = Duration::from_micros(self.min_us.into());
        let before_again = (min * 3 / 4).max(SLACK_SHORT);
        self.rto().saturating_sub(min).min(before_again)
    }

    /// One-way delays, assuming a symmetric link.
    #[must_use]
    pub const fn halved(self) -> Self {
        Self {
            min_us: self.min_us / 2,
            mean_us: self.mean_us / 2,
            p95_us: self.p95_us / 2,
            p99_us: self.p99_us / 2,
        }
    }
}

/// Round-trip times of one link over the last one to two minutes.
#[derive(Clone, Debug, Default)]
pub struct Delays {
    current: Histogram,
    /// The previous period.
    previous: Histogram,
    rotated_at: Time,
}

#[derive(Clone, Debug, Default)]
struct Histogram {
    min_us: u32,
    max_us: u32,
    sum_us: u64,
    count: u32,
    /// [`BINS`] counters; empty before the first sample.
    bins: Box<[u16]>,
}

impl Delays {
    /// Records a round trip.
    pub fn count(&mut self, now: Time, rtt: Duration) {
        if now.since(self.rotated_at) >= ROTATION {
            let idle = now.since(self.rotated_at) >= 2 * ROTATION;
            let filled = std::mem::take(&mut self.current);
            self.previous = if idle { Histogram::default() } else { filled };
            self.rotated_at = now;
        }
        let rtt_us = u32::try_from(rtt.as_micros()).unwrap_or(RTT_US_MAX);
        self.current.add(rtt_us.clamp(1, RTT_US_MAX));
    }

    /// Current statistics; `None` without samples.
    pub fn quantiles(&self) -> Option<Quantiles> {
        let both = [&self.current, &self.previous];
        let nonempty = both.iter().filter(|counts| counts.count > 0);
        let least_us = nonempty.map(|counts| counts.min_us).min()?;
        let count: u32 = both.iter().map(|counts| counts.count).sum();
        let sum_us: u64 = both.iter().map(|counts| counts.sum_us).sum();
        let mean_us = u32::try_from(sum_us / u64::from(count)).unwrap_or(RTT_US_MAX);
        let max_us = self.current.max_us.max(self.previous.max_us);
        let of = |percent| self.percentile(count, percent).min(max_us);
        let (p95_us, p99_us) = (of(95), of(99));
        let quantiles = Quantiles {
            min_us: least_us,
            mean_us,
            p95_us,
            p99_us,
        };
        Some(quantiles.clamped())
    }

    /// The retransmission timeout; 1 s without samples.
    pub fn rto(&self) -> Duration {
        self.quantiles().as_ref().map_or(RTO_FIRST, Quantiles::rto)
    }

    /// Upper edge of the bin that holds the nearest rank.
    fn percentile(&self, count: u32, percent: u32) -> u32 {
        let rank = (u64::from(count) * u64::from(percent)).div_ceil(100);
        let bins = [&self.current.bins, &self.previous.bins];
        let mut below = 0;
        for bin in 0..BINS {
            let in_bin = bins.iter().filter_map(|bins| bins.get(bin)).copied();
            below += in_bin.map(u64::from).sum::<u64>();
            if below >= rank {
                return end_us(bin);
            }
        }
        RTT_US_MAX
    }
}

impl Histogram {
    fn add(&mut self, rtt_us: u32) {
        if self.bins.is_empty() {
            self.bins = vec![0; BINS].into_boxed_slice();
            self.min_us = rtt_us;
        }
        let bin = bin_of(rtt_us);
        if self.bins[bin] == u16::MAX {
            self.halve();
        }
        self.bins[bin] += 1;
        self.count += 1;
        self.sum_us += u64::from(rtt_us);
        self.min_us = self.min_us.min(rtt_us);
        self.max_us = self.max_us.max(rtt_us);
    }

    /// Halves all counts when a bin is full, which preserves their proportions.
    fn halve(&mut self) {
        let before = u64::from(self.count);
        self.count = 0;
        for bin in &mut self.bins {
            *bin = bin.div_ceil(2);
            self.count += u32::from(*bin);
        }
        self.sum_us = self.sum_us / before.max(1) * u64::from(self.count);
    }
}

/// The bin of a round trip of at most [`RTT_US_MAX`].
fn bin_of(rtt_us: u32) -> usize {
    if rtt_us < BINS_PER_OCTAVE {
        return rtt_us as usize;
    }
    let octave = rtt_us.ilog2() - BINS_PER_OCTAVE.ilog2();
    (octave * BINS_PER_OCTAVE + (rtt_us >> octave)) as usize
}

/// The longest round-trip time in a bin.
fn end_us(bin: usize) -> u32 {
    let bin = u32::try_from(bin).expect("there are only a few hundred bins");
    if bin < BINS_PER_OCTAVE {
        return bin;
    }
    let octave = bin / BINS_PER_OCTAVE - 1;
    ((bin % BINS_PER_OCTAVE + BINS_PER_OCTAVE + 1) << octave) - 1
}

/// Whether a link still replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// No reply is overdue.
    #[default]
    Up,
    /// Silent for one RTO. Queued traffic should take another path.
    Suspect,
    /// Silent for three RTOs.
    Down,
}

/// Tracks how long a reply has been outstanding on a link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Silence {
    requested_at: Option<Time>,
    received_at: Option<Time>,
}

impl Silence {
    /// Records a request sent at `at`, which may lie in the past.
    pub fn on_request(&mut self, at: Time) {
        if self.received_at.is_none_or(|received_at| received_at <= at) {
            let first = self
                .requested_at
                .map_or(at, |requested_at| requested_at.min(at));
            self.requested_at = Some(first);
        }
    }

    /// Records any received traffic.
    pub fn on_receive(&mut self, now: Time) {
        self.requested_at = None;
        self.received_at = Some(now);
    }

    /// Liveness at `now`.
    pub fn liveness(&self, now: Time, rto: Duration) -> Liveness {
        let silent = self.requested_at.map_or(Duration::ZERO, |at| now.since(at));
        if silent >= rto * DOWN_AFTER {
            Liveness::Down
        } else if silent >= rto {
            Liveness::Suspect
        } else {
            Liveness::Up
        }
    }

    /// When the liveness changes next if the link stays silent.
    pub fn next(&self, now: Time, rto: Duration) -> Option<Time> {
        let requested_at = self.requested_at?;
        match self.liveness(now, rto) {
            Liveness::Up => Some(requested_at + rto),
            Liveness::Suspect => Some(requested_at + rto * DOWN_AFTER),
            Liveness::Down => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_round_trip_maps_to_its_bin() {
        let mut last = 0;
        for rtt_us in (0..2_000).chain((2_000..=RTT_US_MAX).step_by(31)) {
            let bin = bin_of(rtt_us);
            assert!(bin == last || bin == last + 1, "{rtt_us}: {last}, {bin}");
            assert!(bin < BINS && rtt_us <= end_us(bin), "{rtt_us}");
            assert!(bin == 0 || end_us(bin - 1) < rtt_us, "{rtt_us}");
            last = bin;
        }
    }

    #[test]
    fn statistics_match_known_samples() {
        let mut delays = Delays::default();
        assert_eq!((delays.quantiles(), delays.rto()), (None, RTO_FIRST));
        for ms in 1..=1_000 {
            delays.count(
                Time::from_millis(ms),
                Duration::from_micros(20_000 + 40 * ms),
            );
        }
        let known = delays.quantiles().unwrap();
        assert_eq!((known.min_us, known.mean_us), (20_040, 40_020));
        let near = |got: u32, right: f64| (f64::from(got) / right - 1.0).abs() < 0.04;
        assert!(near(known.p95_us, 58_000.0) && near(known.p99_us, 59_600.0));
        assert_eq!(
            delays.rto(),
            Duration::from_micros(known.p99_us.into()) + RTO_MARGIN
        );
    }

    #[test]
    fn slack_stays_below_the_cost_of_a_retransmission() {
        let slack = |least_us, p99_us| {
            let quantiles = Quantiles {
                min_us: least_us,
                p99_us,
                ..Quantiles::default()
            };
            quantiles.slack().as_micros()
        };
        assert_eq!(slack(40_000, 43_000), 5_000, "jitter and 2 ms");
        assert_eq!(slack(40_000, 90_000), 30_000, "less than a round trip");
        assert_eq!(slack(300, 60_000), 10_000, "less than a timeout");
        assert_eq!(slack(300, 400), 2_100);
    }

    #[test]
    fn samples_expire_within_two_minutes() {
        let mut delays = Delays::default();
        for second in 0..300 {
            let rtt_ms = if second < 60 { 10 } else { 90 };
            delays.count(Time::from_secs(second), Duration::from_millis(rtt_ms));
        }
        assert_eq!(delays.quantiles().unwrap().min_us, 90_000);
        delays.count(Time::from_secs(900), Duration::from_millis(30));
        assert_eq!(delays.quantiles().unwrap().mean_us, 30_000);
    }

    #[test]
    fn silence_starts_at_the_first_unanswered_request() {
        let rto = Duration::from_millis(20);
        let mut silence = Silence::default();
        let at = Time::from_millis;
        assert_eq!(silence.liveness(at(999), rto), Liveness::Up);
        silence.on_request(at(1_000));
        silence.on_request(at(1_015));
        assert_eq!(silence.next(at(1_001), rto), Some(at(1_020)));
        assert_eq!(silence.liveness(at(1_020), rto), Liveness::Suspect);
        assert_eq!(silence.next(at(1_020), rto), Some(at(1_060)));
        assert_eq!(silence.liveness(at(1_060), rto), Liveness::Down);
        assert_eq!(silence.next(at(1_060), rto), None);
        silence.on_receive(at(1_070));
        silence.on_request(at(1_065));
        assert_eq!(
            silence.liveness(at(2_000), rto),
            Liveness::Up,
            "the request predates the reply"
        );
        silence.on_request(at(1_990));
        silence.on_request(at(1_975));
        assert_eq!(silence.liveness(at(2_000), rto), Liveness::Suspect);
    }

    proptest! {
        #[test]
        fn quantiles_stay_ordered_for_any_input(
            rtts in proptest::collection::vec(any::<(u32, u32)>(), 1..200),
            repeated in 0..3_000_usize,
        ) {
            let mut delays = Delays::default();
            let mut now = Time::ZERO;
            let last = rtts[0];
            for (ms, rtt_us) in rtts.into_iter().chain(std::iter::repeat_n(last, repeated)) {
                now = now + Duration::from_millis(u64::from(ms % 4_096));
                delays.count(now, Duration::from_micros(rtt_us.into()));
            }
            let known = delays.quantiles().unwrap();
            prop_assert_eq!(known, known.clamped());
            prop_assert!(delays.rto() <= Duration::from_secs(6));
        }
    }
}
