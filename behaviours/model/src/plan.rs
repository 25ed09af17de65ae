//! Plans a flow, so that it meets its reliability target with the fewest sends.
//!
//! The search greedily combines 10 to 20 candidate paths by gain per send until it meets the
//! target. It then removes links while the target still holds, and tries other paths in their
//! place. Each set of links is evaluated with the standard rule ([`rule`](mod@crate::rule)), which
//! accounts for shared risks, deadlines and retransmissions. With recovery, each sender gets
//! standby links. One hot path is then often enough, if the deadline leaves time to retransmit.
//!
//! If the target is unattainable, the plan achieves 99 % of the gain of flooding over the best
//! single path.
//!
//! Weaknesses: the search is a heuristic, so a cheaper plan may exist. Its work is bounded, so it
//! stops early on large, lossy networks. All hot links are eager.
//!
//! Source: Opus 3.4, "the cheapest way to meet both targets".

mod candidates;
mod detours;
mod goal;
mod many;
mod risks;
mod search;
#[cfg(test)]
mod tests;
mod trials;

pub use self::goal::Goal;
pub(crate) use self::goal::budget;
use self::{
    goal::GAIN,
    search::PlanSearch,
    trials::{Trial, Trials},
};
use crate::{
    flow::{Plan, Reach},
    rule::predict_roughly,
};

/// Finds a plan for the flow of `reach`; empty if no path is in time. Deterministic.
///
/// Takes about 0.1 s for 50 nodes and 200 links. Panics if the target is not a probability.
pub fn plan(reach: &Reach<'_>, goal: Goal) -> Plan {
    search(reach, goal, |search| search.best(goal.recovery))
}

/// Adapts `old` to changed link estimates. Keeps its needed hot links with new standby links if
/// they meet the target, and otherwise calls [`plan`](fn@plan).
///
/// `old` may have had another goal. Panics if it contains an unknown link.
pub fn revise(reach: &Reach<'_>, goal: Goal, old: &Plan) -> Plan {
    let hot: Vec<usize> = old.hot.iter().map(|hot| hot.link).collect();
    search(reach, goal, |search| {
        let kept = search.kept(&hot, goal.recovery);
        kept.or_else(|| search.best(goal.recovery))
    })
}

fn search(
    reach: &Reach<'_>,
    goal: Goal,
    find: impl FnOnce(&mut PlanSearch<'_>) -> Option<Trial>,
) -> Plan {
    assert!(
        (0.0..=1.0).contains(&goal.target),
        "invalid target: {goal:?}"
    );
    if reach.flow.source == reach.flow.destination {
        return Plan::default();
    }
    let mut search = PlanSearch::new(Trials::new(reach, goal));
    let Some(found) = find(&mut search) else {
        return Plan::default();
    };
    let plan = search.plan(&found);
    if found.low >= goal.target {
        return plan;
    }
    fall_back_to_many_paths(reach, goal, &search, plan)
}

/// Falls back to a plan with many paths if `plan` is well below the attainable reliability.
fn fall_back_to_many_paths(
    reach: &Reach<'_>,
    goal: Goal,
    search: &PlanSearch<'_>,
    plan: Plan,
) -> Plan {
    let flood = many::flood(reach, 1.0 - goal.target);
    let wanted = if flood >= goal.target {
        flood.min(1.0 - budget(goal))
    } else {
        flood - (1.0 - GAIN) / 2.0 * (flood - search.path).max(0.0)
    };
    let given = predict_roughly(reach, &plan).reliability;
    if given >= wanted.min(goal.target) {
        return plan;
    }
    let (links, share) = many::links(reach, &search.trials.risks, wanted);
    if share > given {
        search.trials.plan(&search.trials.useful(&links), false)
    } else {
        plan
    }
}
