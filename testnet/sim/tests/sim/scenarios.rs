//! Runs the overlay scenarios on generated topologies with one seed each.
//!
//! `opus-testnet run` uses all seeds. CI does that after the tests, so it skips the tests here that
//! only check a scenario's own expectations.

use std::{fs, path::Path};

use opus_core::testing::test_seed;
use opus_sim::{Delays, Outcome, RunOptions, Scenario, scenario::Topology};

fn run(name: &str) -> Outcome {
    run_as(name, false)
}

/// Runs a scenario, with its `[ci]` settings if `small` is true.
fn run_as(name: &str, small: bool) -> Outcome {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios");
    let text =
        fs::read_to_string(folder.join(format!("{name}.toml"))).expect("the scenario file exists");
    let mut scenario = Scenario::from_toml(&text).expect("the scenario is valid");
    if small {
        scenario.shrink().expect("the [ci] table is valid");
    }
    assert_eq!(scenario.name, name, "a scenario's name must match its file");
    assert_eq!(scenario.topology, Topology::TransitStub);
    let seed = test_seed(scenario.seeds[0]);
    let run_options = RunOptions {
        encode: true,
        record: false,
    };
    let run = opus_sim::run(&scenario, &Delays::Generated, seed, run_options);
    let (outcome, _) = run.expect("generated topologies fit");
    let broken: Vec<String> = outcome.broken.iter().map(ToString::to_string).collect();
    let broken = broken.join("\n\n");
    let Outcome {
        failed, figures, ..
    } = &outcome;
    assert!(
        failed.is_empty(),
        "{broken}\n{name}, seed {seed}: {failed:#?}\n{figures:#?}"
    );
    outcome
}

/// Runs a scenario without further assertions. Skipped if `OPUS_SCENARIOS_LATER` is set, because
/// the scenario then runs with all seeds after the tests.
fn holds(name: &str) {
    if std::env::var_os("OPUS_SCENARIOS_LATER").is_none() {
        run(name);
    }
}

#[test]
fn first_light() {
    let outcome = run("first-light");
    assert_eq!(outcome.figures.frames_due, 29 * outcome.figures.frames_sent);
}

#[test]
fn overlay_last_200() {
    holds("overlay-last-200");
}

#[test]
fn overlay_two() {
    let outcome = run("overlay-two");
    assert_eq!(outcome.others.len(), 1, "figures of the second application");
}

#[test]
fn overlay_private() {
    holds("overlay-private");
}

#[test]
fn overlay_rough() {
    holds("overlay-rough");
}

#[test]
fn overlay_fanout() {
    holds("overlay-fanout");
}

#[test]
fn overlay_knob() {
    let outcome = run("overlay-knob");
    let alphas: Vec<f64> = outcome.turns.iter().map(|turn| turn.alpha).collect();
    assert_eq!(alphas, [1.1, 2.0, 1.5]);
    assert_eq!(outcome.alpha, Some(1.5), "the knob at the end");
}

/// Frames between nodes behind home routers.
#[test]
fn overlay_homes() {
    let outcome = run_as("overlay-homes", true);
    assert!(outcome.figures.frames_due > 0);
}

#[test]
fn overlay_price() {
    holds("overlay-price");
}

#[test]
fn overlay_spanner_200() {
    let outcome = run("overlay-spanner-200");
    assert_eq!((outcome.kind, outcome.k), ("spanner", Some(2.0)));
}

#[test]
fn relay_complete() {
    holds("relay-complete");
}

#[test]
fn fail() {
    holds("fail");
}

#[test]
fn cut_and_heal() {
    holds("cut-and-heal");
}

#[test]
fn cut_beyond_hold() {
    let outcome = run("cut-beyond-hold");
    assert!(
        outcome.figures.gaps_told > 0,
        "the cut is longer than the hold"
    );
}
