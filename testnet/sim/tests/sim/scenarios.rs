//! Runs the overlay scenarios on generated topologies with one seed each.
//!
//! `opus-testnet run` uses all seeds. CI runs that command, so the tests that only check a
//! scenario's own expectations are in the long tier.

use opus_core::testing::test_seed;
use opus_sim::{Outcome, Scenario};

use crate::files::{full, passing, small};

fn run(name: &str) -> Outcome {
    let file = full::<Scenario>(name);
    passing(&file, test_seed(file.seeds[0]))
}

#[test]
#[ignore = "slow"]
fn first_light() {
    let outcome = run("first-light");
    assert_eq!(outcome.figures.frames_due, 29 * outcome.figures.frames_sent);
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn overlay_last_200() {
    run("overlay-last-200");
}

#[test]
#[ignore = "slow"]
fn overlay_two() {
    let outcome = run("overlay-two");
    assert_eq!(outcome.others.len(), 1, "figures of the second application");
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn overlay_private() {
    run("overlay-private");
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn overlay_rough() {
    run("overlay-rough");
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn overlay_fanout() {
    run("overlay-fanout");
}

#[test]
#[ignore = "slow"]
fn overlay_knob() {
    let outcome = run("overlay-knob");
    let alphas: Vec<f64> = outcome.turns.iter().map(|turn| turn.alpha).collect();
    assert_eq!(alphas, [1.1, 2.0, 1.5]);
    assert_eq!(outcome.alpha, Some(1.5), "the knob at the end");
}

/// Frames between nodes behind home routers.
#[test]
#[ignore = "slow"]
fn overlay_homes() {
    let outcome = passing(&small::<Scenario>("overlay-homes"), test_seed(1));
    assert!(outcome.figures.frames_due > 0);
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn overlay_price() {
    run("overlay-price");
}

#[test]
#[ignore = "slow"]
fn overlay_spanner_200() {
    let outcome = run("overlay-spanner-200");
    assert_eq!((outcome.kind, outcome.k), ("spanner", Some(2.0)));
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn relay_complete() {
    run("relay-complete");
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn fail() {
    run("fail");
}

#[test]
#[ignore = "long: repeats a scenario that CI runs"]
fn cut_and_heal() {
    run("cut-and-heal");
}

#[test]
#[ignore = "slow"]
fn cut_beyond_hold() {
    let outcome = run("cut-beyond-hold");
    assert!(
        outcome.figures.gaps_told > 0,
        "the cut is longer than the hold"
    );
}
