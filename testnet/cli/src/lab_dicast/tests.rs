//! Checks that the simulator predicts a real node's idle traffic within a constant factor.

use std::time::Duration;

use opus_core::{Seed, testing::test_seed};
use opus_lab::LabConfig;

use super::compare::{Phases, compare};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn idle_traffic_is_within_factor_of_simulator() {
    let seed = test_seed(7);
    // With fewer nodes, the fixed cost of pinging mesh neighbours would dominate.
    let config = LabConfig::wide_area(60, Seed::new(seed)).unwrap();
    let phases = Phases {
        form_max: Duration::from_secs(120),
        // Wait until relocation between clusters has stopped, which takes longer in the lab.
        settle: Duration::from_secs(60),
        window: Duration::from_secs(120),
    };
    let both = compare(config, phases).await.unwrap();
    println!("{both:#?}");
    assert!(both.ratio <= 2.5, "seed {seed}: {both:#?}");
    // Without libp2p and link overhead, the message bytes agree within a third.
    let lab = both.lab.dicast + both.lab.probe;
    let apart = lab / both.sim.bodies;
    assert!((0.75..1.35).contains(&apart), "seed {seed}: {both:#?}");
}
