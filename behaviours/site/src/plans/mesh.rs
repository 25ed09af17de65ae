//! Choice of the links that the relay nodes of an overlay monitor. Plans use only these links.
//!
//! A small group monitors all links. In a larger one, each node monitors the links to its nearest
//! neighbours and to nodes on its path from the source. That gives the plan several short paths.

use std::collections::BTreeSet;

use opus_model::Position;

/// Maximum number of relay nodes that monitor all links.
const ALL_MAX: usize = 9;
/// Nearest neighbours per node.
const NEAR: usize = 4;
/// Neighbours per node that lie on its path from the source.
const ON_PATH: usize = 3;
/// Maximum number of links per node. Overflow: the node omits the longest ones.
pub(crate) const LINKS_MAX: usize = 24;
/// Assumed round-trip time if a position is unknown, in microseconds. Long, but plausible.
const UNKNOWN_US: u64 = 200_000;

/// Returns the indices of the peers that each node monitors. `source` is an index into `places`.
pub(crate) fn links(places: &[Option<Position>], source: usize) -> Vec<Vec<usize>> {
    let n = places.len();
    let others = |of: usize| (0..n).filter(move |&other| other != of);
    if n <= ALL_MAX {
        return (0..n).map(|of| others(of).collect()).collect();
    }
    let apart_us = |a: usize, b: usize| match places[a].zip(places[b]) {
        Some((a, b)) => u64::from(a.estimate_us(b)),
        None => UNKNOWN_US,
    };
    // Break ties by rotation, so that nodes choose different neighbours.
    let nearest = |of: usize, count: usize, far: &dyn Fn(usize) -> u64| {
        let mut ranked: Vec<usize> = others(of).collect();
        ranked.sort_unstable_by_key(|&other| (far(other), (other + n - of) % n));
        ranked.truncate(count);
        ranked
    };
    let mut linked: Vec<BTreeSet<usize>> = vec![BTreeSet::new(); n];
    for of in 0..n {
        let near = nearest(of, NEAR, &|other| apart_us(of, other));
        let on_path = nearest(of, ON_PATH + 1, &|by| {
            apart_us(source, by) + apart_us(by, of)
        });
        for other in near.into_iter().chain(on_path) {
            linked[of].insert(other);
            linked[other].insert(of);
        }
    }
    let cut = |(of, linked): (usize, &BTreeSet<usize>)| {
        let mut ranked: Vec<usize> = linked.iter().copied().collect();
        ranked.sort_by_key(|&other| apart_us(of, other));
        ranked.truncate(LINKS_MAX);
        ranked
    };
    linked.iter().enumerate().map(cut).collect()
}

#[cfg(test)]
mod tests {
    use opus_model::coordinate::Coordinate;

    use super::*;

    /// Returns positions on a line, 10 ms apart.
    fn line(n: usize) -> Vec<Option<Position>> {
        let at = |x: usize| Coordinate::clamped([x as f32 * 10.0, 0.0, 0.0], 0.1, 0.1);
        (0..n).map(|x| Some(at(x).into())).collect()
    }

    /// Returns whether all nodes are reachable from the first over links that both ends monitor.
    fn is_connected(linked: &[Vec<usize>]) -> bool {
        let mut reached = BTreeSet::from([0]);
        let mut next = vec![0];
        while let Some(of) = next.pop() {
            for &to in &linked[of] {
                if linked[to].contains(&of) && reached.insert(to) {
                    next.push(to);
                }
            }
        }
        reached.len() == linked.len()
    }

    #[test]
    fn small_groups_are_complete_and_large_ones_sparse() {
        let few = links(&line(6), 0);
        assert!(few.iter().all(|peers| peers.len() == 5));
        let many = links(&line(60), 0);
        assert!(is_connected(&many));
        assert!(
            many.iter()
                .all(|peers| (5..=LINKS_MAX).contains(&peers.len()))
        );
        let mean = many.iter().map(Vec::len).sum::<usize>() / many.len();
        assert!(mean <= 12, "{mean}");
    }

    #[test]
    fn stays_connected_without_positions() {
        let linked = links(&[None; 40], 7);
        assert!(is_connected(&linked));
        assert!(linked.iter().all(|peers| peers.len() <= LINKS_MAX));
    }
}
