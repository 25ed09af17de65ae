//! The demand of one application in a region, smoothed over time.

use std::time::Duration;

use opus_core::Time;
use opus_model::terms::Part;

use crate::cell::terms::Costs;

/// Relative change of demand that triggers new marginal values. A change of one slot does too.
const CHANGE: f64 = 0.05;

/// Time for which falling demand keeps its peak. It may return, and moving a slot has a cost. A
/// falling floor share does too: by then the regions with a larger share have bought their slots.
const MEMORY: Duration = Duration::from_secs(10);

/// The demand of one application in this region.
#[derive(Clone, Debug, Default)]
pub(in crate::cell) struct AppDemand {
    /// Peak demand within [`MEMORY`], in slots.
    demand: f64,
    /// Time of that peak.
    at: Time,
    /// Peak floor share within [`MEMORY`], and the time of that peak.
    floor: (u64, Time),
    /// The demand and the share of floor and ceiling that the exchange's marginal values are based
    /// on.
    valued: Option<(f64, Part)>,
    costs: Costs,
}

impl AppDemand {
    pub(super) const fn peak(&self) -> f64 {
        self.demand
    }

    /// The demand that the exchange's marginal values are based on.
    #[cfg(test)]
    pub(in crate::cell) fn valued(&self) -> Option<f64> {
        self.valued.map(|(demand, _)| demand)
    }

    /// Forces new marginal values.
    pub(super) const fn revalue(&mut self) {
        self.valued = None;
    }

    /// Subtracts demand that moved to another cell.
    pub(super) fn subtract(&mut self, demand: f64) {
        self.demand = (self.demand - demand).max(0.0);
    }

    /// Records the current floor share and returns its recent peak.
    pub(super) fn peak_floor(&mut self, floor: u64, now: Time) -> u64 {
        if floor >= self.floor.0 || now.since(self.floor.1) >= MEMORY {
            self.floor = (floor, now);
        }
        self.floor.0
    }

    pub(super) fn record(&mut self, demand: f64, now: Time) {
        if demand >= self.demand || now.since(self.at) >= MEMORY {
            self.demand = demand;
            self.at = now;
        }
    }

    pub(super) const fn reset_floor(&mut self, now: Time) {
        self.floor = (0, now);
    }

    /// Records the input of the marginal values that were sent to the exchange.
    pub(super) fn set_valued(&mut self, demand: f64, part: Part, costs: Costs) {
        self.valued = Some((demand, part));
        self.costs = costs;
    }

    /// Returns whether the exchange's marginal values are close enough to this input.
    pub(super) fn is_current(&self, demand: f64, part: Part, costs: &Costs) -> bool {
        let is_close = |(valued, share)| !changed(valued, demand) && !differs(share, part);
        self.valued.is_some_and(is_close) && self.costs == *costs
    }

    /// Returns whether there is demand, or the exchange still assumes some.
    pub(super) fn is_active(&self) -> bool {
        self.demand > 0.0 || self.valued.is_some_and(|(demand, _)| demand > 0.0)
    }

    /// The delay costs last sent to the exchange.
    pub(super) const fn costs(&self) -> &Costs {
        &self.costs
    }
}

/// Returns whether floor or ceiling changed by more than [`CHANGE`]. Small counts are thus tracked
/// exactly.
fn differs(before: Part, now: Part) -> bool {
    let far = |one: u64, other: u64| one.abs_diff(other) as f64 > CHANGE * one as f64;
    let ceiling = |part: Part| part.ceiling.unwrap_or(u64::MAX);
    far(before.floor, now.floor) || far(ceiling(before), ceiling(now))
}

/// Returns whether a change of demand justifies new marginal values.
pub(super) fn changed(before: f64, now: f64) -> bool {
    let threshold = (CHANGE * before).min(1.0);
    (now - before).abs() > threshold || (now == 0.0) != (before == 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_share_rises_immediately_and_falls_late() {
        let mut state = AppDemand::default();
        let shares = [(100, 6), (109, 2), (110, 2), (111, 4)];
        let shares = shares.map(|(second, share)| state.peak_floor(share, Time::from_secs(second)));
        assert_eq!(shares, [6, 6, 2, 4]);
    }
}
