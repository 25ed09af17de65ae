//! The node's budget: the rate that its line takes without a queue.
//!
//! As in LEDBAT (RFC 6817), the *pace* of work for others falls in each round trip in which the
//! line has a queue that is not draining. It returns quickly to just below the *knee*, and passes
//! that slowly. The node's estimate is the rate that the line has delivered since a queue began,
//! while senders waited. The knee is the best recent estimate.
//!
//! Only the node's own deliveries change the budget, and no complaint of a peer does.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use super::estimate::LineEstimate;
use crate::peer::line_link::INTERVAL;

/// The standing queue that counts as congestion, beyond two packets. LEDBAT's 100 ms would starve
/// an upload with BBR, which keeps only a few milliseconds queued.
const TARGET: Duration = Duration::from_millis(4);
const TWO_PACKETS_BYTES: u64 = 3_000;
/// The slowest line that is expected, bytes per second.
pub(super) const LINE_MIN: u64 = 100_000;
/// The lowest pace, bytes per second. It keeps the reports flowing that show the end of a queue.
const PACE_MIN: u64 = 12_000;
/// The pace rests at this percentage of the knee, and returns to it quickly.
const RESTING_PERCENT: u64 = 92;

/// A rate is a mean over at most this time, so that a late report changes it by a tenth.
const MEMORY: Duration = Duration::from_secs(2);
/// A rate is known after half of that time, or after this time and two large frames.
const BURST: Duration = Duration::from_millis(300);
const BURST_BYTES: u64 = 128 << 10;
/// The line counts as full for this long after a queue. The pace finds the next one sooner.
const FULL_FOR: Duration = Duration::from_secs(3);
/// A line that has been measured behind a queue is trusted to show the next one for this long.
const QUEUES_FOR: Duration = Duration::from_secs(300);

/// What a report shows about the line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// Bytes that have crossed the line since the last reading.
    pub(super) delivered: u64,
    /// Whether senders have more than the line or the pace takes.
    pub(super) waits: bool,
    /// The queue that all peers share, if it exceeds [`LineBudget::target`].
    pub(super) queue: Option<Duration>,
    /// Whether several paths have a backlog. Fair queueing shows a full line only in this way.
    pub(super) has_shared_backlog: bool,
    pub(super) round_trip: Duration,
}

#[derive(Debug, Default)]
pub(super) struct LineBudget {
    estimate: LineEstimate,
    /// Bytes per second; 0 until the line has been full.
    knee: u64,
    knee_at: Time,
    /// The highest estimate since the line was last idle. Another user's upload lowers the knee,
    /// and must not make its own queue look like a few slow packets.
    peak: u64,
    /// Bytes per second; `None` while work for others need not wait.
    pace: Option<u64>,
    next_step: Time,
    deliveries: Deliveries,
    /// From the first to the last sign of a full line, while senders have waited throughout.
    full: Option<Period>,
    queue: Option<StandingQueue>,
    /// Until this time, a backlog without a queue means loss.
    queues_until: Time,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    first: Time,
    last: Time,
}

/// A queue that every step of the pace has found since it began.
#[derive(Clone, Copy, Debug)]
struct StandingQueue {
    since: Time,
    delay: Duration,
}

/// The bytes that have crossed the line.
#[derive(Debug, Default)]
struct Deliveries {
    total: u64,
    /// Earlier totals within [`MEMORY`], oldest first, and at least 10 ms apart.
    marks: VecDeque<(Time, u64)>,
}

impl LineBudget {
    pub(super) fn restored(estimate: LineEstimate) -> Self {
        let mut budget = Self {
            estimate,
            knee: u64::from(estimate.is_measured) * estimate.bytes_per_s,
            ..Self::default()
        };
        budget.on_idle();
        budget
    }

    pub(super) fn on_reading(&mut self, now: Time, reading: Reading) {
        self.deliveries.add(now, reading.delivered);
        self.review_estimate(now, reading);
        self.peak = self.peak.max(self.estimate.bytes_per_s);

        if self.next_step <= now {
            self.next_step = now + INTERVAL.max(reading.round_trip + INTERVAL / 2);
            self.pace = match reading.queue {
                Some(delay) => self.lowered_pace(now, delay, reading.waits),
                None => self.raised_pace(now, reading.waits),
            };
        }
    }

    /// Frames follow a pause, which must not lower the rate of their burst.
    pub(super) fn on_burst(&mut self, now: Time) {
        self.deliveries.marks.clear();
        self.deliveries.add(now, 0);
        self.full = None;
    }

    /// The queue to which the pace has yielded will be gone when frames return.
    pub(super) fn on_idle(&mut self) {
        self.queue = None;
        self.full = None;
        self.peak = self.estimate.bytes_per_s;
        self.pace = self.estimate.is_measured.then(|| self.resting_pace());
    }

    pub(super) const fn estimate(&self) -> LineEstimate {
        self.estimate
    }

    pub(super) const fn pace(&self) -> Option<u64> {
        self.pace
    }

    /// When the knee was last measured, if ever.
    pub(super) fn measured_at(&self) -> Option<Time> {
        (self.knee > 0).then_some(self.knee_at)
    }

    pub(super) const fn is_measuring(&self) -> bool {
        self.full.is_some()
    }

    /// Whether senders have lately waited for the line.
    pub(super) fn is_full(&self, now: Time) -> bool {
        self.full.is_some_and(|full| now - full.first >= MEMORY / 2)
    }

    pub(super) const fn delivered(&self) -> u64 {
        self.deliveries.total
    }

