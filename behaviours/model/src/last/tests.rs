//! Checks LAST against reference figures, brute force and its guarantees.

use proptest::prelude::*;

use super::*;
use crate::{
    matrix::Matrix,
    span::star_cost,
    tests::{all_trees, any_alpha, any_matrix, data, metric, plane, two_matrices},
};

#[test]
fn four_node_example_is_exact() {
    let matrix = Matrix::parse("0 10 20 22\n10 0 11 14\n20 11 0 5\n22 14 5 0").unwrap();
    let tree = last(&matrix, 0, Stretch::new(1.1).unwrap());
    assert_eq!(tree.parents(), [None, Some(0), Some(1), Some(0)]);
    assert_eq!(tree.delays_ms(&matrix), [0.0, 10.0, 21.0, 22.0]);
    assert_eq!(tree.rdps(&matrix), [None, Some(1.0), Some(1.05), Some(1.0)]);
    assert_eq!(tree.cost(&matrix), 43.0);
    assert_eq!(mst(&matrix, 0).cost(&matrix), 26.0);
    assert_eq!(spt(&matrix, 0).cost(&matrix), 52.0);
    assert_eq!(star_cost(&matrix, 0), 52.0);
    let rdp = tree.rdp(&matrix);
    assert_eq!(rdp.max, 1.05);
    assert!((rdp.mean - 1.016_666_666_7).abs() < 1e-9);
}

#[test]
fn shortcut_also_shortens_paths_of_ancestors() {
    // Row 3 is late via 1 and 2, and gets a direct edge. Row 2 is then nearer via 3 than via 1.
    let matrix = Matrix::parse("0 4 6.9 6\n4 0 4 5\n6.9 4 0 1\n6 5 1 0").unwrap();
    let tree = last(&matrix, 0, Stretch::new(1.3).unwrap());
    assert_eq!(tree.parents(), [None, Some(0), Some(3), Some(0)]);
    assert_eq!(tree.cost(&matrix), 11.0);
}

#[test]
#[ignore = "needs data"]
fn planetlab_figures_are_exact() {
    let text = data("planetlab/rtt-ms-490.txt");
    let matrix = Matrix::parse(&text).unwrap();
    assert_eq!(matrix.len(), 490);
    let thousandths = |cost: f64| format!("{cost:.3}");
    let of = |alpha| last(&matrix, 0, Stretch::new(alpha).unwrap());
    assert_eq!(thousandths(mst(&matrix, 0).cost(&matrix)), "3344.603");
    assert_eq!(thousandths(spt(&matrix, 0).cost(&matrix)), "19651.717");
    assert_eq!(thousandths(of(1.25).cost(&matrix)), "4426.897");
    assert_eq!(thousandths(of(1.5).cost(&matrix)), "3908.753");
    assert!(of(1.25).rdp(&matrix).max <= 1.25);
}

#[test]
fn unbounded_last_costs_as_minimum_spanning_tree() {
    let matrix = plane(80, 3);
    let tree = last(&matrix, 5, Stretch::UNBOUNDED);
    assert!((tree.cost(&matrix) - mst(&matrix, 5).cost(&matrix)).abs() < 1e-9);
}

