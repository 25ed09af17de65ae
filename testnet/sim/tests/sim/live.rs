//! Checks the live-stream scenarios' own model and figures, at small sizes.

use opus_sim::{
    RunCost,
    live::{LiveOutcome, Scenario},
};

use crate::files::{error, full, outcome};

/// Twelve relays and 20 measured seconds, after `change`.
fn small(change: impl FnOnce(&mut Scenario)) -> LiveOutcome {
    let mut scenario = full::<Scenario>("live-relays").settings;
    let world = &mut scenario.world;
    (world.relays, world.joined_s) = (12, 5);
    (world.measured_s, world.duration_s) = (40, 60);
    change(&mut scenario);
    outcome(&scenario, 1)
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_same_run() {
    let churn = |scenario: &mut Scenario| scenario.world.deaths_per_min = 0.5;
    let outcome = small(churn);
    assert_eq!(outcome.deaths, 2);
    assert_eq!(outcome, small(churn));
}

#[test]
fn segment_takes_its_time_on_the_line() {
    let outcome = small(|it| (it.world.relays, it.world.source_up_mbit) = (1, 10.0));
    assert_eq!((outcome.pairs, outcome.late_pairs.len()), (10, 0));
    // 6 Mbit and their headers take 0.65 s, plus the delay of the network.
    assert!(
        (650..1_200).contains(&outcome.delay_ms["p50"]),
        "{outcome:#?}"
    );
    assert!((1.0..1.1).contains(&outcome.source_copies), "{outcome:#?}");
}

#[test]
#[ignore = "slow"]
fn narrow_line_fails_delivery_and_offered_load() {
    let outcome = small(|it| (it.world.source_up_mbit, it.world.limits_known) = (2.0, false));
    assert_eq!(outcome.late_pairs.values().sum::<usize>(), outcome.pairs);
    let run = full::<Scenario>("live-relays").judge(1, outcome, RunCost::default());
    assert_eq!(
        run.judgement.expect_failed,
        ["in_time_min", "limit_offered_max"]
    );
}

#[test]
#[ignore = "slow"]
fn sender_copies_rules_out_plans() {
    let outcome = small(|it| {
        it.spec["kind"] = "multicast".into();
        it.spec["sla"]["reliability"] = 0.999.into();
    });
    assert!((1.0..1.15).contains(&outcome.source_copies), "{outcome:#?}");
}

#[test]
fn rejects_values_out_of_range() {
    let error = error::<Scenario>("live-relays", "segment_s = 2", "segment_s = 0");
    assert!(error.starts_with("world.segment_s"), "{error}");
}

#[test]
#[ignore = "slow"]
fn forged_frames_reach_programs_only_without_signatures() {
    for is_signed in [true, false] {
        let mut scenario = full::<Scenario>("trust-forged").settings;
        scenario.spec["delivery"]["signed"] = is_signed.into();
        scenario.world.relays = 30;
        scenario.world.duration_s = 45;
        let outcome = outcome(&scenario, 0);
        assert_eq!(outcome.forged_delivered == 0, is_signed, "{outcome:#?}");
    }
}
