//! Suspends a plan that delivers worse than the tree.
//!
//! The planner knows loss and delay, but not the capacity of a node without an upload limit. Where
//! a plan's copies overload a line, sinks miss frames, and their feedback asks for more copies. The
//! root therefore compares the misses under the plan with those under the tree. If the plan is much
//! worse, frames return to the tree for a time that grows with each such trial.
//!
//! A long outage looks like overload. The pause ends early if the tree turns out to be as bad.
//! Reports are trusted, so one sink that invents misses can suspend the plan for all.

use std::time::Duration;

use opus_core::{Backoff, Time};

/// Minimum duration of a sample, and minimum number of frames that were due in it.
const SAMPLE: Duration = Duration::from_secs(3);
const SAMPLE_DUE_MIN: u64 = 30;
/// Consecutive bad samples that suspend a plan. One alone may be a short outage.
const STRIKES: u8 = 2;
/// A sample is bad if all sinks together miss this fraction of their frames, and this multiple of
/// their misses under the tree.
const MISSED_MIN: f64 = 0.1;
const WORSE_BY: f64 = 1.5;
/// Time after a frame's deadline until its sink has reported it.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Time in which the next plan bypasses a bad link.
const BYPASS_TIME: Duration = Duration::from_secs(5);
/// The time for which frames return to the tree.
const PAUSE: Backoff = Backoff::from_secs(60, 3_600).with_factor(4);

/// The sinks' misses with and without a plan, and the pause that follows from them.
#[derive(Debug, Default)]
pub(super) struct Overload {
    /// Whether the sample is of a plan.
    is_planned: bool,
    /// Start of the sample. Earlier reports concern frames from before the last switch.
    since: Time,
    due: u64,
    missed: u64,
    /// Missed frames per second under the tree. Sinks that miss none do not report then, so a
    /// fraction would be too high.
    tree_misses: f64,
    /// Missed frames per second under the suspended plan.
    plan_misses: f64,
    strikes: u8,
    /// Whether a bad link has excused the misses since the last good sample.
    is_excused: bool,
    paused_until: Time,
    /// Length of the last pause.
    pause: Duration,
}

impl Overload {
    /// Records a sink's report: `due` frames, of which `on_time` arrived in time.
    pub(super) fn record(&mut self, now: Time, due: u64, on_time: u64) {
        if now >= self.since {
            self.due = self.due.saturating_add(due);
            self.missed = self.missed.saturating_add(due.saturating_sub(on_time));
        }
    }

    /// Gives the next plan its chance after a link has degraded. Overload degrades links too, so
    /// this works only once.
    pub(super) fn excuse(&mut self, now: Time) {
        if self.is_planned && !std::mem::replace(&mut self.is_excused, true) {
            self.strikes = 0;
            self.begin_sample(now + BYPASS_TIME);
        }
    }

    /// Evaluates the sample if it is complete. Returns whether the plan must be suspended now.
    pub(super) fn review(&mut self, now: Time, is_planned: bool, deadline: Duration) -> bool {
        if std::mem::replace(&mut self.is_planned, is_planned) != is_planned {
            self.strikes = 0;
            self.begin_sample(now + deadline + REPORT_DELAY);
        }
        let lasted = now.since(self.since);
        if lasted < SAMPLE || (is_planned && self.due < SAMPLE_DUE_MIN) {
            return false;
        }
        let misses = self.missed as f64 / lasted.as_secs_f64();
        let is_bad = self.missed as f64 > MISSED_MIN * self.due as f64
            && misses > WORSE_BY * self.tree_misses;
        self.begin_sample(now);
        if !is_planned {
            self.tree_misses = misses;
            if misses >= self.plan_misses {
                self.paused_until = now;
            }
            return false;
        }
        self.is_excused &= is_bad;
        self.strikes = if is_bad { self.strikes + 1 } else { 0 };
        if self.strikes < STRIKES {
            return false;
        }
        (self.strikes, self.plan_misses) = (0, misses);
        self.pause = PAUSE.after(self.pause);
        self.paused_until = now + self.pause;
        true
    }

    /// Returns whether frames must stay on the tree.
    pub(super) fn is_paused(&self, now: Time) -> bool {
        now < self.paused_until
    }

    fn begin_sample(&mut self, since: Time) {
        (self.since, self.due, self.missed) = (since, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which frames switch between tree and plan. `missed` gives the misses
    /// of 100 frames by second, and by whether a plan is in use.
    fn switches(missed: impl Fn(u64, bool) -> u64) -> Vec<u64> {
        let (mut overload, mut is_planned) = (Overload::default(), false);
        let mut switches = Vec::new();
        for second in 1..500 {
            let now = Time::from_secs(second);
            overload.record(now, 100, 100 - missed(second, is_planned));
            overload.review(now, is_planned, Duration::from_secs(1));
            if is_planned != (second >= 10 && !overload.is_paused(now)) {
                is_planned = !is_planned;
                switches.push(second);
            }
        }
        switches
    }

    #[test]
    fn harmful_plan_is_suspended_for_growing_times() {
        let switches = switches(|_, is_planned| if is_planned { 50 } else { 2 });
        assert_eq!(switches, [10, 19, 79, 88, 328, 337]);
    }

    #[test]
    fn plan_survives_short_outage_and_bad_network() {
        assert_eq!(switches(|second, _| 100 * u64::from(second == 50)), [10]);
        assert_eq!(switches(|_, _| 40), [10]);
    }

    #[test]
    fn plan_resumes_if_tree_is_as_bad() {
        let switches = switches(|second, _| if second > 49 { 40 } else { 0 });
        assert_eq!(switches, [10, 55, 61]);
    }

    #[test]
    fn degraded_links_delay_a_suspension_once() {
        let mut overload = Overload::default();
        let suspended_at = (1..60).find(|&second| {
            let now = Time::from_secs(second);
            overload.record(now, 100, 0);
            overload.excuse(now);
            overload.review(now, true, Duration::ZERO)
        });

        assert_eq!(suspended_at, Some(13));
    }
}
