//! Decides whether the sinks of a node keep missing their application's target.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

/// Time for which the target must be missed.
const WINDOW: Duration = Duration::from_secs(15);
/// Misses must occur within this time of both ends of the window, so one outage does not count.
const EDGE: Duration = Duration::from_secs(5);
/// The target of an application that promises nothing.
const TARGET_UNSET: f64 = 0.9;

/// The recent deliveries to the sinks of one overlay.
#[derive(Debug, Default)]
pub(crate) struct TargetWatch {
    /// Time, frames due and frames missed: one entry for each second of the window at most.
    counts: VecDeque<(Time, u64, u64)>,
    /// The first miss of the current run, in which no two are more than [`EDGE`] apart.
    missing_since: Time,
    missed_at: Option<Time>,
    starved_since: Option<Time>,
    shed_since: Option<Time>,
    is_failing: bool,
}

impl TargetWatch {
    pub(super) fn record(&mut self, now: Time, due: u64, on_time: u64) {
        let missed = due.saturating_sub(on_time);
        match self
            .counts
            .back_mut()
            .filter(|(at, ..)| now.since(*at) < Duration::from_secs(1))
        {
            Some((_, all, lost)) => (*all, *lost) = (*all + due, *lost + missed),
            None => self.counts.push_back((now, due, missed)),
        }
        self.counts.retain(|(at, ..)| now.since(*at) <= WINDOW);
        if missed > 0
            && self
                .missed_at
                .replace(now)
                .is_none_or(|at| now.since(at) > EDGE)
        {
            self.missing_since = now;
        }
    }

    /// Records whether the parent starves this node. No frame may arrive then to show the misses.
    pub(crate) fn set_starved(&mut self, now: Time, is_starved: bool) {
        self.starved_since = is_starved.then(|| self.starved_since.unwrap_or(now));
    }

    /// The same for the partners, whose verdict a new parent does not change.
    pub(crate) fn set_shed(&mut self, now: Time, is_shed: bool) {
        self.shed_since = is_shed.then(|| self.shed_since.unwrap_or(now));
    }

    /// Judges the window against `target`. Returns whether [`Self::is_failing`] has changed.
    pub(crate) fn review(&mut self, now: Time, target: f64) -> bool {
        let target = if target > 0.0 { target } else { TARGET_UNSET };
        let due: u64 = self.counts.iter().map(|(_, due, _)| due).sum();
        let missed: u64 = self.counts.iter().map(|(.., missed)| missed).sum();
        let is_lasting = self
            .missed_at
            .is_some_and(|at| now.since(at) <= EDGE && at.since(self.missing_since) >= WINDOW);
        let is_failing = (is_lasting && missed as f64 > (1.0 - target) * due as f64)
            || self.starved_since.is_some_and(|at| now.since(at) >= WINDOW)
            || self.shed_since.is_some_and(|at| now.since(at) >= WINDOW);
        std::mem::replace(&mut self.is_failing, is_failing) != is_failing
    }

    pub(crate) const fn is_failing(&self) -> bool {
        self.is_failing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which a target of 0.99 counts as missed, if `missed` of 100 frames are lost
    /// in each.
    fn failing(missed: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut watch = TargetWatch::default();
        let is_failing = |&second: &u64| {
            let now = Time::from_secs(second);
            watch.record(now, 100, 100 - missed(second));
            watch.review(now, 0.99);
            watch.is_failing()
        };
        (0..60).filter(is_failing).collect()
    }

    #[test]
    fn fails_from_15_s_of_misses_until_they_end() {
        let seconds = failing(|second| 5 * u64::from((10..30).contains(&second)));
        assert_eq!(seconds, (25..35).collect::<Vec<_>>());
    }

    #[test]
    fn an_outage_and_misses_within_the_target_pass() {
        assert!(failing(|second| 100 * u64::from((10..20).contains(&second))).is_empty());
        assert!(failing(|second| second % 2).is_empty());
    }

    #[test]
    fn shed_member_fails_although_its_parent_feeds_it() {
        let mut watch = TargetWatch::default();
        watch.set_shed(Time::ZERO, true);
        watch.set_starved(Time::from_secs(5), false);
        assert!(watch.review(Time::from_secs(15), 1.0) && watch.is_failing());
    }

    #[test]
    fn lasting_starvation_fails_without_any_frame() {
        let mut watch = TargetWatch::default();
        watch.set_starved(Time::ZERO, true);
        assert!(!watch.review(Time::from_secs(14), 1.0));
        assert!(watch.review(Time::from_secs(15), 1.0) && watch.is_failing());
    }
}
