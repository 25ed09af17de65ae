//! How much faster the market goes on after a change than a linear program is solved: both in one
//! run, on the same instance.
//!
//! `cargo bench -p opus-plan --bench program [-- CELLS APPS NEAREST]`; 100, 20 and 16 unless given.
//! In the program a region may use the `NEAREST` cells; at 0 there is no program.

use std::{env, fs};

use opus_model::money::value;
use opus_optimum::allocate::Market;
use rand::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

#[path = "../../../testnet/optimum/tests/market/mod.rs"]
mod market;

use market::{
    instance::{change, instance},
    program::optimum,
};

/// Changes that are timed together.
const CHANGES: u32 = 20;

#[expect(clippy::print_stdout, reason = "a benchmark prints")]
fn main() {
    let numbers: Vec<usize> = env::args().filter_map(|arg| arg.parse().ok()).collect();
    let number = |at: usize, default| numbers.get(at).copied().unwrap_or(default);
    let (cells, apps, nearest) = (number(0, 100), number(1, 20), number(2, 16));
    let mut market = Market::new(instance((cells, apps, 1.0))).expect("the instance is right");
    let anew = seconds(|| market.solve());
    let mut rng = Rng::seed_from_u64(1);
    let after = seconds(|| {
        for _ in 0..CHANGES {
            change(&mut market, &mut rng);
            market.solve();
        }
    }) / f64::from(CHANGES);
    println!("{cells} cells, {apps} applications, seconds on a processor");
    println!("from nothing to the optimum  {anew:>10.4}");
    println!("after a change of 1 %        {after:>10.4}");
    if nearest == 0 {
        return;
    }
    let mut best = 0.0;
    let program = seconds(|| best = optimum(&market, nearest));
    println!("linear program               {program:>10.4}");
    let (anew, after) = (program / anew, program / after);
    println!("that is {anew:.0} times as long as from nothing, {after:.0} times as after a change");
    println!(
        "utility over the program's   {:>10.7}",
        value(market.utility()) / best
    );
}

/// What `work` takes of a processor.
fn seconds(work: impl FnOnce()) -> f64 {
    let before = on_cpu();
    work();
    on_cpu() - before
}

fn on_cpu() -> f64 {
    let text = fs::read_to_string("/proc/self/schedstat").unwrap_or_default();
    let first = text.split_whitespace().next();
    let nanos = first.and_then(|nanos| nanos.parse().ok());
    nanos.map_or(f64::NAN, |nanos: f64| nanos / 1e9)
}
