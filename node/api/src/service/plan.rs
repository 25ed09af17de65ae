//! The `plan` of `app.show`: the links that carry a timed application's frames, and the forecast
//! for each sink.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use opus_core::NodeId;
use opus_ipc::message::{PlanSink, PlanView};
use opus_site::plans;

type DirectedLink = (NodeId, NodeId);

/// The IPC view of the plan of `source` for the reliability `target`.
pub(super) fn view(source: NodeId, target: f64, plan: &plans::PlanView) -> PlanView {
    let name = |id: &NodeId| opus_swarm::peer_id(id).to_string();
    let sink = |forecast: &plans::Forecast| PlanSink {
        node: name(&forecast.sink),
        predicted: forecast.predicted,
        // The bound for all links assumes no retransmission, so a plan can exceed it.
        attainable: forecast.attainable.max(forecast.predicted),
        measured: forecast.measured,
        paths: disjoint_paths(&plan.hot, source, forecast.sink) as u64,
    };
    PlanView {
        target,
        followed: plan.followed,
        carriers: plan.carriers as u64,
        hot: plan
            .hot
            .iter()
            .map(|(from, to)| (name(from), name(to)))
            .collect(),
        standby: plan.standby.len() as u64,
        sinks: plan.sinks.iter().map(sink).collect(),
    }
}

/// Number of link-disjoint paths from `from` to `to`, found by breadth-first augmenting paths.
fn disjoint_paths(links: &[DirectedLink], from: NodeId, to: NodeId) -> usize {
    let mut taken = vec![false; links.len()];
    let mut count = 0;
    while let Some(path) = augmenting(links, &taken, from, to) {
        for link in path {
            taken[link] = !taken[link];
        }
        count += 1;
    }
    count
}

/// The links of an augmenting path. It uses free links forwards, and taken links backwards, which
/// frees them.
fn augmenting(
    links: &[DirectedLink],
    taken: &[bool],
    from: NodeId,
    to: NodeId,
) -> Option<Vec<usize>> {
    let ends = |link: usize| {
        let (tail, head) = links[link];
        if taken[link] {
            (head, tail)
        } else {
            (tail, head)
        }
    };
    let mut reached: BTreeMap<NodeId, Option<usize>> = BTreeMap::from([(from, None)]);
    let mut next = VecDeque::from([from]);
    while let Some(at) = next.pop_front().filter(|&at| at != to) {
        for link in (0..links.len()).filter(|&link| ends(link).0 == at) {
            let head = ends(link).1;
            if let Entry::Vacant(entry) = reached.entry(head) {
                entry.insert(Some(link));
                next.push_back(head);
            }
        }
    }
    let mut path = Vec::new();
    let mut at = to;
    while at != from {
        let link = (*reached.get(&at)?)?;
        path.push(link);
        at = ends(link).0;
    }
    (!path.is_empty()).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(links: &[(u32, u32)], from: u32, to: u32) -> usize {
        let node = NodeId::from_index;
        let links: Vec<DirectedLink> = links.iter().map(|&(a, b)| (node(a), node(b))).collect();
        disjoint_paths(&links, node(from), node(to))
    }

    #[test]
    fn paths_that_share_a_link_count_once() {
        let joined = [(0, 1), (0, 2), (1, 3), (2, 3), (3, 4)];
        assert_eq!(paths(&joined, 0, 4), 1);
        assert_eq!(paths(&joined, 0, 3), 2);
        assert_eq!(paths(&joined, 4, 0), 0, "links have a direction");
        assert_eq!(paths(&joined, 0, 0), 0);
    }

    #[test]
    fn shortest_path_is_replaced_by_two_disjoint_ones() {
        // The shortest path, 0 1 4 5, blocks both 0 1 2 6 5 and 0 3 7 4 5.
        let links = [
            (0, 1),
            (1, 4),
            (4, 5),
            (1, 2),
            (2, 6),
            (6, 5),
            (0, 3),
            (3, 7),
            (7, 4),
        ];
        assert_eq!(paths(&links, 0, 5), 2);
    }
}
