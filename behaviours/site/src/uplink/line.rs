//! The rate of the line as the node's decisions use it, and the trials of a higher one.

use std::time::Duration;

use opus_core::{NodeId, Time};
use opus_relay::{BACKLOG_MEMORY, LineCommand, LineEstimate};

use crate::{
    ctx::Ctx,
    policy::{LineRate, NARROW_BYTES_PER_S},
    wire::Uplink,
};

/// The rate that an unmeasured line is presumed to carry, bytes per second: 8 Mbit/s.
const MODEST: u64 = 1_000_000;
/// The same if its owner has set a limit: 50 Mbit/s.
const TRUSTED: u64 = 6_250_000;
/// Shortest and longest pause between two trials. It doubles while they find nothing.
const TRIAL_PAUSE: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(240));
/// Children may leave before their frames have measured the line. A trial follows after this time.
const SUSPECT_DELAY: Duration = Duration::from_secs(2);
/// Two children that leave as starved within this time share their doubt of the estimate.
const STARVED_WITHIN: Duration = Duration::from_secs(30);

/// Follows the relay's estimate.
#[derive(Debug, Default)]
pub(super) struct LineWatch {
    estimate: LineEstimate,
    tried_at: Option<Time>,
    /// Trials since the rate last changed.
    trials: u32,
    /// The child that last left as starved.
    starved: Option<(NodeId, Time)>,
    /// When the first child left as starved since the last trial.
    suspect_since: Option<Time>,
    /// Whether a child left as starved before the last trial. Its stale frames may have filled the
    /// line throughout, so a second trial follows.
    must_repeat: bool,
}

impl LineWatch {
    /// Updates `rate` from the relay's estimate.
    pub(super) fn update(&mut self, rate: &mut Option<LineRate>, estimate: Option<LineEstimate>) {
        let before = std::mem::replace(&mut self.estimate, estimate.unwrap_or_default());
        if before.bytes_per_s > 0 && self.estimate.bytes_per_s == 0 {
            // The node has moved, and its earlier trials concern another line.
            *self = Self::default();
        }
        let next = estimate.map(|it| LineRate {
            bytes_per_s: if it.is_measured {
                it.bytes_per_s
            } else {
                it.bytes_per_s.max(MODEST)
            },
            is_measured: it.is_measured,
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

    /// Clears the line of suspicion if it has had no backlog. The child then starved because this
    /// node did, and a trial would only burden a neighbour.
    pub(super) fn review_suspicion(&mut self, now: Time, backlog_at: Option<Time>) {
        self.suspect_since.take_if(|&mut since| {
            now >= since + SUSPECT_DELAY && backlog_at.is_none_or(|at| at + BACKLOG_MEMORY < since)
        });
    }

    /// The command for a trial, if one is due. `wants_more`: a tree needs more than the estimate.
    pub(super) fn poll_trial(&mut self, now: Time, wants_more: bool) -> Option<LineCommand> {
        let pause = (TRIAL_PAUSE.0 * (1 << self.trials.min(8))).min(TRIAL_PAUSE.1);
        let is_suspect = self.suspect_since.is_some()
            && self
                .starved
                .is_some_and(|(_, at)| now >= at + SUSPECT_DELAY)
            && self.tried_at.is_none_or(|at| now >= at + pause);
        let repeats = self.must_repeat && self.tried_at.is_some_and(|at| now >= at + TRIAL_PAUSE.0);
        let may_gain = if self.estimate.is_measured {
            now >= self.estimate.at.max(self.tried_at.unwrap_or_default()) + pause
        } else {
            let has_failed = self.estimate.bytes_per_s < MODEST && self.trials < 2;
            self.tried_at
                .is_none_or(|at| has_failed && now >= at + TRIAL_PAUSE.1)
        };
        if !(is_suspect || repeats || wants_more && may_gain) {
            return None;
        }
        self.tried_at = Some(now);
        self.trials += 1;
        self.must_repeat = self.suspect_since.take().is_some();
        Some(LineCommand::Try)
    }

    /// Records that `child` has left as starved. Returns the command, unless a recent measurement
    /// explains it.
    pub(super) fn on_starved(&mut self, now: Time, child: NodeId) -> Option<LineCommand> {
        self.suspect_since.get_or_insert(now);
        let before = self.starved.replace((child, now));
        let is_shared =
            before.is_some_and(|(other, at)| other != child && now.since(at) <= STARVED_WITHIN);

        let is_explained =
            self.estimate.is_measured && now.since(self.estimate.at) < STARVED_WITHIN;
        (!is_explained).then_some(LineCommand::Doubt { is_shared })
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
        watch.update(&mut None, Some(estimate));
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
    fn new_line_is_tried_at_once() {
        let mut watch = watch(2 * MODEST, false);
        assert!(watch.poll_trial(Time::ZERO, true).is_some());
        watch.update(&mut None, Some(LineEstimate::default()));
        assert_eq!(trials(&mut watch, true), [1, 241]);
    }

    #[test]
    fn starved_child_causes_no_trial_without_a_backlog() {
        let cases = [(None, false), (Some(2), false), (Some(9), true)];
        for (backlog_s, is_tried) in cases {
            let (mut watch, now) = (watch(MODEST, false), Time::from_secs(12));
            watch.on_starved(Time::from_secs(10), NodeId::from_index(1));
            watch.review_suspicion(now, backlog_s.map(Time::from_secs));

            assert_eq!(watch.poll_trial(now, false).is_some(), is_tried);
        }
    }

    #[test]
    fn later_child_does_not_clear_a_suspicion() {
        let (mut watch, now) = (watch(MODEST, false), Time::from_secs(22));
        watch.on_starved(Time::from_secs(10), NodeId::from_index(1));
        watch.on_starved(Time::from_secs(20), NodeId::from_index(2));
        watch.review_suspicion(now, Some(Time::from_secs(9)));

        assert!(watch.poll_trial(now, false).is_some());
    }

    #[test]
    fn only_another_child_shares_a_doubt() {
        let mut watch = watch(MODEST, false);
        for (child, is_shared) in [(1, false), (1, false), (2, true)] {
            let doubt = watch.on_starved(Time::from_secs(1), NodeId::from_index(child));
            assert_eq!(doubt, Some(LineCommand::Doubt { is_shared }));
        }
    }

    #[test]
    fn starved_child_causes_a_trial_and_its_repeat() {
        for (wants_more, seconds) in [(false, [3, 18]), (true, [1, 16])] {
            let mut watch = watch(MODEST, false);
            watch.on_starved(Time::from_secs(1), NodeId::from_index(1));
            assert_eq!(trials(&mut watch, wants_more), seconds);
        }
    }
}
