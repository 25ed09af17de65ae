//! Leaf-to-agent delay compared with a centralised baseline.
//!
//! The baseline forms the same number of clusters by k-means over the true node positions. Each
//! cluster's agent is the member with the lowest mean round trip to the others. The baseline
//! ignores cluster size limits, so every valid tree is slightly worse.

use std::collections::BTreeMap;

use opus_core::Rng;
use opus_net::{Point, Regions};
use rand::RngExt;

/// Iterations of k-means. Further iterations change the mean by less than 1 %.
const ROUNDS: usize = 12;

/// Points that share a running sum or maximum: about the square root of the largest network.
const BLOCK: usize = 256;

/// Returns the mean leaf-to-agent delay divided by that of the baseline, or `None` if no cluster
/// has two nodes. `agents` maps each cluster member to its agent.
pub(super) fn leaf_rtt_ratio(
    regions: &Regions,
    agents: &BTreeMap<usize, usize>,
    rng: &mut Rng,
) -> Option<f64> {
    let mut clusters: BTreeMap<usize, usize> = BTreeMap::new();
    for agent in agents.values() {
        *clusters.entry(*agent).or_default() += 1;
    }
    let ours = mean(
        agents
            .iter()
            .filter(|(node, agent)| node != agent)
            .map(|(node, agent)| f64::from(regions.one_way_us(*node, *agent))),
    )?;
    let nodes: Vec<usize> = agents.keys().copied().collect();
    let best = mean(baseline(regions, &nodes, clusters.len(), rng).into_iter())?;
    (best > 0.0).then(|| ours / best)
}

/// Returns the one-way delay from each leaf to its baseline agent, in microseconds.
fn baseline(regions: &Regions, nodes: &[usize], count: usize, rng: &mut Rng) -> Vec<f64> {
    let places: Vec<Point> = nodes.iter().map(|&node| regions.place(node)).collect();
    let mut members = vec![Vec::new(); count];
    for (node, cluster) in nodes.iter().zip(k_means(&places, count, rng)) {
        members[cluster].push(*node);
    }
    let mut delays = Vec::with_capacity(nodes.len());
    for members in members {
        let us = |agent: usize, node: usize| u64::from(regions.one_way_us(node, agent));
        let sum = |agent: &usize| {
            let all = members.iter().map(|&node| us(*agent, node));
            (all.sum::<u64>(), *agent)
        };
        if let Some(agent) = members.iter().copied().min_by_key(sum) {
            let others = members.iter().filter(|&&node| node != agent);
            delays.extend(others.map(|&node| us(agent, node) as f64));
        }
    }
    delays
}

/// Returns the cluster of each position. `count` must be positive unless `places` is empty.
fn k_means(places: &[Point], count: usize, rng: &mut Rng) -> Vec<usize> {
    let points: Vec<[f64; 2]> = places
        .iter()
        .map(|place| [f64::from(place.x_us), f64::from(place.y_us)])
        .collect();
    let mut centres = initial_centres(&points, count, rng);
    let mut of = vec![0; points.len()];
    for _ in 0..ROUNDS {
        let sorted = sorted_by_x(&centres);
        for (point, cluster) in points.iter().zip(&mut of) {
            *cluster = nearest(&sorted, *point);
        }
        let mut sums = vec![[0.0; 3]; centres.len()];
        for (point, &cluster) in points.iter().zip(&of) {
            let sum = &mut sums[cluster];
            *sum = [sum[0] + point[0], sum[1] + point[1], sum[2] + 1.0];
        }
        for (centre, [x, y, members]) in centres.iter_mut().zip(sums) {
            if members > 0.0 {
                *centre = [x / members, y / members];
            }
        }
    }
    of
}

/// Picks initial centres by k-means++: weighted by squared distance from the earlier centres.
fn initial_centres(points: &[[f64; 2]], count: usize, rng: &mut Rng) -> Vec<[f64; 2]> {
    let mut centres = Vec::with_capacity(count);
    let mut next = rng.random_range(0..points.len().max(1));
    let Some(&first) = points.get(next) else {
        return centres;
    };
    // The weights are whole numbers, so their sums stay exact under subtraction.
    let weights = points.iter().map(|point| squared_distance(*point, first));
    let mut weights: Vec<f64> = weights.collect();
    let mut sums: Vec<f64> = weights.chunks(BLOCK).map(|it| it.iter().sum()).collect();
    // Each vertical strip has its largest weight. A centre beyond that distance changes nothing.
    let sorted = sorted_by_x(points);
    let mut strips: Vec<_> = sorted.chunks(BLOCK).map(|it| (it, f64::MAX)).collect();
    while centres.len() < count.min(points.len()) {
        let centre = points[next];
        centres.push(centre);
        for (strip, largest) in &mut strips {
            let (left, right) = (strip[0].0[0], strip[strip.len() - 1].0[0]);
            let across = centre[0] - centre[0].clamp(left, right);
            if across * across >= *largest {
                continue;
            }
            *largest = 0.0;
            for &(point, index) in *strip {
                let weight = weights[index].min(squared_distance(point, centre));
                sums[index / BLOCK] -= weights[index] - weight;
                weights[index] = weight;
                *largest = largest.max(weight);
            }
        }
        let mut draw = rng.random::<f64>() * sums.iter().sum::<f64>();
        let found = pick(&sums, &mut draw).and_then(|block| {
            let start = block * BLOCK;
            Some(start + pick(&weights[start..], &mut draw)?)
        });
        next = found.unwrap_or(0);
    }
    centres
}

