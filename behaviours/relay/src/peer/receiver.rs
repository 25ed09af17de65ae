//! Derives losses and queueing delay from the hop fields of received frames.

use std::time::Duration;

use opus_core::Time;

use super::stalls::StallDetector;
use crate::header::low;

/// Window for the minimum transit time. It is short because clocks drift by 3 ms per minute.
const CLOCK_MEMORY: Duration = Duration::from_secs(30);

/// An apparent queueing delay above this value means that a clock was reset.
const QUEUEING_US_MAX: u32 = 60_000_000;

/// The receiving side of a link's hop sequence.
#[derive(Debug, Default)]
pub(crate) struct HopReceiver {
    hops: HopHistory,
    clock: QueueingEstimator,
    /// The highest hop sequence number on the previous channel.
    previous: Option<u32>,
    heard: Time,
    pub(crate) stalls: StallDetector,
}

impl HopReceiver {
    /// Starts afresh for a new channel. Frames that were stuck in the previous one may still come
    /// first, and only the old clock estimate shows their age.
    pub(super) fn reset(&mut self) {
        *self = Self {
            clock: std::mem::take(&mut self.clock),
            previous: self.hops.highest.or(self.previous),
            ..Self::default()
        };
    }

    /// Records the hop fields of a frame and returns its queueing delay.
    pub(super) fn on_frame(
        &mut self,
        now: Time,
        gap: Duration,
        hop_seq: Option<u32>,
        hop_clock: u32,
    ) -> Duration {
        if let Some(hop_seq) = hop_seq {
            if self.hops.highest.is_none() && self.previous != Some(hop_seq.wrapping_sub(1)) {
                // The peer may have restarted with another clock.
                self.clock = QueueingEstimator::default();
            }
            self.hops.note(now, hop_seq, gap);
        }
        self.heard = now;
        self.clock.queueing(now, hop_clock)
    }

    /// Arrival time of the last frame.
    pub(crate) const fn heard(&self) -> Time {
        self.heard
    }

    /// The highest hop sequence number received at least `gap` ago. No earlier frame is still in
    /// flight.
    pub(crate) fn hop_settled(&self, now: Time, gap: Duration) -> Option<u32> {
        self.hops.settled(now, gap)
    }

    /// Whether the received hop sequence has unreported gaps.
    pub(crate) fn has_gaps(&self) -> bool {
        self.hops.gaps != 0
    }

    /// Takes the lost frames; see [`HopHistory::take_gaps`].
    pub(crate) fn take_gaps(&mut self) -> Option<(u32, u64)> {
        self.hops.take_gaps()
    }
}

/// Hop sequence numbers received on the current channel. Later frames can overtake earlier ones, so
/// only an older value of the highest number proves a loss.
#[derive(Debug, Default)]
struct HopHistory {
    highest: Option<u32>,
    last: Time,
    /// Snapshot of `highest`, renewed every `gap`.
    mark: Option<u32>,
    marked: Time,
    /// The previous snapshot.
    before: Option<u32>,
    /// Bit i is set if frame `highest - i` arrived.
    seen: u64,
    /// Bit i is set if frame `highest - i` is missing and not yet reported.
    gaps: u64,
}

impl HopHistory {
    fn note(&mut self, now: Time, hop_seq: u32, gap: Duration) {
        self.track_gaps(hop_seq);
        let is_newer = |seen: u32| hop_seq.wrapping_sub(seen) < 1 << 31;
        if self.highest.is_none_or(is_newer) {
            self.highest = Some(hop_seq);
        }
        if now - self.marked >= gap {
            self.before = self.mark;
            self.mark = self.highest;
            self.marked = now;
        }
        self.last = now;
    }

    fn track_gaps(&mut self, hop_seq: u32) {
        let ahead = hop_seq.wrapping_sub(self.highest.unwrap_or(hop_seq));
        let back = ahead.wrapping_neg();
        if back < 64 {
            self.seen |= 1 << back;
            self.gaps &= !(1 << back);
        } else if ahead < 64 {
            self.seen = self.seen << ahead | 1;
            self.gaps = self.gaps << ahead | ((1 << ahead) - 2);
        } else if ahead < 1 << 31 {
            // After an outage, the sender's acknowledgement timeouts recover the unexpired frames.
            (self.seen, self.gaps) = (1, 0);
        }
    }

