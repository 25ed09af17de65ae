//! Probe pairs: two probes sent one RTO apart, and the receiver's verdict on them.
//!
//! Only the forward direction matters, because frames travel that way, so the receiver judges each
//! probe. A probe is *in time* if its transit time exceeds the recent minimum by at most a given
//! slack. Transit times come from the sender's timestamp, so the clocks need only run at the same
//! rate. On a reliable stream, loss shows up as such lateness.
//!
//! Each reply has a bitmap of the last 64 probes, so the next reply makes up for a lost one.
//! Replies carry timestamps too. A round trip counts as a delay sample only if both directions were
//! in time.
//!
//! A probe without a reply for 1.5 s counts as lost, even if only the return path failed. The
//! receiver can make a link appear as good or bad as it likes, but it could equally drop the
//! frames.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

/// Time after which a probe without a verdict counts as lost.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Rotation period of the minimum, which thus covers 15 to 30 s. Clocks that differ by 100 ppm
/// drift 3 ms apart in that time.
const ROTATION: Duration = Duration::from_secs(15);

/// Measures transit time above the recent minimum, from the peer's timestamps.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lateness {
    /// Minimum clock difference on arrival in the current and the previous period, in microseconds;
    /// wraps.
    min_us: Option<[u32; 2]>,
    rotated_at: Time,
}

impl Lateness {
    /// Records a message with the peer's timestamp `sent_us`, and returns its lateness in
    /// microseconds.
    pub(crate) fn late_us(&mut self, now: Time, sent_us: u32) -> u32 {
        let difference_us = clock_us(now).wrapping_sub(sent_us);
        let [mut this, mut before] = self.min_us.unwrap_or([difference_us; 2]);
        if now.since(self.rotated_at) >= ROTATION {
            (this, before) = (difference_us, this);
            self.rotated_at = now;
        }
        this = earlier(this, difference_us);
        self.min_us = Some([this, before]);
        difference_us.wrapping_sub(earlier(this, before))
    }
}

/// Receiver side: which of a peer's last 64 probes arrived in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arrivals {
    newest: u32,
    /// Bit `i` stands for probe `newest - i`.
    in_time: u64,
    lateness: Lateness,
}

impl Arrivals {
    /// Records probe `number` with the peer's timestamp `sent_us`. Returns the newest number and
    /// the bitmap.
    pub(crate) fn record(
        &mut self,
        now: Time,
        number: u32,
        sent_us: u32,
        slack_us: u32,
    ) -> (u32, u64) {
        let late_us = self.lateness.late_us(now, sent_us);
        let ahead = number.wrapping_sub(self.newest);
        let bit = if ahead <= u32::MAX / 2 {
            self.in_time = self.in_time.checked_shl(ahead).unwrap_or(0);
            self.newest = number;
            1
        } else {
            1_u64.checked_shl(ahead.wrapping_neg()).unwrap_or(0)
        };
        if late_us <= slack_us {
            self.in_time |= bit;
        }
        (self.newest, self.in_time)
    }
}

/// The earlier of two wrapping timestamps.
const fn earlier(a: u32, b: u32) -> u32 {
    if b.wrapping_sub(a) > u32::MAX / 2 {
        b
    } else {
        a
    }
}

/// The low 32 bits of the time in microseconds, which wrap after 71 minutes.
#[expect(clippy::cast_possible_truncation, reason = "it wraps on purpose")]
pub(crate) const fn clock_us(now: Time) -> u32 {
    now.as_micros() as u32
}

/// State of one probe of a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Half {
    /// To be sent at this time.
    Due(Time),
    /// Sent at this time, with no verdict yet.
    Sent(Time),
    /// Whether it arrived in time.
    Known(bool),
}

/// Sender side: pairs whose outcome is still open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pairs {
    /// Number of the first probe of the oldest pair.
    first: u32,
    /// Oldest first. A pair closes at most [`PROBE_TIMEOUT`] after its second probe was sent.
    open: VecDeque<ProbePair>,
}

