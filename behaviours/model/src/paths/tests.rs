//! Checks against enumeration of all paths in small graphs.

use rand::{Rng, RngExt, SeedableRng, rngs::ChaCha12Rng};

use super::*;
use crate::tests::flow;

/// Up to 7 nodes, each pair linked once or not, here and there twice; delays 1 to 20 ms.
fn any_network(rng: &mut impl Rng) -> Network {
    let nodes = rng.random_range(2..8);
    let mut links = Vec::new();
    for from in 0..nodes {
        for to in (0..nodes).filter(|&to| to != from) {
            for _ in 0..[0, 0, 1, 1, 2][rng.random_range(0..5)] {
                links.push(Link::new(from, to, rng.random_range(1.0..20.0)));
            }
        }
    }
    Network::new(nodes, links, vec![]).unwrap()
}

/// All simple paths from `node` to `end`.
fn all_paths(network: &Network, node: usize, end: usize) -> Vec<Vec<usize>> {
    fn follow(network: &Network, end: usize, path: &mut Vec<usize>, all: &mut Vec<Vec<usize>>) {
        let links = network.links();
        let at = links[path[path.len() - 1]].to;
        if at == end {
            all.push(path.clone());
            return;
        }
        for &link in network.outgoing(at) {
            if path
                .iter()
                .all(|&before| links[before].from != links[link].to)
            {
                path.push(link);
                follow(network, end, path, all);
                path.pop();
            }
        }
    }
    let mut all = Vec::new();
    for &link in network.outgoing(node) {
        follow(network, end, &mut vec![link], &mut all);
    }
    all
}

fn sum(path: &[usize], value: impl Fn(usize) -> f64) -> f64 {
    path.iter().map(|&link| value(link)).sum()
}

fn assert_equal(value: f64, expected: f64) {
    assert!(
        value.total_cmp(&expected).is_eq() || (value - expected).abs() < 1e-9,
        "{value} is not {expected}"
    );
}

#[test]
fn disjoint_pair_matches_brute_force() {
    let mut rng = ChaCha12Rng::seed_from_u64(1);
    let mut pairs = 0;
    for _ in 0..400 {
        let network = any_network(&mut rng);
        let links = network.links();
        let length = |link: usize| links[link].delay_ms;
        let between = |path: &[usize]| -> Vec<usize> {
            path[1..].iter().map(|&link| links[link].from).collect()
        };
        let all = all_paths(&network, 0, 1);
        let mut least = f64::INFINITY;
        for (first, path) in all.iter().enumerate() {
            for other in &all[..first] {
                let nodes = between(other);
                if path[0] != other[0] && between(path).iter().all(|node| !nodes.contains(node)) {
                    least = least.min(sum(path, length) + sum(other, length));
                }
            }
        }
        let Some([short, long]) = disjoint_pair(&network, 0, 1, length) else {
            assert_equal(least, f64::INFINITY);
            continue;
        };
        pairs += 1;
        assert!(all.contains(&short) && all.contains(&long) && short != long);
        assert!(
            between(&short)
                .iter()
                .all(|node| !between(&long).contains(node))
        );
        assert!(sum(&short, length) <= sum(&long, length));
        assert_equal(sum(&short, length) + sum(&long, length), least);
    }
    assert!(pairs > 100, "{pairs}");
}

#[test]
fn no_pair_over_closed_links_or_to_itself() {
    let links = [(0, 1), (0, 2), (2, 1)].map(|(from, to)| Link::new(from, to, 1.0));
    let network = Network::new(3, links.to_vec(), vec![]).unwrap();
    let closed = |link| if link == 2 { f64::INFINITY } else { 1.0 };
    assert_eq!(
        disjoint_pair(&network, 0, 1, |_| 1.0),
        Some([vec![0], vec![1, 2]])
    );
    assert_eq!(disjoint_pair(&network, 0, 1, closed), None);
    assert_eq!(disjoint_pair(&network, 1, 1, |_| 1.0), None);
    assert_eq!(Routes::to(&network, 1, closed).next, [Some(0), None, None]);
}

#[test]
fn finds_a_timely_path_and_usually_the_lightest() {
    let mut rng = ChaCha12Rng::seed_from_u64(2);
    let (mut found, mut lightest) = (0, 0);
    for _ in 0..400 {
        let network = any_network(&mut rng);
        let weights: Vec<f64> = network.links().iter().map(|_| rng.random()).collect();
        let flow = flow(0, 1, rng.random_range(5.0..40.0));
        let reach = Reach::new(&network, flow);
        let delay = |path: &[usize]| sum(path, |link| network.links()[link].delay_ms);
        let weight = |path: &[usize]| sum(path, |link| weights[link]);
        let mut all = all_paths(&network, 0, 1);
        let least = all
            .iter()
            .map(|path| delay(path))
            .fold(f64::INFINITY, f64::min);
        assert_equal(reach.remaining_ms[0], least);
        assert_equal(reach.since_ms[1], least);
        all.retain(|path| in_time(delay(path), flow.deadline_ms));
        let path = lightest_in_time(&reach, 0, flow.deadline_ms, |link| weights[link]);
        assert_eq!(path.is_some(), !all.is_empty());
        let Some(path) = path else { continue };
        assert!(all.contains(&path));
        let best = all
            .iter()
            .map(|path| weight(path))
            .fold(f64::INFINITY, f64::min);
        found += 1;
        lightest += usize::from(weight(&path) <= best + 1e-9);
    }
    assert!(
        found > 200 && lightest * 10 > found * 9,
        "{lightest} of {found}"
    );
}
