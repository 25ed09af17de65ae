//! Adjusts a flow's planning target from the delivery reports of its destination.
//!
//! Plans rely on estimates, which may be optimistic. Each second, the destination reports how many
//! frames were due and how many arrived in time. The *miss budget* is `1 - target`. When misses
//! significantly exceed it, the fraction of the budget that plans may use shrinks by a factor of
//! 0.7. Every ten seconds it grows by a factor of 1.1, up to the full budget, if the misses allow.
//!
//! The test is significant if the budget is below the exact lower 99.9 % bound of the miss rate
//! (Clopper, Pearson 1934). One outage drops many frames in the same second. Counts are therefore
//! divided by their overdispersion, so that a burst counts as one event.
//!
//! Weaknesses: feedback reacts to all misses, including an overloaded destination, which no plan
//! can fix. The fraction therefore never falls below a tenth. Detection is slow for small budgets:
//! 100 frames per second at a target of 0.999 allow only six misses per minute.
//!
//! Source: Opus 3.4; relay.md, section 6.

use crate::Beta;

/// Factor applied to the planned fraction when misses exceed the budget.
const CUT: f64 = 0.7;

/// Factor applied to the planned fraction every [`RAISE_EVERY_S`].
const RAISE: f64 = 1.1;

/// Seconds between two raises.
const RAISE_EVERY_S: u32 = 10;

/// Minimum planned fraction of the budget.
const SHARE_MIN: f64 = 0.1;

/// Significance level of the test.
const SIGNIFICANCE: f64 = 1e-3;

/// Mean lifetimes of reports, seconds. The long window detects a small excess, and the short one a
/// broken link.
const MEMORIES_S: [f64; 2] = [120.0, 10.0];

/// Seconds of reports ignored after a cut, until the frames of the new plan are due.
const SETTLE_S: u32 = 3;

/// The delivery history of one flow, and the resulting planning target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Feedback {
    /// The fraction of frames that may miss their deadline, 0..=1.
    budget: f64,
    /// The fraction of the budget that plans may use, [`SHARE_MIN`]..=1.
    share: f64,
    /// In the order of [`MEMORIES_S`].
    windows: [MissWindow; 2],
    /// Number of upcoming reports that still describe the previous plan.
    stale: u32,
    /// Reports since the share last changed.
    reports: u32,
}

/// Exponentially decaying sums of the reports since the last cut.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct MissWindow {
    seconds: f64,
    due: f64,
    missed: f64,
    /// Sum of the squared misses per second.
    squares: f64,
}

impl Feedback {
    /// Starts without reports. `target` is the fraction of frames that must be in time. It is
    /// clamped to 0..=1, and NaN counts as 0.
    pub fn new(target: f64) -> Self {
        let target = if target > 0.0 { target.min(1.0) } else { 0.0 };
        Self {
            budget: 1.0 - target,
            share: 1.0,
            windows: [MissWindow::default(); 2],
            stale: 0,
            reports: 0,
        }
    }

    /// The target to plan for, 0..=1. Never below the flow's own target.
    pub fn target(&self) -> f64 {
        1.0 - self.budget * self.share
    }

    /// Records one second's report: the frames that were due, and how many arrived in time.
    ///
    /// Returns whether misses significantly exceed the budget, so that the flow needs a new plan.
    pub fn report(&mut self, due: u32, in_time: u32) -> bool {
        if self.stale > 0 {
            self.stale -= 1;
            return false;
        }
        for (window, memory_s) in self.windows.iter_mut().zip(MEMORIES_S) {
            window.fade(1.0 - 1.0 / memory_s);
            window.add(due, due.saturating_sub(in_time));
        }
        if self
            .windows
            .iter()
            .any(|window| window.is_above(self.budget))
        {
            self.share = (self.share * CUT).max(SHARE_MIN);
            self.windows = [MissWindow::default(); 2];
            (self.stale, self.reports) = (SETTLE_S, 0);
            return true;
        }
        self.reports += 1;
        if self.reports >= RAISE_EVERY_S {
            self.reports = 0;
            let [long, _] = &self.windows;
            if long.missed * RAISE <= long.due * self.budget {
                self.share = (self.share * RAISE).min(1.0);
            }
        }
        false
    }
}

impl MissWindow {
    fn fade(&mut self, to: f64) {
        self.seconds *= to;
        self.due *= to;
        self.missed *= to;
        self.squares *= to;
    }

    fn add(&mut self, due: u32, missed: u32) {
        let missed = f64::from(missed);
        self.seconds += 1.0;
        self.due += f64::from(due);
        self.missed += missed;
        self.squares += missed * missed;
    }

    /// Whether the miss rate is significantly above `budget`.
    fn is_above(&self, budget: f64) -> bool {
        if self.missed <= self.due * budget {
            return false;
        }
        // Index of dispersion of the misses per second; 1 for independent misses.
        let burst = (self.squares / self.missed - self.missed / self.seconds).max(1.0);
        let (missed, due) = (self.missed / burst, self.due / burst);
        Beta::new(missed, due - missed + 1.0).cumulated(budget) < SIGNIFICANCE
    }
}

#[cfg(test)]
mod tests;
