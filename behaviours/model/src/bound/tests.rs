//! The bound against brute force, against every tree within alpha, and against reference figures.

use proptest::prelude::*;

use super::*;
use crate::{
    last::last,
    matrix::Matrix,
    span::{mst, spt},
    tests::{all_trees, any_alpha, any_matrix, data, metric, plane, two_matrices},
    tree::Tree,
};

fn alpha(factor: f64) -> Stretch {
    Stretch::new(factor).unwrap()
}

#[test]
fn four_node_example_is_exact() {
    let matrix = Matrix::parse("0 10 20 22\n10 0 11 14\n20 11 0 5\n22 14 5 0").unwrap();
    assert!((lower_bound(&matrix, 0, alpha(1.1)) - 35.0).abs() < 1e-9);
}

#[test]
#[ignore = "needs data"]
fn planetlab_figures_are_exact() {
    let text = data("planetlab/rtt-ms-490.txt");
    let matrix = Matrix::parse(&text).unwrap();
    let of = |factor| format!("{:.3}", lower_bound(&matrix, 0, alpha(factor)));
    assert_eq!(of(1.25), "3399.617");
    assert_eq!(of(1.5), "3344.910");
}

#[test]
fn equals_minimum_spanning_tree_without_delay_bound() {
    let matrix = plane(300, 8);
    let light = mst(&matrix, 4).cost(&matrix);
    let bound = lower_bound(&matrix, 4, Stretch::UNBOUNDED);
    assert!((bound - light).abs() < 1e-9 * light, "{bound} {light}");
}

#[test]
fn loops_within_loops_are_contracted() {
    // Two pairs and a third that are near each other and far from the root.
    let matrix = Matrix::parse(
        "0 100 101 102 103 104\n100 0 1 8 9 20\n101 1 0 7 9 20\n102 8 7 0 2 20\n\
         103 9 9 2 0 20\n104 20 20 20 20 0",
    );
    let matrix = matrix.unwrap();
    let bound = lower_bound(&matrix, 0, Stretch::UNBOUNDED);
    assert!((bound - (100.0 + 1.0 + 7.0 + 2.0 + 20.0)).abs() < 1e-9);
}

/// The cheapest of all trees whose every edge the bound allows.
fn lightest(weights: Weights<'_>, root: usize, alpha: Stretch) -> f64 {
    let reach = nearest(weights, root);
    let direct = weights.delay().row(root);
    let allowed = |tree: &&Tree| {
        tree.parents().iter().enumerate().all(|(v, parent)| {
            parent.is_none_or(|u| {
                u == root || alpha.allows(reach[u] + weights.delay().rtt_ms(u, v), direct[v])
            })
        })
    };
    let trees = all_trees(weights.len(), root);
    let costs = trees.iter().filter(allowed);
    let costs = costs.map(|tree| tree.cost(weights.cost()));
    costs.fold(f64::INFINITY, f64::min)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn equals_brute_force_arborescence(
        (delay, cost) in two_matrices(2..7), root in 0..2_usize, alpha in any_alpha(),
    ) {
        let weights = Weights::new(&delay, &cost).unwrap();
        let bound = lower_bound(weights, root, alpha);
        prop_assert!((bound - lightest(weights, root, alpha)).abs() < 1e-6);
    }

    #[test]
    fn no_tree_within_alpha_is_cheaper(
        (delay, cost) in two_matrices(2..7), root in 0..2_usize, alpha in any_alpha(),
    ) {
        let weights = Weights::new(&delay, &cost).unwrap();
        let bound = lower_bound(weights, root, alpha);
        for tree in all_trees(weights.len(), root) {
            if tree.rdp(&delay).max <= alpha.factor() {
                prop_assert!(bound <= tree.cost(&cost) + 1e-6);
            }
        }
    }

    #[test]
    fn equals_shortest_path_tree_at_stretch_one(
        matrix in metric(2..30), root in 0..2_usize,
    ) {
        let short = spt(&matrix, root).cost(&matrix);
        prop_assert!((lower_bound(&matrix, root, Stretch::ONE) - short).abs() < 1e-6);
    }

    #[test]
    fn lies_between_minimum_spanning_tree_and_last(
        matrix in any_matrix(2..40), root in 0..2_usize, alpha in any_alpha(),
    ) {
        let bound = lower_bound(&matrix, root, alpha);
        prop_assert!(mst(&matrix, root).cost(&matrix) <= bound + 1e-6);
        prop_assert!(bound <= last(&matrix, root, alpha).cost(&matrix) + 1e-6);
    }

    #[test]
    fn matrix_and_graph_shortest_paths_agree(matrix in any_matrix(2..30)) {
        let closed = crate::tests::closed(&matrix);
        let reach = nearest(Weights::from(&matrix), 1);
        for (v, reach) in reach.into_iter().enumerate() {
            prop_assert!((reach - closed.rtt_ms(1, v)).abs() < 1e-9);
        }
    }
}
