//! Plans a flow with many sinks, so that each meets its target with the fewest sends.
//!
//! The search starts from the current tree or from the union of the most reliable paths. A sink
//! below its target needs a second path. *Bridges* provide one: they are links outside the tree
//! that fail independently of it. A bridge helps all sinks downstream, so the search repeatedly
//! adds the one that reduces the total shortfall most per send. It then removes links that no sink
//! needs.
//!
//! A link that is hot for one sink is free for the others. First copies use all hot links, and a
//! copy for one sink never suppresses a copy for another. Each sink is therefore evaluated alone
//! under the standard rule ([`rule`](mod@crate::rule)), using only the links on its own paths.
//!
//! With recovery, each sender awaits acknowledgements and retransmits once over the same link.
//! There are no standby links. The right detour depends on which sink lacks the frame, and most
//! other neighbours already hold the frame and would suppress it.
//!
//! Weaknesses: the search is a heuristic. Retransmission cannot repair outages, so these need hot
//! bridges even when there is time for a detour. Work is bounded: with 60 sinks and 10 % loss per
//! link, the search stops before it finds the best plan.
//!
//! Source: Opus 3.1, 3.4.

mod evaluator;
mod round;
mod search;
mod share;
mod sinks;
#[cfg(test)]
mod tests;
mod ways;

pub use self::sinks::{MulticastPlan, NEIGHBOURS_MAX, SinkForecast, Sinks};
use self::{evaluator::Evaluator, round::with_detours, search::MulticastSearch};
use crate::{
    flow::{Plan, Reach},
    network::Network,
    plan::{Goal, plan, revise},
};

/// Finds a plan that meets `goal` for each sink of `flow`, where possible. Deterministic.
///
/// `tree` holds the links to start from, such as the current tree; it may be empty or incomplete.
/// Panics if the target is not a probability, and if a node or link is out of range.
pub fn plan_many(network: &Network, flow: &Sinks<'_>, goal: Goal, tree: &[usize]) -> MulticastPlan {
    assert!(
        (0.0..=1.0).contains(&goal.target),
        "invalid target: {goal:?}"
    );
    match flow.sinks {
        [] => return MulticastPlan::default(),
        &[sink] => return plan_single_sink(network, flow, goal, |reach| plan(reach, goal), sink),
        _ => {}
    }
    let mut search = MulticastSearch::new(Evaluator::new(network, flow, goal));
    let found = search.best(tree);
    search.finish(&found)
}

/// Adapts `old` to changed link estimates by adding and removing links. Much faster than
/// [`plan_many`].
///
/// Panics like [`plan_many`], and if `old` contains an unknown link.
pub fn revise_many(network: &Network, flow: &Sinks<'_>, goal: Goal, old: &Plan) -> MulticastPlan {
    assert!(
        (0.0..=1.0).contains(&goal.target),
        "invalid target: {goal:?}"
    );
    match flow.sinks {
        [] => return MulticastPlan::default(),
        &[sink] => {
            return plan_single_sink(network, flow, goal, |reach| revise(reach, goal, old), sink);
        }
        _ => {}
    }
    let hot: Vec<usize> = old.hot.iter().map(|hot| hot.link).collect();
    let mut search = MulticastSearch::new(Evaluator::new(network, flow, goal));
    let found = search.revised(&hot);
    search.finish(&found)
}

/// Plans for a single sink, which can also use standby links.
fn plan_single_sink(
    network: &Network,
    flow: &Sinks<'_>,
    goal: Goal,
    find: impl FnOnce(&Reach<'_>) -> Plan,
    sink: usize,
) -> MulticastPlan {
    let reach = Reach::new(network, flow.to(sink));
    let mut plan = find(&reach);
    if goal.recovery {
        plan = with_detours(&reach, plan);
    }
    let predicted = crate::rule::predict_roughly(&reach, &plan).reliability;
    let attainable = Evaluator::new(network, flow, goal).attainable()[0];
    let sinks = vec![SinkForecast::new(sink, predicted, attainable, goal)];
    MulticastPlan { plan, sinks }
}