    /// Takes the frames that are missing although three later ones arrived. Returns the highest hop
    /// sequence number and a bitmap in which bit i stands for `highest - i`.
    fn take_gaps(&mut self) -> Option<(u32, u64)> {
        let but_one = self.seen & self.seen.wrapping_sub(1);
        let but_two = but_one & but_one.wrapping_sub(1);
        // Keep the gaps older than the third-newest frame; none if fewer than three arrived.
        let third = but_two & but_two.wrapping_neg();
        let passed = self.gaps & !(third | third.wrapping_sub(1));
        self.gaps &= !passed;
        self.highest
            .filter(|_| passed != 0)
            .map(|highest| (highest, passed))
    }

    fn settled(&self, now: Time, gap: Duration) -> Option<u32> {
        if now - self.last >= gap {
            self.highest
        } else if now - self.marked >= gap {
            self.mark
        } else {
            self.before
        }
    }
}

/// Estimates queueing delay from two unsynchronised clocks that run at the same rate. The minimum
/// clock difference of the last 30 to 60 s counts as zero queueing.
#[derive(Debug, Default)]
struct QueueingEstimator {
    /// The first clock difference; later ones are relative to it.
    origin: Option<u32>,
    min: i32,
    min_before: i32,
    since: Time,
}

impl QueueingEstimator {
    fn queueing(&mut self, now: Time, hop_clock: u32) -> Duration {
        let difference = low(now.0).wrapping_sub(hop_clock);
        let origin = *self.origin.get_or_insert_with(|| {
            self.since = now;
            difference
        });
        let relative = difference.wrapping_sub(origin).cast_signed();
        if now - self.since > CLOCK_MEMORY {
            self.since = now;
            self.min_before = self.min;
            self.min = relative;
        }
        self.min = self.min.min(relative);
        let min = self.min.min(self.min_before);
        let queueing = relative.wrapping_sub(min).cast_unsigned();
        if queueing > QUEUEING_US_MAX {
            *self = Self::default();
            return Duration::ZERO;
        }
        Duration::from_micros(u64::from(queueing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queueing_is_transit_time_above_the_minimum() {
        let mut clock = QueueingEstimator::default();
        let at = |us: u64| low(us + 4_000_000_000);
        assert_eq!(clock.queueing(Time(1_000), at(0)), Duration::ZERO);
        assert_eq!(
            clock.queueing(Time(9_500), at(8_000)),
            Duration::from_micros(500)
        );
        assert_eq!(clock.queueing(Time(9_900), at(9_000)), Duration::ZERO);
        assert_eq!(
            clock.queueing(Time(10_900), at(9_900)),
            Duration::from_micros(100)
        );
    }

    #[test]
    fn only_the_next_frame_keeps_the_clock_across_channels() {
        for (hop_seq, queueing_s) in [(8, 6), (1, 0)] {
            let mut receiver = HopReceiver::default();
            receiver.on_frame(Time::from_secs(10), Duration::ZERO, Some(7), 0);
            receiver.reset();
            let now = Time::from_secs(17);
            let queueing = receiver.on_frame(now, Duration::ZERO, Some(hop_seq), 1_000_000);
            assert_eq!(queueing, Duration::from_secs(queueing_s));
        }
    }

    #[test]
    fn clock_reset_restarts_the_estimate() {
        let mut clock = QueueingEstimator::default();
        assert_eq!(clock.queueing(Time(1_000), 1_000), Duration::ZERO);
        assert_eq!(clock.queueing(Time(2_000), 2_000_000_000), Duration::ZERO);
        let late = clock.queueing(Time(3_000), 1_000);
        assert!(late <= Duration::from_mins(1));
    }

    #[test]
    fn reports_gap_once_after_three_later_frames() {
        let mut hops = HopHistory::default();
        let mut receive = |hop: u32| {
            hops.note(Time(1), hop, Duration::from_millis(10));
            hops.take_gaps()
        };
        let start = u32::MAX - 2;
        let at = |n: u32| start.wrapping_add(n);
        assert_eq!([0, 1, 4, 6].map(|n| receive(at(n))), [None; 4]);
        // Three frames (4, 6, 7) have overtaken 2 and 3, but only two have overtaken 5.
        assert_eq!(receive(at(7)), Some((at(7), 0b11_0000)));
        assert_eq!(receive(at(5)), None, "late, not lost");
        assert_eq!([8, 9, 3, 10].map(|n| receive(at(n))), [None; 4]);
        assert_eq!(
            [500, 501, 502, 503].map(|n| receive(at(n))),
            [None; 4],
            "an outage"
        );
    }
}
