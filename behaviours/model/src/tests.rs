//! Shared test helpers: flows, matrix generators and enumeration of all trees.

use std::{env, fs, ops::Range, path::PathBuf};

use proptest::prelude::*;
use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

use crate::{
    graph::{Graph, shortest_paths},
    matrix::Matrix,
    multicast::Sinks,
    network::{Flow, Link},
    plan::Goal,
    stretch::Stretch,
    tree::Tree,
};

pub(crate) const fn flow(source: usize, destination: usize, deadline_ms: f64) -> Flow {
    Flow {
        source,
        destination,
        deadline_ms,
    }
}

/// A flow from node 0 to `sinks`.
pub(crate) const fn flow_to(sinks: &[usize], deadline_ms: f64) -> Sinks<'_> {
    Sinks {
        source: 0,
        sinks,
        deadline_ms,
    }
}

pub(crate) const fn goal(target: f64, recovery: bool) -> Goal {
    Goal { target, recovery }
}

/// A link of 10 ms.
pub(crate) fn lossy(from: usize, to: usize, loss: f64) -> Link {
    Link {
        loss,
        ..Link::new(from, to, 10.0)
    }
}

/// Reads a data set from `OPUS_DATA`. Panics if it is missing.
pub(crate) fn data(name: &str) -> String {
    let root = env::var_os("OPUS_DATA").map_or_else(
        || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/data")),
        PathBuf::from,
    );
    let path = root.join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| {
        panic!("this test needs {}; set OPUS_DATA: {error}", path.display())
    })
}

/// Nodes drawn in a square of 100 ms.
pub(crate) fn plane(nodes: usize, seed: u64) -> Matrix {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let at: Vec<(f64, f64)> = (0..nodes)
        .map(|_| (rng.random_range(0.0..100.0), rng.random_range(0.0..100.0)))
        .collect();
    let between = |u: usize, v: usize| {
        let (x, y) = (at[u].0 - at[v].0, at[u].1 - at[v].1);
        (x * x + y * y).sqrt()
    };
    Matrix::from_fn(nodes, between).unwrap()
}

/// Every parent array over the nodes that is a tree with this root.
pub(crate) fn all_trees(nodes: usize, root: usize) -> Vec<Tree> {
    let choices = (nodes - 1).pow(u32::try_from(nodes - 1).unwrap());
    let mut trees = Vec::new();
    for mut choice in 0..choices {
        let parents = (0..nodes).map(|v| {
            (v != root).then(|| {
                let other = choice % (nodes - 1);
                choice /= nodes - 1;
                other + usize::from(other >= v)
            })
        });
        trees.extend(Tree::new(parents.collect()));
    }
    trees
}

#[test]
fn tree_count_matches_cayleys_formula() {
    assert_eq!(all_trees(4, 1).len(), 16);
    assert_eq!(all_trees(6, 0).len(), 1_296);
}

/// Any symmetric delays: the triangle inequality may fail.
pub(crate) fn any_matrix(nodes: Range<usize>) -> impl Strategy<Value = Matrix> {
    nodes.prop_flat_map(|nodes| {
        let values = prop::collection::vec(1..1_000_u32, nodes * nodes);
        values.prop_map(move |values| {
            Matrix::from_fn(nodes, |u, v| f64::from(values[u * nodes + v])).unwrap()
        })
    })
}

/// The shortest paths of any matrix: a metric.
pub(crate) fn metric(nodes: Range<usize>) -> impl Strategy<Value = Matrix> {
    any_matrix(nodes).prop_map(|matrix| closed(&matrix))
}

/// The shortest paths of a matrix.
pub(crate) fn closed(matrix: &Matrix) -> Matrix {
    let pairs = (0..matrix.len()).flat_map(|v| (0..v).map(move |u| (u, v)));
    let links: Vec<_> = pairs.map(|(u, v)| (u, v, matrix.rtt_ms(u, v))).collect();
    let graph = Graph::new(matrix.len(), &links).unwrap();
    Matrix::from_fn(matrix.len(), |u, v| shortest_paths(&graph, u)[v]).unwrap()
}

/// Independent delay and cost matrices of the same size.
pub(crate) fn two_matrices(nodes: Range<usize>) -> impl Strategy<Value = (Matrix, Matrix)> {
    nodes.prop_flat_map(|nodes| (any_matrix(nodes..nodes + 1), any_matrix(nodes..nodes + 1)))
}

pub(crate) fn any_alpha() -> impl Strategy<Value = Stretch> {
    prop_oneof![Just(1.0), 1.0..1.2_f64, 1.0..4.0_f64, Just(f64::INFINITY)]
        .prop_map(|factor| Stretch::new(factor).unwrap())
}
