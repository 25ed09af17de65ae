//! Compares the optimum with that of a linear program.

use opus_model::money::value;
use opus_optimum::allocate::Market;
use rand::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

use crate::{
    instance::{change, instance},
    program::optimum,
};

#[test]
#[ignore = "slow"]
fn utility_matches_linear_program_after_each_change() {
    for size in [(3, 4, 1.0), (12, 5, 1.0), (30, 8, 0.5)] {
        let mut market = Market::new(instance(size)).expect("the instance is valid");
        let mut rng = Rng::seed_from_u64(1);
        for step in 0..3 {
            market.solve();
            let (ours, best) = (value(market.utility()), optimum(&market, usize::MAX));
            assert!(
                (ours / best - 1.0).abs() < 1e-6,
                "{size:?}, {step}: {ours}, {best}"
            );
            change(&mut market, &mut rng);
        }
    }
}
