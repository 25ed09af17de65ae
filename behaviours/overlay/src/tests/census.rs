//! Tests of the branch sums and the cost floor.

use std::time::Duration;

use opus_core::testing::test_seed;
use opus_model::{Stretch, lower_bound};

use super::{World, id, set_knob};

fn built(seed: u64, nodes: usize, alpha_milli: u32) -> World {
    let mut world = World::new(test_seed(seed), nodes);
    world.alpha_milli = alpha_milli;
    world.join_all(Duration::from_secs(2));
    world.run_secs(240);
    world
}

#[test]
#[ignore = "slow"]
fn floor_is_near_the_exact_bound_and_below_cost() {
    for (seed, alpha_milli) in [(1, 1_250), (2, 1_500), (3, 2_000)] {
        let world = built(seed, 120, alpha_milli);
        let sums = world.status(0).unwrap().sums;
        let (matrix, _) = world.tree();
        let alpha = Stretch::new(f64::from(alpha_milli) / 1e3).unwrap();
        let exact_us = lower_bound(&matrix, 0, alpha) * 1e3;
        let share = sums.floor_us() as f64 / exact_us;
        println!("alpha {alpha_milli}: floor {share:.3} of the exact bound");
        assert!((0.75..=1.02).contains(&share), "{share}");
        assert!(sums.floor_us() <= sums.cost_us);
    }
}

#[test]
#[ignore = "slow"]
fn branch_sizes_add_up_at_every_member() {
    let world = built(4, 60, 1_500);
    let root = world.status(0).unwrap();
    assert_eq!(root.branches.iter().sum::<u32>() + 1, 60);
    assert_eq!((root.slack_us, root.direct_us), (None, Some(0)));
    for index in 1..60 {
        let status = world.status(index).unwrap();
        assert_eq!(status.branches.len(), status.children.len());
        assert_eq!(
            status.branches.iter().sum::<u32>() + 1,
            status.sums.covered,
            "member {index}"
        );
        let slack_us = status.slack_us.unwrap();
        assert!(slack_us >= 0, "member {index} is {slack_us} us over");
    }
}

#[test]
#[ignore = "slow"]
fn counts_switches_and_probes_of_the_last_minute() {
    let mut world = World::joined(5, 60, Duration::from_secs(1));
    // While a branch switches parents, both the old and the new parent may count it.
    world.run_secs(30);
    let early = (30..58).find_map(|_| {
        world.run_secs(1);
        let sums = world.status(0).unwrap().sums;
        (sums.covered == 60).then_some(sums)
    });
    let early = early.expect("the root counts each member once, within the first minute");
    let asked: u32 = world.probes.values().sum();
    assert!(
        early.moves >= 59,
        "every member has attached once: {early:?}"
    );
    assert!(
        early.probes.abs_diff(asked) * 10 <= asked,
        "{early:?}, asked {asked}"
    );
    world.run_secs(300);
    let late = world.status(0).unwrap().sums;
    assert!(late.moves * 5 < early.moves, "{late:?}");
    assert!(late.probes * 5 < early.probes, "{late:?}");
}

#[test]
#[ignore = "slow"]
fn setting_the_same_knob_keeps_the_epoch() {
    let mut world = built(6, 20, 1_500);
    let before = world.status(0).unwrap().epoch;

    world.net.command(id(0), set_knob(2, world.alpha_milli));
    assert_eq!(world.status(0).unwrap().epoch, before);
    world.net.command(id(0), set_knob(2, 1_200));
    assert_eq!(world.status(0).unwrap().epoch, before + 1);
}
