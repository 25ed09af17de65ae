//! One measured path: a window of pings and its statistics.

use std::{num::NonZeroU32, time::Duration};

use opus_core::Time;
use opus_model::coordinate::Coordinate;

use crate::PathStats;

/// Pings in the window: five minutes for a watched peer at one ping per 5 s.
const WINDOW: usize = 64;

/// The outcome of one ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sample {
    /// Round-trip time in microseconds.
    Answered(u32),
    /// Round-trip time in microseconds that includes stream setup. Used only without other samples.
    Setup(u32),
    /// The ping timed out.
    Lost,
}

/// Ping history of one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Path {
    /// At most [`WINDOW`] samples, oldest first. Overflow: the oldest is dropped.
    window: Vec<Sample>,
    /// `None` until the first counted reply. A round trip is at least 1 us.
    smoothed_us: Option<NonZeroU32>,
    /// Whether a ping was ever answered, and when. An `Option` would add 8 bytes to every path.
    is_answered: bool,
    answered_at: Time,
    /// When the peer was last found unreachable; cleared when it connects.
    pub(crate) unreachable_at: Option<Time>,
    /// Datagram pings are suspended until this time, because only a dial reached the peer.
    pub(crate) no_datagrams_until: Time,
    /// When the path was last used.
    pub(crate) touched_at: Time,
    /// The coordinate that the peer reported.
    pub(crate) coordinate: Option<Coordinate>,
}

impl Path {
    /// Records the outcome of one ping.
    pub(crate) fn record(&mut self, now: Time, sample: Sample) {
        if self.window.len() >= WINDOW {
            self.window.remove(0);
        }
        self.window.push(sample);
        self.touched_at = now;
        match sample {
            Sample::Lost => {}
            Sample::Setup(_) => (self.is_answered, self.answered_at) = (true, now),
            Sample::Answered(rtt_us) => {
                (self.is_answered, self.answered_at) = (true, now);
                let before = self.smoothed_us.map(NonZeroU32::get);
                self.smoothed_us = NonZeroU32::new(smooth(before, rtt_us));
            }
        }
    }

    /// Whether the newest reply is at most `age_max` old.
    pub(crate) fn is_fresh(&self, now: Time, age_max: Duration) -> bool {
        self.is_answered && now.since(self.answered_at) <= age_max
    }

    /// Current statistics; `None` if the window has no reply.
    pub(crate) fn stats(&self, now: Time) -> Option<PathStats> {
        let mut round_trips = self.round_trips();
        round_trips.sort_unstable();
        let rtt_min_us = *round_trips.first()?;
        let next_us = round_trips.get(1).copied().unwrap_or(rtt_min_us);
        let lost = self.window.iter().filter(|&&s| s == Sample::Lost).count();
        Some(PathStats {
            rtt_min_us,
            rtt_floor_us: rtt_min_us - (next_us - rtt_min_us).min(rtt_min_us / FLOOR_DIVISOR),
            rtt_smoothed_us: self.smoothed_us.map_or(rtt_min_us, NonZeroU32::get),
            sent: u32::try_from(self.window.len()).expect("a window is small"),
            lost: u32::try_from(lost).expect("a window is small"),
            age: now.since(self.answered_at),
        })
    }

    /// The counted round trips, or the setup round trips if there are none.
    fn round_trips(&self) -> Vec<u32> {
        let counted = self.window.iter().filter_map(|&sample| match sample {
            Sample::Answered(rtt_us) => Some(rtt_us),
            Sample::Setup(_) | Sample::Lost => None,
        });
        let counted: Vec<u32> = counted.collect();
        if !counted.is_empty() {
            return counted;
        }
        let setup = self.window.iter().filter_map(|&sample| match sample {
            Sample::Setup(rtt_us) => Some(rtt_us),
            Sample::Answered(_) | Sample::Lost => None,
        });
        setup.collect()
    }
}

/// The floor lies below the minimum by at most the minimum divided by this value.
const FLOOR_DIVISOR: u32 = 20;

/// Exponential smoothing with weight 1/8 (Jacobson 1988), in whole microseconds.
fn smooth(before: Option<u32>, rtt_us: u32) -> u32 {
    let Some(before) = before else {
        return rtt_us;
    };
    let sum = u64::from(before) * 7 + u64::from(rtt_us) + 4;
    u32::try_from(sum / 8).expect("a mean of u32 values fits in u32")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn path(samples: impl IntoIterator<Item = Sample>) -> Path {
        let mut path = Path::default();
        for (second, sample) in (1..).zip(samples) {
            path.record(Time::from_secs(second), sample);
        }
        path
    }

    #[test]
    fn statistics_match_a_known_window() {
        let answers = (1..=20).map(|ms| Sample::Answered(ms * 1_000));
        let path = path(answers.chain([Sample::Lost, Sample::Lost]));
        let stats = path.stats(Time::from_secs(25)).unwrap();
        assert_eq!(stats.rtt_min_us, 1_000);
        assert_eq!(stats.rtt_floor_us, 950);
        assert_eq!((stats.sent, stats.lost), (22, 2));
        assert_eq!(stats.age, Duration::from_secs(5));
        assert!((13_000..15_000).contains(&stats.rtt_smoothed_us));
    }

    #[test]
    fn setup_round_trip_counts_only_without_other_samples() {
        let alone = path([Sample::Setup(90)]);
        assert_eq!(alone.stats(Time::from_secs(2)).unwrap().rtt_min_us, 90);
        let more = path([Sample::Setup(90), Sample::Answered(100)]);
        let stats = more.stats(Time::from_secs(2)).unwrap();
        assert_eq!((stats.rtt_min_us, stats.rtt_smoothed_us), (100, 100));
    }

    #[test]
    fn path_without_replies_has_no_statistics() {
        let silent = path([Sample::Lost, Sample::Lost]);
        assert_eq!(silent.stats(Time::from_secs(3)), None);
        assert!(!silent.is_fresh(Time::from_secs(3), Duration::MAX));
        let forgotten = path(
            [Sample::Answered(7)]
                .into_iter()
                .chain([Sample::Lost; WINDOW]),
        );
        assert_eq!(forgotten.stats(Time::from_secs(99)), None);
    }

    #[test]
    fn minimum_ignores_samples_outside_the_window() {
        let early = [Sample::Answered(1)];
        let path = path(early.into_iter().chain([Sample::Answered(500); WINDOW]));
        let stats = path.stats(Time::from_secs(99)).unwrap();
        assert_eq!((stats.rtt_min_us, stats.sent), (500, 64));
    }

    proptest! {
        #[test]
        fn statistics_are_within_the_samples(
            rtts in proptest::collection::vec(any::<u32>(), 1..100),
        ) {
            let path = path(rtts.iter().map(|&rtt| Sample::Answered(rtt)));
            let stats = path.stats(Time::from_secs(200)).unwrap();
            let max = *rtts.iter().max().unwrap();
            let min = *rtts.iter().min().unwrap();
            prop_assert!((min..=max).contains(&stats.rtt_min_us));
            prop_assert!((min..=max).contains(&stats.rtt_smoothed_us));
        }
    }
}