/// Returns the weight in which `draw` falls, and subtracts the weights before it.
fn pick(weights: &[f64], draw: &mut f64) -> Option<usize> {
    weights.iter().position(|&weight| {
        let found = *draw < weight;
        *draw -= if found { 0.0 } else { weight };
        found
    })
}

/// Returns the points from left to right, each with its index.
fn sorted_by_x(points: &[[f64; 2]]) -> Vec<([f64; 2], usize)> {
    let mut sorted: Vec<_> = points.iter().copied().zip(0..).collect();
    sorted.sort_by(|a, b| a.0[0].total_cmp(&b.0[0]));
    sorted
}

/// Returns the lowest index among the nearest centres. `sorted` comes from [`sorted_by_x`].
fn nearest(sorted: &[([f64; 2], usize)], point: [f64; 2]) -> usize {
    let mut best = (f64::MAX, 0);
    // Returns false once the horizontal distance alone exceeds the best distance.
    let mut visit = |&(centre, index): &([f64; 2], usize)| {
        let (across, far) = (centre[0] - point[0], squared_distance(point, centre));
        if (far, index) < best {
            best = (far, index);
        }
        across * across <= best.0
    };
    let (left, right) = sorted.split_at(sorted.partition_point(|it| it.0[0] < point[0]));
    right.iter().all(&mut visit);
    left.iter().rev().all(&mut visit);
    best.1
}

fn squared_distance(a: [f64; 2], b: [f64; 2]) -> f64 {
    let (x, y) = (a[0] - b[0], a[1] - b[1]);
    x * x + y * y
}

fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0.0, 0_u64), |(sum, count), x| (sum + x, count + 1));
    (count > 0).then(|| sum / count as f64)
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    fn regions() -> Regions {
        Regions::new(400, Seed::new(3)).unwrap()
    }

    /// The agents that the baseline would choose.
    fn baseline_agents(regions: &Regions, count: usize) -> BTreeMap<usize, usize> {
        let nodes: Vec<usize> = (0..regions.len()).collect();
        let places: Vec<Point> = nodes.iter().map(|&node| regions.place(node)).collect();
        let of = k_means(&places, count, &mut Seed::new(1).rng());
        let mut agents = BTreeMap::new();
        for &node in &nodes {
            let members = nodes.iter().copied().filter(|&other| of[other] == of[node]);
            let members: Vec<usize> = members.collect();
            let sum = |agent: &usize| {
                let us = members.iter().map(|&node| regions.one_way_us(node, *agent));
                (us.map(u64::from).sum::<u64>(), *agent)
            };
            agents.insert(node, members.iter().copied().min_by_key(sum).unwrap());
        }
        agents
    }

    #[test]
    fn ratio_is_one_for_baseline_and_high_for_random_agents() {
        let regions = regions();
        let ratio = |agents: &BTreeMap<usize, usize>| {
            leaf_rtt_ratio(&regions, agents, &mut Seed::new(1).rng()).unwrap()
        };
        let best = baseline_agents(&regions, 16);
        assert!((ratio(&best) - 1.0).abs() < 1e-9, "{}", ratio(&best));
        let anywhere: BTreeMap<usize, usize> = (0..400).map(|node| (node, node % 16)).collect();
        assert!(ratio(&anywhere) > 2.0, "{}", ratio(&anywhere));
    }

    #[test]
    fn nearest_centre_matches_a_full_search() {
        let mut rng = Seed::new(2).rng();
        let mut point = || [0, 1].map(|_| f64::from(rng.random_range(0..40)));
        let centres: Vec<[f64; 2]> = (0..200).map(|_| point()).collect();
        let sorted = sorted_by_x(&centres);
        for point in (0..500).map(|_| point()) {
            let far = |index: &usize| squared_distance(point, centres[*index]);
            let best = (0..200).min_by(|a, b| far(a).total_cmp(&far(b)));
            assert_eq!(Some(nearest(&sorted, point)), best);
        }
    }

    #[test]
    fn nodes_that_are_all_agents_have_no_ratio() {
        let alone: BTreeMap<usize, usize> = (0..5).map(|node| (node, node)).collect();
        assert_eq!(
            leaf_rtt_ratio(&regions(), &alone, &mut Seed::new(1).rng()),
            None
        );
    }
}