#[test]
fn delay_and_cost_bounds_hold_for_1000_nodes() {
    let matrix = plane(1_000, 1);
    let light = mst(&matrix, 0).cost(&matrix);
    for alpha in [1.1, 1.5, 2.0] {
        let tree = last(&matrix, 0, Stretch::new(alpha).unwrap());
        assert!(tree.rdp(&matrix).max <= alpha + 1e-6);
        assert!(tree.cost(&matrix) <= (1.0 + 2.0 / (alpha - 1.0)) * light);
        assert!(tree.cost(&matrix) < spt(&matrix, 0).cost(&matrix));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn minimum_spanning_tree_matches_brute_force(
        matrix in any_matrix(2..7), root in 0..2_usize,
    ) {
        let cheapest = all_trees(matrix.len(), root)
            .iter()
            .map(|tree| tree.cost(&matrix))
            .fold(f64::INFINITY, f64::min);
        prop_assert_eq!(mst(&matrix, root).cost(&matrix), cheapest);
    }

    #[test]
    fn shortest_path_tree_matches_brute_force_in_a_metric(
        matrix in metric(2..7), root in 0..2_usize, cost in any_matrix(6..7),
        apart in any::<bool>(),
    ) {
        let rows: Vec<usize> = (0..matrix.len()).collect();
        let cost = cost.restricted_to(&rows).unwrap();
        let cost = if apart { &cost } else { &matrix };
        let cheapest = all_trees(matrix.len(), root)
            .iter()
            .filter(|tree| tree.rdp(&matrix).max <= 1.0 + 1e-9)
            .map(|tree| tree.cost(cost))
            .fold(f64::INFINITY, f64::min);
        let short = spt(Weights::new(&matrix, cost).unwrap(), root);
        prop_assert_eq!(short.cost(cost), cheapest);
    }
}

proptest! {
    #[test]
    fn rdp_is_at_most_alpha(
        matrix in any_matrix(2..40), root in 0..2_usize, alpha in any_alpha(),
    ) {
        let tree = last(&matrix, root, alpha);
        prop_assert_eq!(tree.root(), root);
        prop_assert!(tree.rdp(&matrix).max <= alpha.factor() * (1.0 + 1e-6));
        prop_assert!(tree.cost(&matrix) <= spt(&matrix, root).cost(&matrix));
        prop_assert!(spt(&matrix, root).rdp(&matrix).max <= 1.0 + 1e-6);
    }

    #[test]
    fn cost_bound_holds_in_a_metric(
        matrix in metric(2..24), root in 0..2_usize, alpha in any_alpha(),
    ) {
        let bound = 1.0 + 2.0 / (alpha.factor() - 1.0);
        let light = mst(&matrix, root).cost(&matrix);
        prop_assert!(last(&matrix, root, alpha).cost(&matrix) <= bound * light * (1.0 + 1e-9));
    }

    #[test]
    fn extreme_stretches_give_spt_and_mst(
        matrix in metric(2..24), root in 0..2_usize,
    ) {
        let cost = |alpha| last(&matrix, root, alpha).cost(&matrix);
        prop_assert_eq!(cost(Stretch::ONE), spt(&matrix, root).cost(&matrix));
        let light = mst(&matrix, root).cost(&matrix);
        prop_assert!(cost(Stretch::UNBOUNDED) <= light * (1.0 + 1e-9));
    }

    #[test]
    fn bounds_delays_and_minimises_separate_costs(
        (delay, cost) in two_matrices(2..30), root in 0..2_usize, alpha in any_alpha(),
    ) {
        let weights = Weights::new(&delay, &cost).unwrap();
        let tree = last(weights, root, alpha);
        prop_assert!(tree.rdp(&delay).max <= alpha.factor() * (1.0 + 1e-6));
        prop_assert!(tree.cost(&cost) <= spt(weights, root).cost(&cost));
        let light = mst(&cost, root).cost(&cost);
        prop_assert!(light <= tree.cost(&cost) * (1.0 + 1e-9));
        let unbounded = last(weights, root, Stretch::UNBOUNDED).cost(&cost);
        prop_assert!((unbounded - light).abs() <= 1e-9 * light);
    }

    #[test]
    fn equal_costs_and_delays_are_one_matrix(
        matrix in any_matrix(2..20), alpha in any_alpha(),
    ) {
        let weights = Weights::new(&matrix, &matrix).unwrap();
        prop_assert_eq!(last(weights, 0, alpha), last(&matrix, 0, alpha));
        prop_assert_eq!(spt(weights, 0), spt(&matrix, 0));
    }
}
