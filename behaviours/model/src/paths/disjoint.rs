//! Suurballe's pair of disjoint paths.

use crate::{frontier::Shortest, network::Network};

/// Two node-disjoint paths from `source` to `destination` with minimum total length, if they exist.
///
/// `length` of a link is 0 or more; an infinite one closes it. The lighter path comes first.
/// `O(m log n)`. Source: Suurballe, Tarjan 1984, "A quick method for finding shortest pairs of
/// disjoint paths".
pub fn disjoint_pair(
    network: &Network,
    source: usize,
    destination: usize,
    length: impl Fn(usize) -> f64,
) -> Option<[Vec<usize>; 2]> {
    if source == destination {
        return None;
    }
    let split = Split::new(network, source, destination, &length);
    let (distance, first) = split.shortest(&[], &vec![0.0; split.halves()])?;
    let (_, second) = split.shortest(&first, &distance)?;
    // Arcs that the two paths use in opposite directions cancel out.
    let cancels = |arc: Arc, other: &[Arc]| other.contains(&arc.turned());
    let mut arcs: Vec<Arc> = Vec::new();
    arcs.extend(first.iter().filter(|&&arc| !cancels(arc, &second)));
    arcs.extend(second.iter().filter(|&&arc| !cancels(arc, &first)));
    let links: Vec<usize> = arcs.iter().filter_map(|arc| arc.link()).collect();
    let mut starts = links
        .iter()
        .copied()
        .filter(|&link| network.links()[link].from == source);
    let mut pair = [starts.next()?, starts.next()?].map(|start| {
        let mut path = vec![start];
        let mut at = network.links()[start].to;
        while at != destination {
            let next = links
                .iter()
                .copied()
                .find(|&link| network.links()[link].from == at);
            let next = next.expect("flow is conserved at inner nodes");
            path.push(next);
            at = network.links()[next].to;
        }
        path
    });
    let sum = |path: &[usize]| path.iter().map(|&link| length(link)).sum::<f64>();
    if sum(&pair[1]) < sum(&pair[0]) {
        pair.reverse();
    }
    Some(pair)
}

/// The network with each node split into an entry half and an exit half, joined by one arc.
struct Split<'a, F> {
    network: &'a Network,
    source: usize,
    destination: usize,
    length: &'a F,
}

/// A step between halves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arc {
    /// Along a link.
    Link(usize),
    /// Against a link of the first path.
    LinkBack(usize),
    /// Through a node.
    Node(usize),
    /// Back through a node of the first path.
    NodeBack(usize),
}

impl Arc {
    const fn turned(self) -> Self {
        match self {
            Self::Link(link) => Self::LinkBack(link),
            Self::LinkBack(link) => Self::Link(link),
            Self::Node(node) => Self::NodeBack(node),
            Self::NodeBack(node) => Self::Node(node),
        }
    }

    const fn link(self) -> Option<usize> {
        match self {
            Self::Link(link) => Some(link),
            Self::LinkBack(_) | Self::Node(_) | Self::NodeBack(_) => None,
        }
    }
}

impl<'a, F: Fn(usize) -> f64> Split<'a, F> {
    const fn new(network: &'a Network, source: usize, destination: usize, length: &'a F) -> Self {
        Self {
            network,
            source,
            destination,
            length,
        }
    }

    const fn halves(&self) -> usize {
        2 * self.network.nodes()
    }

    /// The shortest path by reduced lengths, with the arcs of `taken` reversed.
    ///
    /// `potential`: distance of each half from the source before; halves `2 v` are entered, halves
    /// `2 v + 1` are left. Returns distances over the lengths themselves, and the arcs.
    fn shortest(&self, taken: &[Arc], potential: &[f64]) -> Option<(Vec<f64>, Vec<Arc>)> {
        let (start, end) = (2 * self.source + 1, 2 * self.destination);
        let mut paths = Shortest::new(self.halves());
        paths.start(start);
        while let Some((half, distance)) = paths.next() {
            for (next, arc, length) in self.steps(half, taken) {
                let reduced = (length + potential[half] - potential[next]).max(0.0);
                paths.reach(next, distance + reduced, (half, arc));
            }
        }
        let mut arcs = Vec::new();
        let mut at = end;
        while at != start {
            let (half, arc) = paths.before[at]?;
            arcs.push(arc);
            at = half;
        }
        Some((paths.distance, arcs))
    }

    fn steps(&self, half: usize, taken: &[Arc]) -> Vec<(usize, Arc, f64)> {
        let node = half / 2;
        let mut steps = Vec::new();
        let mut add = |half, arc: Arc, length: f64| {
            if length.abs() < f64::INFINITY {
                steps.push((half, arc, length));
            }
        };
        if half % 2 == 1 {
            for &link in self.network.outgoing(node) {
                let arc = Arc::Link(link);
                if !taken.contains(&arc) {
                    add(2 * self.network.links()[link].to, arc, (self.length)(link));
                }
            }
            if taken.contains(&Arc::Node(node)) {
                add(2 * node, Arc::NodeBack(node), 0.0);
            }
        } else {
            if node != self.destination && !taken.contains(&Arc::Node(node)) {
                add(2 * node + 1, Arc::Node(node), 0.0);
            }
            for &arc in taken {
                if let Arc::Link(link) = arc
                    && self.network.links()[link].to == node
                {
                    let from = self.network.links()[link].from;
                    add(2 * from + 1, arc.turned(), -(self.length)(link));
                }
            }
        }
        steps
    }
}
