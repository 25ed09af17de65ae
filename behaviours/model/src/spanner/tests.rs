//! Checks the spanner against a naive implementation, its guarantee and reference figures.

use proptest::prelude::*;

use super::*;
use crate::{
    span::mst,
    tests::{any_alpha, any_matrix, data, plane},
};

fn stretch(factor: f64) -> Stretch {
    Stretch::new(factor).unwrap()
}

#[test]
fn four_node_example_is_exact() {
    let matrix = Matrix::parse("0 10 20 22\n10 0 11 14\n20 11 0 5\n22 14 5 0").unwrap();
    let graph = spanner(&matrix, stretch(1.5));
    assert_eq!(graph.edges(), [(2, 3), (0, 1), (1, 2)]);
    assert!((graph.cost(&matrix) - 26.0).abs() < 1e-9);
    assert_eq!(graph.degree_max(), 2);
    let stretches = graph.stretches(&matrix);
    assert!((stretches.max - 26.0 / 22.0).abs() < 1e-9);
    assert!((stretches.mean - 1.062_445_887_4).abs() < 1e-9);
}

#[test]
#[ignore = "needs data"]
fn planetlab_figures_are_exact() {
    let text = data("planetlab/rtt-ms-490.txt");
    let matrix = Matrix::parse(&text).unwrap();
    let graph = spanner(&matrix, stretch(2.0));
    assert_eq!(graph.edges().len(), 557);
    assert_eq!(format!("{:.3}", graph.cost(&matrix)), "4946.817");
    assert!(graph.stretches(&matrix).max <= 2.0 + 1e-6);
}

#[test]
fn without_a_bound_it_is_the_minimum_spanning_tree() {
    let matrix = plane(120, 2);
    let graph = spanner(&matrix, Stretch::UNBOUNDED);
    assert_eq!(graph.edges().len(), 119);
    let light = mst(&matrix, 0).cost(&matrix);
    assert!((graph.cost(&matrix) - light).abs() < 1e-9);
    // A factor whose product with a delay overflows also means no bound.
    let huge = spanner(&matrix, stretch(f64::MAX));
    assert_eq!(huge.edges(), graph.edges());
}

#[test]
fn planar_nodes_meet_the_stretch_with_few_edges() {
    let matrix = plane(400, 6);
    for (k, edges_max) in [(1.5, 900), (2.0, 650), (3.0, 500)] {
        let graph = spanner(&matrix, stretch(k));
        assert!(graph.stretches(&matrix).max <= k + 1e-6);
        assert!(graph.edges().len() < edges_max, "{}", graph.edges().len());
    }
}

/// The naive algorithm, which updates all distances after each edge.
fn slowly(matrix: &Matrix, k: Stretch) -> Vec<(usize, usize)> {
    let nodes = matrix.len();
    let mut pairs: Vec<_> = (0..nodes)
        .flat_map(|u| (u + 1..nodes).map(move |v| (u, v)))
        .collect();
    pairs.sort_by(|a, b| {
        let delay = |&(u, v): &(usize, usize)| matrix.rtt_ms(u, v);
        delay(a).total_cmp(&delay(b)).then(a.cmp(b))
    });
    let mut distance = vec![vec![f64::INFINITY; nodes]; nodes];
    for (u, row) in distance.iter_mut().enumerate() {
        row[u] = 0.0;
    }
    let mut edges = Vec::new();
    for (u, v) in pairs {
        let delay = matrix.rtt_ms(u, v);
        if distance[u][v].is_finite() && k.allows(distance[u][v], delay) {
            continue;
        }
        edges.push((u, v));
        for (a, b) in [(u, v), (v, u)] {
            let (to_a, from_b) = (distance[a].clone(), distance[b].clone());
            for (x, row) in distance.iter_mut().enumerate() {
                for (y, known) in row.iter_mut().enumerate() {
                    *known = known.min(to_a[x] + delay + from_b[y]);
                }
            }
        }
    }
    edges
}

proptest! {
    #[test]
    fn matches_naive_greedy_and_meets_the_stretch(
        matrix in any_matrix(2..24), k in any_alpha(),
    ) {
        let graph = spanner(&matrix, k);
        prop_assert_eq!(graph.edges(), slowly(&matrix, k));
        let stretches = graph.stretches(&matrix);
        prop_assert!(stretches.max.is_finite());
        prop_assert!(k.allows(stretches.max, 1.0 + 1e-9));
        prop_assert!(stretches.mean <= stretches.max + 1e-12);
    }
}
