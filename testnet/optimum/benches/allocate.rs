//! Benchmarks of the solver, from scratch and after a change of demand.

use divan::{Bencher, black_box};
use opus_optimum::allocate::Market;
use rand::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

#[path = "../tests/optimum/instance.rs"]
mod instance;

use instance::{Size, change, instance};

const SIZES: [Size; 4] = [
    (10, 5, 1.0),
    (100, 50, 1.0),
    (1_000, 200, 0.3),
    (1_000, 200, 1.0),
];

/// Minimum gain of a move, a thousandth of a unit of value: the protocol's `eps`.
const EPS: i64 = 1_000;

fn main() {
    divan::main();
}

#[divan::bench(args = SIZES, sample_count = 10)]
fn from_nothing_to_the_optimum(bencher: Bencher<'_, '_>, size: Size) {
    let instance = instance(size);
    bencher
        .with_inputs(|| Market::new(instance.clone()).expect("the instance is valid"))
        .bench_values(|mut market| {
            market.solve();
            market
        });
}

fn after_a_change(bencher: Bencher<'_, '_>, size: Size, eps: i64) {
    let mut market = Market::new(instance(size)).expect("the instance is valid");
    market.solve();
    let mut rng = Rng::seed_from_u64(2);
    bencher.bench_local(|| {
        market.charge_moves(eps);
        change(&mut market, &mut rng);
        market.solve();
        black_box(&market);
    });
}

#[divan::bench(args = SIZES, sample_count = 20, sample_size = 1)]
fn after_a_change_of_1_percent(bencher: Bencher<'_, '_>, size: Size) {
    after_a_change(bencher, size, 0);
}

#[divan::bench(args = SIZES, sample_count = 20, sample_size = 1)]
fn the_same_if_a_move_must_gain_a_thousandth(bencher: Bencher<'_, '_>, size: Size) {
    after_a_change(bencher, size, EPS);
}
