//! Choice of a reliability target above the promised one, where that pays off.
//!
//! A plan that misses fewer frames sends more duplicates. The best plan has the highest utility to
//! all sinks, net of link costs at the network's price. The search starts at the current target and
//! moves up while that improves the result, or else down. A new target must gain at least a tenth
//! of the cost difference, so that small gains do not trigger a new plan.
//!
//! The costs of link monitoring and of the few retransmissions are ignored.
//!
//! Source: Opus 3.2, 3.4 (redundancy by marginal utility).

use opus_model::{
    audience::{Audience, Choice},
    multicast::{MulticastPlan, Sinks},
    network::Network,
};

/// Candidate targets. Each allows about a third of the misses of its predecessor.
const TARGETS: [f64; 5] = [0.99, 0.997, 0.999, 0.9997, 0.9999];
/// Minimum net gain of a new target, as a fraction of the cost difference.
const MARGIN: f64 = 0.1;

/// The reliability target of a plan, with its utility and cost.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PlanTarget {
    /// Fraction of frames that each sink should receive in time.
    pub target: f64,
    /// Utility per second of the frames to all sinks.
    pub value: f64,
    /// Cost per second of the links at the network's price.
    pub cost: f64,
}

/// The inputs for choosing a target.
#[derive(Clone, Debug)]
pub(crate) struct TargetSearch {
    pub(crate) audience: Audience,
    /// Price per second of one millisecond of link delay.
    pub(crate) price: f64,
    /// The current target, if one was chosen earlier.
    pub(crate) present: Option<f64>,
    /// Whether the target is due for re-evaluation.
    pub(crate) is_due: bool,
}

impl TargetSearch {
    /// Returns the plan with the highest net utility, and its target if that exceeds `promise`.
    /// `plan` computes the plan for a target.
    pub(super) fn choose(
        &self,
        promise: f64,
        plan: impl Fn(f64) -> (MulticastPlan, Choice),
    ) -> (Option<PlanTarget>, MulticastPlan) {
        let beyond = TARGETS.into_iter().filter(|&aim| aim > promise);
        let targets: Vec<f64> = std::iter::once(promise).chain(beyond).collect();
        let present = self.present.unwrap_or(promise);
        let from = targets.iter().rposition(|&target| target <= present);
        let from = from.unwrap_or(0);
        let mut best = (targets[from], plan(targets[from]));
        if self.is_due {
            let (lower, higher) = (targets[..from].iter().rev(), &targets[from + 1..]);
            if !self.climb(higher, &mut best, &plan) {
                self.climb(lower, &mut best, &plan);
            }
        }
        let (target, (many, choice)) = best;
        let aim = PlanTarget {
            target,
            value: choice.value,
            cost: self.price * choice.cost,
        };
        ((target > promise).then_some(aim), many)
    }

    /// Tries `targets` in order until one is worse than `best`. Returns whether `best` improved.
    fn climb<'a>(
        &self,
        targets: impl IntoIterator<Item = &'a f64>,
        best: &mut (f64, (MulticastPlan, Choice)),
        plan: impl Fn(f64) -> (MulticastPlan, Choice),
    ) -> bool {
        let mut is_better = false;
        for &target in targets {
            let next = plan(target);
            let (now, then) = (best.1.1, next.1);
            let gain = then.net(self.price) - now.net(self.price);
            let change = self.price * (then.cost - now.cost).abs();
            if gain > MARGIN * change {
                *best = (target, next);
                is_better = true;
            } else if change > 0.0 {
                break;
            }
        }
        is_better
    }

    /// Returns a plan's cost, in milliseconds of round-trip time, and its utility to all sinks.
    pub(super) fn weigh(
        &self,
        network: &Network,
        flow: &Sinks<'_>,
        many: &MulticastPlan,
    ) -> Choice {
        let reach = flow.reach(network, &many.plan);
        let hot = many.plan.hot.iter();
        let deliveries = many.sinks.iter().map(|sink| {
            let round_trip_ms = 2.0 * reach.since_ms[sink.sink];
            (round_trip_ms, sink.predicted)
        });
        Choice {
            cost: hot.map(|hot| reach.round_trip_ms(hot.link)).sum(),
            value: self.audience.value(deliveries),
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_model::utility::Curve;

    use super::*;

    /// Returns the chosen target if frames are worth `worth`, and cutting the misses to a third
    /// costs 10 ms of links.
    fn chosen_target(worth: f64, present: Option<f64>, is_due: bool) -> f64 {
        let search = TargetSearch {
            audience: Audience {
                curve: Curve::linear(),
                latency_ms: 500.0,
            },
            price: 0.002,
            present,
            is_due,
        };
        let plan = |target: f64| {
            let cost = 100.0 - 10.0 * (1.0 - target).log(3.0);
            let value = worth * target;
            (MulticastPlan::default(), Choice { cost, value })
        };
        let (aim, _) = search.choose(0.95, plan);
        assert!(aim.is_none_or(|aim| (aim.value - worth * aim.target).abs() < 1e-9));
        aim.map_or(0.95, |aim| aim.target)
    }

    #[test]
    fn higher_utility_raises_target() {
        let aims = [0.1, 1.0, 5.0, 20.0, 100.0, 1e4].map(|worth| chosen_target(worth, None, true));
        assert!(aims.is_sorted(), "{aims:?}");
        assert_eq!((aims[0], aims[5]), (0.95, 0.9999));
        for worth in [0.1, 5.0, 100.0] {
            let chosen = chosen_target(worth, None, true);
            assert!(
                chosen_target(worth, Some(0.9999), true) >= chosen,
                "a small gain does not lower the target"
            );
            assert_eq!(
                chosen_target(worth, Some(0.997), false),
                0.997,
                "the target is not due for re-evaluation"
            );
        }
        assert_eq!(chosen_target(0.1, Some(0.9999), true), 0.95);
    }
}
