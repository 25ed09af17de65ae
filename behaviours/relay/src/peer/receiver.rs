//! Derives losses and queueing delay from the hop fields of received frames.

use std::time::Duration;

use opus_core::Time;

use super::queueing::{JumpDetector, QueueingEstimator};
use crate::header::low;

/// Window for the minimum transit time. It is short because clocks drift by 3 ms per minute.
const CLOCK_MEMORY: Duration = Duration::from_secs(30);
/// Clocks that have moved apart by more than this have jumped, microseconds.
const JUMP_US_MIN: i32 = 100_000;

/// The receiving side of a link's hop sequence.
#[derive(Debug, Default)]
pub(crate) struct HopReceiver {
    hops: HopHistory,
    clock: QueueingEstimator,
    /// The highest hop sequence number on the previous channel.
    previous: Option<u32>,
    heard: Time,
    /// The least clock difference since the last report.
    fastest_us: Option<u32>,
    /// The number of the latest query that has no report yet.
    queried: Option<u64>,
    pub(crate) jumps: JumpDetector,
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
        let difference_us = low(now.0).wrapping_sub(hop_clock);
        let is_faster = |fastest: u32| difference_us.wrapping_sub(fastest).cast_signed() < 0;
        if self.fastest_us.is_none_or(is_faster) {
            self.fastest_us = Some(difference_us);
        }
        self.clock.queueing(now, difference_us, CLOCK_MEMORY)
    }

    /// Restarts the estimate if the clock difference on the way to the peer proves a jump. With the
    /// least one on the way back, it adds up to a round trip, which cannot be negative.
    pub(crate) fn check_clock(&mut self, there_us: u32) {
        if there_us.wrapping_add(self.clock.least()).cast_signed() < -JUMP_US_MIN {
            self.clock = QueueingEstimator::default();
        }
    }

    /// Records a query. Returns whether it needs a report of its own.
    pub(crate) fn on_query(&mut self, number: u64) -> bool {
        let before = self.queried;
        self.queried = before.max(Some(number));
        before.is_none()
    }

    /// Takes the content of the next report; see [`super::line_link::Report`].
    pub(crate) fn take_report(&mut self) -> Option<(u64, u32)> {
        self.queried.take().zip(self.fastest_us.take())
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
        let third = but_two.isolate_lowest_one();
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

#[cfg(test)]
mod tests {
    use super::*;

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
    fn report_tells_a_clock_jump_from_a_queue() {
        for (there_us, queueing_s) in [(20_000_i32, 5), (-4_980_000, 0)] {
            let mut receiver = HopReceiver::default();
            receiver.on_frame(Time(20_000), Duration::ZERO, Some(1), 0);
            receiver.check_clock(there_us.cast_unsigned());
            let queueing = receiver.on_frame(Time(6_020_000), Duration::ZERO, Some(2), 1_000_000);
            assert_eq!(queueing, Duration::from_secs(queueing_s));
        }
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
