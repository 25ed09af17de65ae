//! Detects stalls: runs of timed frames that waited behind a lost packet.
//!
//! A reliable substream hides a loss, but delays all later frames until the packet is repeated.
//! The receiver sees a jump in the queueing delay. Copies of the frames on a second connection
//! avoid that delay.
//!
//! Copies double the traffic, so they are only requested for thin flows on a link that is otherwise
//! punctual. On an overloaded link most frames are late, and copies would make it worse.

use std::time::Duration;

use opus_core::Time;

/// Highest rate of timed frames that is copied, bytes per second with headers: about 1 Mbit/s.
pub(crate) const COPY_RATE_MAX: u32 = 128_000;

/// Shortest queueing delay that counts as a stall. Shorter ones come from scheduling.
const STALL_MIN: Duration = Duration::from_millis(10);
/// On shorter links, the transport repairs a loss quickly, and delays come from busy processors.
const LINK_DELAY_MIN: Duration = Duration::from_millis(2);
/// Stalls within one window that justify copies. At 20 frames/s and 1 % loss, they take 15 s.
const STALLS_MIN: u32 = 3;
/// Minimum and maximum length of a window. The minimum bounds the rate of reports.
const WINDOW: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// The timing of one timed frame on its last link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameTiming {
    /// Size with the header.
    pub(crate) bytes: usize,
    /// Time until the deadline when the frame was sent.
    pub(crate) left: Duration,
    /// One-way delay of the link.
    pub(crate) delay: Duration,
    /// Time on the link beyond `delay`.
    pub(crate) queueing: Duration,
}

/// Counts the stalls of one link over a window.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    since: Time,
    bytes: u64,
    frames: u32,
    stalled_frames: u32,
    stalls: u32,
    is_stalled: bool,
}

impl StallDetector {
    /// Records a frame. Returns true at the end of a window whose stalls justify copies.
    pub(crate) fn on_frame(&mut self, now: Time, frame: FrameTiming) -> bool {
        if self.frames == 0 || now - self.since > WINDOW.1 {
            *self = Self::default();
            self.since = now;
        }
        let is_stalled = frame.is_stalled();
        self.bytes += frame.bytes as u64;
        self.frames = self.frames.saturating_add(1);
        self.stalled_frames = self.stalled_frames.saturating_add(is_stalled.into());
        self.stalls += u32::from(is_stalled && !self.is_stalled);
        self.is_stalled = is_stalled;
        let elapsed = now - self.since;
        if is_stalled || self.stalls < STALLS_MIN || elapsed < WINDOW.0 {
            return false;
        }
        let is_thin = self.bytes <= (elapsed * COPY_RATE_MAX).as_secs();
        let is_overloaded = self.stalled_frames > self.frames / 2;
        self.frames = 0;
        is_thin && !is_overloaded
    }
}

impl FrameTiming {
    /// Whether the frame lost over half of its slack in the link's queue.
    fn is_stalled(self) -> bool {
        let slack = self.left.saturating_sub(self.delay);
        self.delay >= LINK_DELAY_MIN && self.queueing > STALL_MIN.max(slack / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: FrameTiming = FrameTiming {
        bytes: 100,
        left: Duration::from_millis(40),
        delay: Duration::from_millis(20),
        queueing: Duration::ZERO,
    };

    /// Reports in 10 s of 250 frames/s, where the first `stalled` of every 100 frames wait 30 ms.
    fn reports(frame: FrameTiming, stalled: u64) -> usize {
        let mut detector = StallDetector::default();
        let reported = (0..2_500).filter(|number| {
            let queueing = Duration::from_millis(if number % 100 < stalled { 30 } else { 1 });
            detector.on_frame(Time(number * 4_000), FrameTiming { queueing, ..frame })
        });
        reported.count()
    }

    #[test]
    fn reports_repeated_stalls_at_most_once_a_second() {
        assert!((8..=10).contains(&reports(FRAME, 8)));
    }

    #[test]
    fn ignores_punctual_and_overloaded_links() {
        assert_eq!(reports(FRAME, 0), 0);
        assert_eq!(reports(FRAME, 70), 0);
    }

    #[test]
    fn ignores_thick_flows_long_deadlines_and_short_links() {
        let (left, delay) = (Duration::from_secs(1), Duration::from_millis(1));
        assert_eq!(
            reports(
                FrameTiming {
                    bytes: 600,
                    ..FRAME
                },
                8
            ),
            0
        );
        assert_eq!(reports(FrameTiming { left, ..FRAME }, 8), 0);
        assert_eq!(reports(FrameTiming { delay, ..FRAME }, 8), 0);
    }

    #[test]
    fn rare_stalls_do_not_add_up() {
        let mut detector = StallDetector::default();
        for second in 0..600 {
            let queueing = Duration::from_millis(if second % 20 == 0 { 30 } else { 0 });
            let frame = FrameTiming { queueing, ..FRAME };
            assert!(!detector.on_frame(Time(second * 1_000_000), frame));
        }
    }
}
