//! Compares the incremental market solver with a linear program on the same instance.
//!
//! Run it with `cargo bench -p opus-plan --bench program [-- CELLS APPS NEAREST]`. The defaults are
//! 100, 20 and 16. The linear program lets each region use its `NEAREST` cells, and 0 skips it.

use std::{env, fs};

use opus_model::money::value;
use opus_optimum::allocate::Market;
use rand::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

#[path = "../../../testnet/optimum/tests/optimum/instance.rs"]
mod instance;
#[path = "../../../testnet/optimum/tests/optimum/program.rs"]
mod program;

use self::{
    instance::{change, instance},
    program::optimum,
};

/// Number of changes timed together.
const CHANGES: u32 = 20;

#[expect(clippy::print_stdout, reason = "a benchmark prints")]
fn main() {
    let numbers: Vec<usize> = env::args().filter_map(|arg| arg.parse().ok()).collect();
    let number = |at: usize, default| numbers.get(at).copied().unwrap_or(default);
    let (cells, apps, nearest) = (number(0, 100), number(1, 20), number(2, 16));
    let mut market = Market::new(instance((cells, apps, 1.0))).expect("the instance is valid");
    let full = seconds(|| market.solve());
    let mut rng = Rng::seed_from_u64(1);
    let after = seconds(|| {
        for _ in 0..CHANGES {
            change(&mut market, &mut rng);
            market.solve();
        }
    }) / f64::from(CHANGES);
    println!("{cells} cells, {apps} applications, CPU seconds");
    println!("solve from scratch           {full:>10.4}");
    println!("after a change of 1 %        {after:>10.4}");
    if nearest == 0 {
        return;
    }
    let mut best = 0.0;
    let program = seconds(|| best = optimum(&market, nearest));
    println!("linear program               {program:>10.4}");
    let (full, after) = (program / full, program / after);
    println!(
        "the program takes {full:.0} times as long as a full solve, {after:.0} times an update"
    );
    println!(
        "utility over the program's   {:>10.7}",
        value(market.utility()) / best
    );
}

/// Returns the CPU time of `work`, in seconds.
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
