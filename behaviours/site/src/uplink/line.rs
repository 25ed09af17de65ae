//! The rate of the line as the node's decisions use it, and the trials of a higher one.

use std::time::Duration;

use opus_core::{Backoff, Time};
use opus_relay::{LineCommand, LineEstimate};

use crate::{
    ctx::Ctx,
    policy::{LineRate, NARROW_BYTES_PER_S},
    wire::Uplink,
};

/// The rate that an unmeasured line is presumed to carry, bytes per second: 8 Mbit/s.
const MODEST: u64 = 1_000_000;
/// The same if its owner has set a limit: 50 Mbit/s.
const TRUSTED: u64 = 6_250_000;
/// The pause between two trials, while they find nothing.
const TRIAL_PAUSE: Backoff = Backoff::from_secs(15, 240);
/// Lifetime of a measurement below [`NARROW_BYTES_PER_S`]. Another user's upload may have caused
/// it, and a narrow node gets no new work that would correct it.
const NARROW_FOR: Duration = Duration::from_hours(1);

/// Follows the relay's estimate.
#[derive(Debug, Default)]
pub(super) struct LineWatch {
    estimate: LineEstimate,
    tried_at: Option<Time>,
    /// Trials since the rate last changed.
    trials: u32,
}

impl LineWatch {
    /// Updates `rate` from the relay's estimate.
    pub(super) fn update(
        &mut self,
        now: Time,
        rate: &mut Option<LineRate>,
        estimate: Option<LineEstimate>,
    ) {
        let before = std::mem::replace(&mut self.estimate, estimate.unwrap_or_default());
        if before.bytes_per_s > 0 && self.estimate.bytes_per_s == 0 {
            // The node has moved, and its earlier trials concern another line.
            *self = Self::default();
        }
        let next = estimate.map(|it| {
            let has_expired = it.bytes_per_s < NARROW_BYTES_PER_S && it.age(now) >= NARROW_FOR;
            let is_measured = it.is_measured && !has_expired;
            let presumed = if is_measured { 0 } else { MODEST };
            LineRate {
                bytes_per_s: it.bytes_per_s.max(presumed),
                is_measured,
            }
        });
        if let Some((old, new)) = rate.as_mut().zip(next)
            && is_noise(old.bytes_per_s, new.bytes_per_s)
        {
            old.is_measured = new.is_measured;
        } else {
            *rate = next;
            self.trials = 0;
        }
    }

    /// The command for a trial, if one is due. `wants_more`: a tree needs more than the estimate.
    pub(super) fn poll_trial(&mut self, now: Time, wants_more: bool) -> Option<LineCommand> {
        let pause = TRIAL_PAUSE.nth(self.trials);
        let may_gain = if self.estimate.is_measured {
            now >= self.estimate.at.max(self.tried_at.unwrap_or_default()) + pause
        } else {
            let has_failed = self.estimate.bytes_per_s < MODEST && self.trials < 2;
            self.tried_at
                .is_none_or(|at| has_failed && now >= at + TRIAL_PAUSE.max)
        };
        if !(wants_more && may_gain) {
            return None;
        }
        self.tried_at = Some(now);
        self.trials += 1;
        Some(LineCommand::Try)
    }
}

impl Ctx {
    /// The upload limit for the frames of a local source, or for those of other members.
    pub(crate) fn up_limit(&self, is_source: bool) -> Option<u64> {
        let is_exempt = is_source && self.policy.up_is_default && !self.policy.hosts_others;
        self.policy.up_limit.filter(|_| !is_exempt)
    }

    /// The lower of that limit and the line, if there is either.
    pub(crate) fn uplink(&self, is_source: bool) -> Option<Uplink> {
        let limit = self.up_limit(is_source);
        let is_default = limit.is_none() || self.policy.up_is_default;
        let limited = Uplink::limit(limit.unwrap_or(u64::MAX).max(1), is_default);
        let line = self.line.map(|line| {
            if is_default {
                line
            } else {
                beside_limit(line, limited.bytes_per_s)
            }
        });
        Some(match line {
            None => limit.and(Some(limited))?,
            Some(line) if line.bytes_per_s >= limited.bytes_per_s => limited,
            Some(line) if line.is_measured => Uplink {
                bytes_per_s: line.bytes_per_s,
                is_line: true,
                ..limited
            },
            Some(line) => Uplink {
                proven: Some(line.bytes_per_s),
                ..limited
            },
        })
    }

    /// Whether the limit or the line is below [`NARROW_BYTES_PER_S`].
    pub(crate) fn is_narrow(&self) -> bool {
        self.uplink(false)
            .is_some_and(|it| it.bytes_per_s < NARROW_BYTES_PER_S)
    }
}

/// Whether a new estimate is too close to the `old` one to be worth reports and parent switches.
/// The pace of a line that is an eighth slower still covers the children's four fifths.
fn is_noise(old: u64, new: u64) -> bool {
    old.abs_diff(new) <= old / 8
}

/// The rate of a line whose owner has set a limit, and so probably knows it. A measurement counts
/// only if it is clearly lower, so that its noise does not reorder the trees.
fn beside_limit(line: LineRate, limit: u64) -> LineRate {
    let bytes_per_s = if !line.is_measured {
        line.bytes_per_s.max(TRUSTED)
    } else if line.bytes_per_s >= limit / 5 * 4 {
        limit
    } else {
        line.bytes_per_s
    };
    LineRate {
        bytes_per_s,
        ..line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which trials start.
    fn trials(watch: &mut LineWatch, wants_more: bool) -> Vec<u64> {
        let is_tried = |&at: &u64| watch.poll_trial(Time::from_secs(at), wants_more).is_some();
        (1..600).filter(is_tried).collect()
    }

    fn watch(bytes_per_s: u64, is_measured: bool) -> LineWatch {
        let mut watch = LineWatch::default();
        let estimate = LineEstimate::stored(bytes_per_s, is_measured, Duration::ZERO);
        watch.update(Time::ZERO, &mut None, Some(estimate));
        watch
    }

    #[test]
    fn trials_need_demand_and_become_rare() {
        assert_eq!(trials(&mut watch(MODEST, true), false), []);
        assert_eq!(
            trials(&mut watch(MODEST, true), true),
            [15, 45, 105, 225, 465]
        );
        assert_eq!(trials(&mut watch(2 * MODEST, false), true), [1]);
        assert_eq!(trials(&mut watch(0, false), true), [1, 241]);
    }

    #[test]
    fn only_a_narrow_measurement_expires() {
        let planned = |bytes_per_s, minutes| {
            let estimate = LineEstimate::stored(bytes_per_s, true, Duration::from_mins(minutes));
            let mut rate = None;
            LineWatch::default().update(Time::ZERO, &mut rate, Some(estimate));
            rate.unwrap().bytes_per_s
        };

        assert_eq!(planned(12_000, 59), 12_000);
        assert_eq!(planned(12_000, 60), MODEST);
        assert_eq!(planned(400_000, 600), 400_000);
    }

    #[test]
    fn new_line_is_tried_at_once() {
        let mut watch = watch(2 * MODEST, false);
        assert!(watch.poll_trial(Time::ZERO, true).is_some());
        watch.update(Time::ZERO, &mut None, Some(LineEstimate::default()));
        assert_eq!(trials(&mut watch, true), [1, 241]);
    }
}
