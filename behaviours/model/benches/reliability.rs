//! Benchmarks of the reliability of a flow over all links. Nodes are random in a square of 45 ms,
//! and each link is in three shared-risk groups.
//!
//! `cargo bench -p opus-model --bench reliability`

use divan::{Bencher, black_box};
use opus_model::{Flow, Link, Network, Sampling, reliability};
use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

fn main() {
    divan::main();
}

/// Nodes and links of a typical overlay, a large one, and an extreme one.
const SIZES: [(usize, usize); 3] = [(20, 80), (50, 200), (500, 2_500)];

/// Link losses range from `loss / 100` to `loss`. The deadline is 20 ms plus twice the direct
/// delay.
fn network(nodes: usize, links: usize, loss: f64) -> (Network, Flow) {
    let mut rng = ChaCha12Rng::seed_from_u64(1);
    let at: Vec<(f64, f64)> = (0..nodes)
        .map(|_| (rng.random_range(0.0..45.0), rng.random_range(0.0..45.0)))
        .collect();
    let delay_ms = |u: usize, v: usize| {
        let (x, y) = (at[u].0 - at[v].0, at[u].1 - at[v].1);
        1.0 + (x * x + y * y).sqrt()
    };
    let groups = (0..links / 4).map(|_| loss * rng.random_range(0.001..0.1));
    let groups: Vec<f64> = groups.collect();
    // Connect each node to the nearest earlier one, then add random short links.
    let nearest = |u: usize| {
        let before = (0..u).min_by(|&v, &w| delay_ms(u, v).total_cmp(&delay_ms(u, w)));
        (u, before.expect("there is a first node"))
    };
    let mut pairs: Vec<(usize, usize)> = (1..nodes).map(nearest).collect();
    while 2 * pairs.len() < links {
        let (u, v) = (rng.random_range(0..nodes), rng.random_range(0..nodes));
        if u != v && delay_ms(u, v) < 20.0 {
            pairs.push((u, v));
        }
    }
    let mut all = Vec::new();
    for (u, v) in pairs {
        let members: Vec<usize> = (0..3).map(|_| rng.random_range(0..groups.len())).collect();
        for (from, to) in [(u, v), (v, u)] {
            all.push(Link {
                loss: loss * rng.random_range(0.01..1.0),
                groups: members.clone(),
                ..Link::new(from, to, delay_ms(from, to))
            });
        }
    }
    let flow = Flow {
        source: 0,
        destination: nodes / 2,
        deadline_ms: 2.0 * delay_ms(0, nodes / 2) + 20.0,
    };
    let network = Network::new(nodes, all, groups).expect("all links are between nodes");
    (network, flow)
}

#[divan::bench(args = SIZES, sample_count = 10)]
fn rare_losses(bencher: Bencher<'_, '_>, (nodes, links): (usize, usize)) {
    let (network, flow) = network(nodes, links, 0.01);
    bencher.bench(|| reliability(black_box(&network), flow, Sampling::default()));
}

#[divan::bench(args = SIZES, sample_count = 10)]
fn frequent_losses(bencher: Bencher<'_, '_>, (nodes, links): (usize, usize)) {
    let (network, flow) = network(nodes, links, 0.3);
    bencher.bench(|| reliability(black_box(&network), flow, Sampling::default()));
}

/// The difference from `frequent_losses` is the cost of sampling.
#[divan::bench(args = SIZES, sample_count = 5)]
fn frequent_losses_from_a_million_scenarios(
    bencher: Bencher<'_, '_>,
    (nodes, links): (usize, usize),
) {
    let (network, flow) = network(nodes, links, 0.3);
    let sampling = Sampling {
        scenarios_min: 1 << 20,
        ..Sampling::default()
    };
    bencher.bench(|| reliability(black_box(&network), flow, sampling));
}