    /// The queueing delay above which the line is congested.
    pub(super) fn target(&self) -> Duration {
        let bytes_per_s = self.peak.max(LINE_MIN);
        TARGET + Duration::from_micros(TWO_PACKETS_BYTES * 1_000_000 / bytes_per_s)
    }

    fn review_estimate(&mut self, now: Time, reading: Reading) {
        let has_sign =
            reading.queue.is_some() || (reading.has_shared_backlog && self.queues_until <= now);
        self.full
            .take_if(|full| !reading.waits || now - full.last > FULL_FOR);
        if has_sign && reading.waits {
            let first = self.full.map_or(now, |full| full.first);
            self.full = Some(Period { first, last: now });
            if let Some(rate) = self.deliveries.rate(now, first) {
                self.measure(now, rate.max(PACE_MIN));
                if reading.queue.is_some() {
                    self.queues_until = now + QUEUES_FOR;
                }
            }
        } else if let Some(rate) = self.deliveries.proven_rate(now)
            && rate > self.estimate.bytes_per_s
            // The late reports of a full line would inflate the rate.
            && self.measured_at().is_none_or(|at| now - at >= FULL_FOR)
        {
            let is_near = self.knee > 0 && rate <= self.knee + (self.knee / 4).max(LINE_MIN / 2);
            self.estimate = LineEstimate::new(now, rate, is_near);
        }
    }

    fn measure(&mut self, now: Time, rate: u64) {
        self.estimate = LineEstimate::new(now, rate, true);

        // The rate just after a cut is below the line's. A knee that followed it would lower the
        // pace, and so the next rate.
        let is_dip = (self.knee / 2..self.knee).contains(&rate) && now - self.knee_at < FULL_FOR;
        if !is_dip {
            (self.knee, self.knee_at) = (rate, now);
        }
    }

    fn lowered_pace(&mut self, now: Time, delay: Duration, waits: bool) -> Option<u64> {
        let since = self.queue.map_or(now, |queue| queue.since);
        let before = self.queue.replace(StandingQueue { since, delay });
        let is_draining = before.is_some_and(|before| delay < before.delay * 4 / 5);

        // A stream that the line carries easily keeps a margin, so a brief queue does not delay it.
        let carried = self.deliveries.rate(now, since);
        let needed = carried.map(|rate| percent(rate, if waits { 110 } else { 200 }));
        let pace = self.pace.into_iter().chain(needed).min()?;

        let queue_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let cut = u64::from(!is_draining) * (queue_ms / 3).clamp(12, 50);
        Some(percent(pace, 100 - cut).max(PACE_MIN))
    }

    /// The pace ends far above a line that is not full.
    fn raised_pace(&mut self, now: Time, waits: bool) -> Option<u64> {
        self.queue = None;
        let resting = self.resting_pace();
        let Some(pace) = self.pace else {
            return self.estimate.is_measured.then_some(resting);
        };

        // Frames that wait for a limit do not test the pace.
        let recent = self.deliveries.recent_rate(now);
        let is_tested = waits && pace <= recent + recent / 2;
        if !self.estimate.is_measured && !is_tested {
            (pace < 4 * self.estimate.bytes_per_s).then(|| percent(pace, 130))
        } else if pace < resting {
            Some(percent(pace, 130).min(resting))
        } else if !is_tested {
            Some(pace)
        } else if pace < percent(self.knee, 110) {
            Some(pace + pace / 64)
        } else {
            Some(percent(pace, 115))
        }
    }

    fn resting_pace(&self) -> u64 {
        percent(self.knee, RESTING_PERCENT).max(PACE_MIN)
    }
}

impl Deliveries {
    fn add(&mut self, now: Time, bytes: u64) {
        self.total += bytes;

        while self.marks.get(1).is_some_and(|&(at, _)| now - at >= MEMORY) {
            self.marks.pop_front();
        }
        if self
            .marks
            .back()
            .is_none_or(|&(at, _)| now - at >= INTERVAL / 10)
        {
            self.marks.push_back((now, self.total));
        }
    }

    /// The mean rate after `since`, once that is known.
    fn rate(&self, now: Time, since: Time) -> Option<u64> {
        let (time, bytes) = self.after(now, since)?;
        let is_known = time >= MEMORY / 2 || (time >= BURST && bytes >= BURST_BYTES);
        is_known.then(|| rate(bytes, time))
    }

    /// A rate that the line has carried at least. A burst may end before its rate is known.
    fn proven_rate(&self, now: Time) -> Option<u64> {
        let (time, bytes) = self.after(now, Time::ZERO)?;
        let bytes_min = if time < MEMORY / 2 {
            2 * BURST_BYTES
        } else {
            BURST_BYTES / 2
        };
        (bytes >= bytes_min).then(|| rate(bytes, time.max(BURST)))
    }

    fn recent_rate(&self, now: Time) -> u64 {
        let earlier = self.marks.iter().rfind(|&&(at, _)| now - at >= BURST);
        let since = earlier.map_or(Time::ZERO, |&(at, _)| at);
        self.after(now, since)
            .map_or(0, |(time, bytes)| rate(bytes, time))
    }

    fn after(&self, now: Time, since: Time) -> Option<(Duration, u64)> {
        let first = self.marks.partition_point(|&(at, _)| at < since);
        let &(at, total) = self.marks.get(first)?;
        Some((now - at, self.total - total))
    }
}

/// Bytes per second. A time below a millisecond counts as one.
pub(super) fn rate(bytes: u64, time: Duration) -> u64 {
    let rate = u128::from(bytes) * 1_000_000 / time.as_micros().max(1_000);
    u64::try_from(rate).unwrap_or(u64::MAX).min(u32::MAX.into())
}

const fn percent(value: u64, percent: u64) -> u64 {
    value * percent / 100
}
