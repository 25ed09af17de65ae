//! Benchmarks of the centralised reference algorithms, on random nodes in a square of 100 ms.
//!
//! `cargo bench -p opus-model --bench overlay`

use divan::{Bencher, black_box};
use opus_model::{Matrix, Stretch, last, lower_bound, mst, spanner, spt};
use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

fn main() {
    divan::main();
}

fn plane(nodes: usize) -> Matrix {
    let mut rng = ChaCha12Rng::seed_from_u64(1);
    let at: Vec<(f64, f64)> = (0..nodes)
        .map(|_| (rng.random_range(0.0..100.0), rng.random_range(0.0..100.0)))
        .collect();
    let between = |u: usize, v: usize| {
        let (x, y) = (at[u].0 - at[v].0, at[u].1 - at[v].1);
        (x * x + y * y).sqrt()
    };
    Matrix::from_fn(nodes, between).expect("nodes are at most 141 ms apart")
}

fn stretch(factor: f64) -> Stretch {
    Stretch::new(factor).expect("the factor is above 1")
}

#[divan::bench(args = [1_000, 5_000], sample_count = 10)]
fn last_at_one_and_a_half(bencher: Bencher<'_, '_>, nodes: usize) {
    let matrix = plane(nodes);
    bencher.bench(|| last(black_box(&matrix), 0, stretch(1.5)));
}

#[divan::bench(args = [1_000, 5_000], sample_count = 10)]
fn minimum_spanning_tree(bencher: Bencher<'_, '_>, nodes: usize) {
    let matrix = plane(nodes);
    bencher.bench(|| mst(black_box(&matrix), 0));
}

#[divan::bench(args = [1_000, 5_000], sample_count = 10)]
fn lightest_shortest_path_tree(bencher: Bencher<'_, '_>, nodes: usize) {
    let matrix = plane(nodes);
    bencher.bench(|| spt(black_box(&matrix), 0));
}

#[divan::bench(args = [1_000, 2_000], sample_count = 10)]
fn lower_bound_at_one_and_a_half(bencher: Bencher<'_, '_>, nodes: usize) {
    let matrix = plane(nodes);
    bencher.bench(|| lower_bound(black_box(&matrix), 0, stretch(1.5)));
}

#[divan::bench(args = [500, 1_000, 2_000], sample_count = 3)]
fn spanner_of_two(bencher: Bencher<'_, '_>, nodes: usize) {
    let matrix = plane(nodes);
    bencher.bench(|| spanner(black_box(&matrix), stretch(2.0)));
}

#[divan::bench(args = [1_000, 2_000], sample_count = 3)]
fn stretches_of_all_pairs(bencher: Bencher<'_, '_>, nodes: usize) {
    let matrix = plane(nodes);
    let graph = spanner(&matrix, stretch(2.0));
    bencher.bench(|| black_box(&graph).stretches(&matrix));
}