#[derive(Clone, Debug)]
struct ProbePair {
    sent_at: Time,
    halves: [Half; 2],
}

/// Outcome of a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PairOutcome {
    /// When its first probe was sent.
    pub(crate) sent_at: Time,
    /// Whether each probe arrived in time.
    pub(crate) through: [bool; 2],
}

impl Pairs {
    /// Starts a pair and returns the number of its first probe. The second is due `apart` later.
    pub(crate) fn begin(&mut self, now: Time, apart: Duration) -> u32 {
        let before = u32::try_from(self.open.len()).expect("few pairs are open");
        self.open.push_back(ProbePair {
            sent_at: now,
            halves: [Half::Sent(now), Half::Due(now + apart)],
        });
        self.first.wrapping_add(2 * before)
    }

    /// Returns the number of a second probe that is due, and marks it as sent.
    pub(crate) fn repeat(&mut self, now: Time) -> Option<u32> {
        let is_due = |pair: &ProbePair| matches!(pair.halves[1], Half::Due(at) if at <= now);
        let at = self.open.iter().position(is_due)?;
        self.open[at].halves[1] = Half::Sent(now);
        let before = u32::try_from(at).expect("few pairs are open");
        Some(self.first.wrapping_add(2 * before + 1))
    }

    /// Handles a reply, and returns the round-trip time of the probe that it answers.
    ///
    /// A probe missing from the bitmap is lost once a probe sent more than `slack` later is
    /// answered.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        newest: u32,
        in_time: u64,
        slack: Duration,
    ) -> Option<Duration> {
        let Half::Sent(newest_at) = *self.half(newest)? else {
            return None;
        };
        for back in 0..64 {
            let Some(half) = self.half(newest.wrapping_sub(back)) else {
                break;
            };
            let Half::Sent(sent_at) = *half else {
                continue;
            };
            let through = in_time >> back & 1 == 1;
            if through || back == 0 || newest_at.since(sent_at) > slack {
                *half = Half::Known(through);
            }
        }
        Some(now.since(newest_at))
    }

    /// Takes the outcome of the oldest pair, once it is known or has timed out.
    pub(crate) fn next_outcome(&mut self, now: Time) -> Option<PairOutcome> {
        let pair = self.open.front()?;
        let through = |half| match half {
            Half::Known(through) => Some(through),
            Half::Sent(at) if now.since(at) >= PROBE_TIMEOUT => Some(false),
            Half::Sent(_) | Half::Due(_) => None,
        };
        let [first, second] = pair.halves.map(through);
        let outcome = PairOutcome {
            sent_at: pair.sent_at,
            through: [first?, second?],
        };
        self.open.pop_front();
        self.first = self.first.wrapping_add(2);
        Some(outcome)
    }

    /// When the next second probe is due or the oldest pair times out, whichever is first.
    pub(crate) fn next(&self) -> Option<Time> {
        let halves = self.open.iter().flat_map(|pair| pair.halves);
        let due = halves.filter_map(|half| match half {
            Half::Due(at) => Some(at),
            Half::Sent(_) | Half::Known(_) => None,
        });
        // Outcomes are reported in order, so only the oldest pair's timeout matters.
        let oldest = self.open.front().into_iter().flat_map(|pair| pair.halves);
        let timeouts = oldest.filter_map(|half| match half {
            Half::Sent(at) | Half::Due(at) => Some(at + PROBE_TIMEOUT),
            Half::Known(_) => None,
        });
        due.min().into_iter().chain(timeouts.max()).min()
    }

    fn half(&mut self, number: u32) -> Option<&mut Half> {
        let at = number.wrapping_sub(self.first) as usize;
        self.open
            .get_mut(at / 2)
            .map(|pair| &mut pair.halves[at % 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLACK: Duration = Duration::from_millis(10);
    const APART: Duration = Duration::from_millis(25);

    fn at(ms: u64) -> Time {
        Time::from_millis(ms)
    }

    #[test]
    fn probe_beyond_minimum_plus_slack_is_late() {
        let mut arrivals = Arrivals::default();
        // The peer's clock is over an hour ahead, and wraps during the test.
        let sent_us = |ms: u64| clock_us(at(ms + 4_294_000));
        let slack_us = 10_000;
        let mut take =
            |now, number, sent| arrivals.record(at(now), number, sent_us(sent), slack_us);
        assert_eq!(take(130, 7, 100), (7, 0b1));
        assert_eq!(take(255, 8, 230), (8, 0b11), "faster");
        assert_eq!(take(395, 9, 360), (9, 0b111));
        assert_eq!(
            take(536, 11, 500),
            (11, 0b11100),
            "late, and its predecessor is missing"
        );
        assert_eq!(take(537, 10, 520), (11, 0b11110), "overtaken");
        assert_eq!(
            take(2_000, 3_000_000_000, 1_970).1,
            0b11110,
            "older than the bitmap"
        );
    }

    #[test]
    fn adapts_to_a_longer_route_within_30_s() {
        let mut arrivals = Arrivals::default();
        let mut in_time = Vec::new();
        for second in 0..60 {
            let takes_ms = if second < 10 { 20 } else { 60 };
            let sent = at(1_000 * second);
            let now = sent + Duration::from_millis(takes_ms);
            let number = u32::try_from(second).unwrap();
            in_time.push(arrivals.record(now, number, clock_us(sent), 10_000).1 & 1);
        }
        assert_eq!(in_time[..10], [1; 10]);
        assert_eq!(in_time[10..16], [0; 6]);
        assert_eq!(in_time[45..], [1; 15]);
    }

    #[test]
    fn later_reply_makes_up_for_a_lost_one() {
        let mut pairs = Pairs::default();
        let mut outcomes = Vec::new();
        assert_eq!(pairs.begin(at(0), APART), 0);
        assert_eq!((pairs.next(), pairs.repeat(at(24))), (Some(at(25)), None));
        assert_eq!(pairs.repeat(at(25)), Some(1));
        // The first reply was lost; the second covers both probes.
        assert_eq!(
            pairs.on_reply(at(45), 1, 0b11, SLACK),
            Some(Duration::from_millis(20))
        );
        outcomes.extend(pairs.next_outcome(at(45)));
        assert_eq!(pairs.begin(at(250), APART), 2);
        assert_eq!(pairs.repeat(at(275)), Some(3));
        assert_eq!(
            pairs.on_reply(at(295), 3, 0b1101, SLACK),
            Some(Duration::from_millis(20))
        );
        outcomes.extend(pairs.next_outcome(at(295)));
        assert_eq!(pairs.begin(at(500), APART), 4);
        assert_eq!(
            pairs.on_reply(at(520), 4, 0b11011, SLACK),
            Some(Duration::from_millis(20))
        );
        assert_eq!(pairs.repeat(at(525)), Some(5));
        assert_eq!(pairs.next_outcome(at(2_024)), None);
        assert_eq!(pairs.next(), Some(at(2_025)));
        outcomes.extend(pairs.next_outcome(at(2_025)));
        let through: Vec<_> = outcomes.iter().map(|outcome| outcome.through).collect();
        assert_eq!(through, [[true, true], [false, true], [true, false]]);
        assert_eq!((outcomes[2].sent_at, pairs.next()), (at(500), None));
    }

    #[test]
    fn reordered_reply_marks_no_probe_as_lost() {
        let mut pairs = Pairs::default();
        let close = Duration::from_millis(5);
        pairs.begin(at(0), close);
        pairs.repeat(at(5));
        pairs.on_reply(at(25), 1, 0b01, SLACK);
        assert_eq!(
            pairs.next_outcome(at(25)),
            None,
            "the first may still be in time"
        );
        pairs.begin(at(250), close);
        pairs.on_reply(at(270), 2, 0b111, SLACK);
        assert_eq!(pairs.next_outcome(at(270)).unwrap().through, [true, true]);
        assert_eq!(
            pairs.on_reply(at(271), 99, u64::MAX, SLACK),
            None,
            "never sent"
        );
    }
}
