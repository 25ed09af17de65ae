//! Benchmarks of planning a flow over 50 nodes and 200 links, from scratch and after a link
//! degrades slightly. Also covers flows with many sinks.
//!
//! `cargo bench -p opus-model --bench relay`

use divan::{Bencher, black_box};
use opus_model::{
    Flow, Link, Network,
    flow::Reach,
    multicast::{Sinks, plan_many, revise_many},
    plan::{Goal, plan, revise},
    rule::predict,
};
use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

const NODES: usize = 50;
/// Connected node pairs, each with a link in both directions.
const PAIRS: usize = 100;

fn main() {
    divan::main();
}

fn network() -> Network {
    drawn(NODES, 3, PAIRS)
}

/// Nodes in a square of 60 ms, each linked to its `near` nearest. A tenth of the links lose a few
/// percent.
fn drawn(nodes: usize, near: usize, pairs_max: usize) -> Network {
    let mut rng = ChaCha12Rng::seed_from_u64(1);
    let at: Vec<(f64, f64)> = (0..nodes)
        .map(|_| (rng.random_range(0.0..60.0), rng.random_range(0.0..60.0)))
        .collect();
    let between = |u: usize, v: usize| {
        let (x, y) = (at[u].0 - at[v].0, at[u].1 - at[v].1);
        (x * x + y * y).sqrt()
    };
    let mut pairs: Vec<(usize, usize)> = (1..nodes)
        .map(|v| {
            let near = (0..v).min_by(|&a, &b| between(a, v).total_cmp(&between(b, v)));
            (near.expect("node 0 precedes every other node"), v)
        })
        .collect();
    // No node depends on a single link.
    for v in 0..nodes {
        let mut others: Vec<usize> = (0..nodes).filter(|&u| u != v).collect();
        others.sort_by(|&a, &b| between(a, v).total_cmp(&between(b, v)));
        pairs.extend(others[..near].iter().map(|&u| (u.min(v), u.max(v))));
    }
    pairs.sort_unstable();
    pairs.dedup();
    pairs.truncate(pairs_max);
    let mut links = Vec::new();
    for (pair, &(u, v)) in pairs.iter().enumerate() {
        let most = if rng.random_bool(0.1) { 0.04 } else { 0.004 };
        let loss = rng.random_range(0.0..most);
        for (from, to) in [(u, v), (v, u)] {
            links.push(Link {
                loss,
                groups: vec![pair % 40],
                ..Link::new(from, to, between(u, v) + 1.0)
            });
        }
    }
    Network::new(nodes, links, vec![5e-4; 40]).expect("drawn within bounds")
}

/// A flow between distant nodes, with a deadline of `factor` times the minimum delay.
fn flow(network: &Network, factor: f64) -> Flow {
    let mut flow = Flow {
        source: 0,
        destination: 0,
        deadline_ms: 0.0,
    };
    let remaining_ms = Reach::new(network, flow).remaining_ms;
    let farthest = (0..NODES).max_by(|&a, &b| remaining_ms[a].total_cmp(&remaining_ms[b]));
    flow.source = farthest.expect("there are nodes");
    flow.deadline_ms = factor * remaining_ms[flow.source];
    flow
}

const GOAL: Goal = Goal {
    target: 0.999,
    recovery: true,
};

#[divan::bench(args = [1.7, 3.0], sample_count = 20)]
fn a_new_plan(bencher: Bencher<'_, '_>, factor: f64) {
    let network = network();
    let reach = Reach::new(&network, flow(&network, factor));
    bencher.bench(|| plan(black_box(&reach), GOAL));
}

#[divan::bench(args = [1.7, 3.0], sample_count = 20)]
fn a_revised_plan(bencher: Bencher<'_, '_>, factor: f64) {
    let network = network();
    let flow = flow(&network, factor);
    let old = plan(&Reach::new(&network, flow), GOAL);
    let mut links = network.links().to_vec();
    links[old.hot[0].link].loss += 1e-4;
    let worse = Network::new(NODES, links, network.groups().to_vec())
        .expect("the loss is still a probability");
    bencher.bench(|| revise(&Reach::new(black_box(&worse), flow), GOAL, &old));
}

#[divan::bench(args = [1.7, 3.0], sample_count = 20)]
fn a_prediction(bencher: Bencher<'_, '_>, factor: f64) {
    let network = network();
    let reach = Reach::new(&network, flow(&network, factor));
    let plan = plan(&reach, GOAL);
    assert!(
        predict(&reach, &plan, 0).reliability >= GOAL.target,
        "the target is attainable"
    );
    bencher.bench(|| predict(black_box(&reach), &plan, 0));
}

/// Nodes, neighbours per node, and sinks. The sizes have about 80 and 400 links.
const SIZES: [(usize, usize, usize); 2] = [(20, 3, 10), (64, 5, 60)];

fn to_many(bencher: Bencher<'_, '_>, size: usize, bench: impl Fn(&Network, &Sinks<'_>)) {
    let (nodes, near, sinks) = SIZES[size];
    let network = drawn(nodes, near, usize::MAX);
    let sinks: Vec<usize> = (1..=sinks).collect();
    let flow = Sinks {
        source: 0,
        sinks: &sinks,
        deadline_ms: 200.0,
    };
    bencher.bench_local(|| bench(black_box(&network), &flow));
}

#[divan::bench(args = [0, 1], sample_count = 10)]
fn a_new_plan_for_many(bencher: Bencher<'_, '_>, size: usize) {
    to_many(bencher, size, |network, flow| {
        black_box(plan_many(network, flow, GOAL, &[]));
    });
}

#[divan::bench(args = [0, 1], sample_count = 10)]
fn a_revised_plan_for_many(bencher: Bencher<'_, '_>, size: usize) {
    let old = std::cell::OnceCell::new();
    to_many(bencher, size, |network, flow| {
        let old = old.get_or_init(|| plan_many(network, flow, GOAL, &[]).plan);
        black_box(revise_many(network, flow, GOAL, old));
    });
}
