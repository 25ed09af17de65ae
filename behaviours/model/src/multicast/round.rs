//! Adds a standby detour around each link that is a single point of failure.
//!
//! A link can be down for longer than any estimate predicts, and then loses every frame without
//! another path. A node with one hot link and no standby link therefore gets the most reliable
//! detour. It costs nothing while the link works, because standby links carry only unacknowledged
//! frames.

use crate::{
    flow::{Plan, Reach, Standby},
    paths::lightest_in_time,
};

/// Weight added per hop, which prefers the shorter of two equally reliable paths.
const HOP: f64 = 1e-5;

/// Adds the detours that meet the deadline to `plan`.
pub(super) fn with_detours(reach: &Reach<'_>, mut plan: Plan) -> Plan {
    let links = reach.network.links();
    let hot: Vec<usize> = plan.hot.iter().map(|hot| hot.link).collect();
    let is_sender = |node: usize| hot.iter().any(|&link| links[link].from == node);
    for &only in &hot {
        let node = links[only].from;
        let branches = hot.iter().filter(|&&link| links[link].from == node).count();
        let has_others = plan.standby(node).is_some_and(|others| !others.is_empty());
        if branches > 1 || has_others {
            continue;
        }
        let weight = |link: usize| {
            if link == only {
                f64::INFINITY
            } else {
                reach.network.miss(link) + HOP
            }
        };
        let left_ms = reach.flow.deadline_ms - reach.since_ms[node];
        let way = lightest_in_time(reach, node, left_ms, weight).unwrap_or_default();
        for (at, link) in way.into_iter().enumerate() {
            // A node with hot links forwards the frame anyway.
            if at > 0 && is_sender(links[link].from) {
                break;
            }
            add(&mut plan, links[link].from, link);
        }
    }
    plan
}

fn add(plan: &mut Plan, node: usize, link: usize) {
    let links = vec![link];
    match plan.standby.iter_mut().find(|at| at.node == node) {
        Some(at) if at.links.contains(&link) => {}
        Some(at) => at.links.push(link),
        None => plan.standby.push(Standby { node, links }),
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Link, Network,
        flow::Reach,
        multicast::plan_many,
        rule::predict,
        tests::{flow, flow_to, goal},
    };

    #[test]
    fn single_reliable_link_gets_a_detour() {
        // Node 0 reaches 1 directly and via 2.
        let ends = [(0, 1), (1, 0), (0, 2), (2, 0), (2, 1), (1, 2)];
        let network = |outage: f64| {
            let link = |(at, &(from, to)): (usize, &(usize, usize))| Link {
                loss: 1e-4,
                outage: if at == 0 { outage } else { 0.0 },
                ..Link::new(from, to, 10.0)
            };
            let links = ends.iter().enumerate().map(link).collect();
            Network::new(3, links, vec![]).expect("a network")
        };
        let calm = network(0.0);
        let sinks = flow_to(&[1], 100.0);
        let goal = goal(0.999, true);
        let many = plan_many(&calm, &sinks, goal, &[]);
        assert_eq!(many.plan.hot.len(), 1, "{many:?}");
        assert_eq!(many.plan.standby(0), Some(&[2][..]));
        assert_eq!(many.plan.standby(2), Some(&[4][..]));
        let flow = flow(0, 1, 100.0);
        let cut = network(1.0);
        let found = predict(&Reach::new(&cut, flow), &many.plan, 1).reliability;
        assert!(
            found > 0.999,
            "the direct link is permanently down: {found}"
        );
    }
}
