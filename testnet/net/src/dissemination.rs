//! A reimplementation of the four dissemination graphs of Spines, as a baseline for plans.
//!
//! Spines sends each frame over all links of a graph, and each node forwards the first copy. A flow
//! has four graphs: two disjoint paths, extra paths at the source, extra paths at the destination,
//! and both. Spines switches between them when it detects problems. Here the failure probabilities
//! are known in advance, so each flow keeps its best graph.
//!
//! Spines also retransmits a lost frame once per link. That is not modelled.
//!
//! Source: Babay, Wagner, Dinitz, Amir 2017, "Timely, reliable, and cost-effective internet
//! transport service using dissemination graphs".

use opus_model::{
    flow::{Plan, Reach},
    network::in_time,
    paths::{Routes, disjoint_pair, lightest_in_time},
    rule::{Prediction, predict},
};

/// Weights of one millisecond relative to the miss probability, from most reliable to fastest
/// paths.
const DELAY_WEIGHTS: [f64; 5] = [0.0, 1e-5, 1e-4, 1e-3, 1.0];
/// Weight of one hop relative to the miss probability.
const HOP_WEIGHT: f64 = 1e-5;

/// Returns the most reliable single path found within the deadline, if any.
pub fn best_path(reach: &Reach<'_>) -> Option<(Plan, Prediction)> {
    let (source, limit_ms) = (reach.flow.source, reach.flow.deadline_ms);
    let path = lightest_in_time(reach, source, limit_ms, |link| {
        reach.network.miss(link) + HOP_WEIGHT
    })?;
    Some(predicted(reach, path))
}

/// Returns the most reliable pair of disjoint paths found within the deadline, if any.
pub fn two_paths(reach: &Reach<'_>) -> Option<(Plan, Prediction)> {
    let (network, flow) = (reach.network, reach.flow);
    let links = network.links();
    let is_in_time = |path: &Vec<usize>| {
        let delay_ms = path.iter().map(|&link| links[link].delay_ms).sum();
        in_time(delay_ms, flow.deadline_ms)
    };
    let pairs = DELAY_WEIGHTS.iter().filter_map(|ms| {
        let length = |link: usize| network.miss(link) + HOP_WEIGHT + ms * links[link].delay_ms;
        disjoint_pair(network, flow.source, flow.destination, length)
    });
    let pairs = pairs.filter(|pair| pair.iter().all(is_in_time));
    let plans = pairs.map(|pair| predicted(reach, pair.concat()));
    plans.max_by(|a, b| a.1.reliability.total_cmp(&b.1.reliability))
}

/// Returns the four graphs with their predictions: two disjoint paths, then extra paths at the
/// source, at the destination, and at both.
pub fn four_graphs(reach: &Reach<'_>) -> [(Plan, Prediction); 4] {
    let two = two_paths(reach).map_or_else(Vec::new, |(plan, _)| {
        plan.hot.iter().map(|hot| hot.link).collect()
    });
    let (from, to) = (at_source(reach), at_destination(reach));
    let graphs = [
        two.clone(),
        [&two[..], &from].concat(),
        [&two[..], &to].concat(),
        [&two[..], &from, &to].concat(),
    ];
    graphs.map(|mut links| {
        links.sort_unstable();
        links.dedup();
        predicted(reach, links)
    })
}

/// Returns the cheapest graph that meets `target`, or the most reliable one if none does.
pub fn cheapest(graphs: &[(Plan, Prediction); 4], target: f64) -> Prediction {
    let all = || graphs.iter().map(|graph| graph.1);
    let meets = all().filter(|graph| graph.reliability >= target);
    let cheapest = meets.min_by(|a, b| a.cost.total_cmp(&b.cost));
    let surest = || all().max_by(|a, b| a.reliability.total_cmp(&b.reliability));
    cheapest.or_else(surest).expect("there are four")
}

/// Returns the links of the fastest path through each neighbour of the source, if it meets the
/// deadline.
fn at_source(reach: &Reach<'_>) -> Vec<usize> {
    let (network, flow) = (reach.network, reach.flow);
    let links = network.links();
    let onward = fastest(reach, flow.destination, flow.source);
    let mut graph = Vec::new();
    for &link in network.outgoing(flow.source) {
        let neighbour = links[link].to;
        if in_time(
            links[link].delay_ms + onward.distance[neighbour],
            flow.deadline_ms,
        ) {
            graph.push(link);
            graph.extend(onward.path(network, neighbour));
        }
    }
    graph
}

/// Returns the links of the fastest path through each neighbour of the destination, if it meets the
/// deadline.
fn at_destination(reach: &Reach<'_>) -> Vec<usize> {
    let (network, flow) = (reach.network, reach.flow);
    let links = network.links();
    let mut graph = Vec::new();
    for &link in network.incoming(flow.destination) {
        let neighbour = links[link].from;
        let toward = fastest(reach, neighbour, flow.destination);
        if in_time(
            links[link].delay_ms + toward.distance[flow.source],
            flow.deadline_ms,
        ) {
            graph.extend(toward.path(network, flow.source));
            graph.push(link);
        }
    }
    graph
}

/// Returns the fastest routes to `node` that avoid the node `closed`.
fn fastest(reach: &Reach<'_>, node: usize, closed: usize) -> Routes {
    let links = reach.network.links();
    Routes::to(reach.network, node, |link| {
        if [links[link].from, links[link].to].contains(&closed) {
            f64::INFINITY
        } else {
            links[link].delay_ms
        }
    })
}

fn predicted(reach: &Reach<'_>, links: Vec<usize>) -> (Plan, Prediction) {
    let plan = Plan::eager(links);
    let prediction = predict(reach, &plan, 0);
    (plan, prediction)
}

#[cfg(test)]
mod tests {
    use opus_model::plan::{Goal, plan};

    use super::*;
    use crate::flows::flow;

    #[test]
    fn plan_meets_target_with_at_most_two_path_cost() {
        for id in [0, 8, 28, 35] {
            let (network, flow) = flow(id, 0);
            let reach = Reach::new(&network, flow);
            let goal = Goal {
                target: 0.999,
                recovery: true,
            };
            let prediction = predict(&reach, &plan(&reach, goal), 0);
            let two = two_paths(&reach).expect("these have two").1;
            assert!(
                prediction.reliability >= goal.target,
                "{id}: {prediction:?}"
            );
            assert!(
                prediction.sends <= 1.01 * two.sends,
                "{id}: {prediction:?}, {two:?}"
            );
        }
    }
}
