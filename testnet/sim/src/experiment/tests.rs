//! End-to-end runs of small scenarios.

use super::*;
use crate::{ScenarioFile, ScenarioKind};

fn scenario(more: &str) -> Scenario {
    let text = format!(
        "name = 'test'\nclaim = 'test'\ntopology = 'transit-stub'\nseeds = [1]\n\
         duration_s = 40\nnodes = 20\n{more}"
    );
    ScenarioFile::from_toml(&text).unwrap().settings
}

const PUBLISHING: &str = "[app]\nrate = 10.0\npayload = 100\npublish_s = [12.0, 30.0]\n";

fn outcome(scenario: &Scenario, seed: u64, encode: bool) -> Outcome {
    let options = RunOptions {
        encode,
        ..RunOptions::default()
    };
    scenario.run(seed, options).unwrap()
}

fn assert_no_violations(outcome: &Outcome) {
    let broken: Vec<String> = outcome.broken.iter().map(ToString::to_string).collect();
    assert_eq!(outcome.broken_total, 0, "{}", broken.join("\n\n"));
}

#[test]
#[ignore = "slow"]
fn every_member_attaches_within_alpha_and_gets_every_frame() {
    let outcome = outcome(&scenario(PUBLISHING), 1, false);
    assert_no_violations(&outcome);
    assert_eq!(outcome.figures.unattached_end, 0);
    assert_eq!(outcome.figures.violators_end, 0);
    assert_eq!(outcome.figures.frames_sent, 180);
    assert_eq!(outcome.figures.delivered, Some(1.0));
    assert_eq!(outcome.figures.frames_due, 19 * 180);
}

#[test]
#[ignore = "slow"]
fn equal_seeds_give_equal_traces_and_others_do_not() {
    let scenario = scenario(PUBLISHING);
    let first = outcome(&scenario, 7, false);
    assert_eq!(first.trace_hash, outcome(&scenario, 7, false).trace_hash);
    assert_ne!(first.trace_hash, outcome(&scenario, 8, false).trace_hash);
}

#[test]
#[ignore = "slow"]
fn messages_that_pass_the_codec_change_nothing() {
    let scenario = scenario(PUBLISHING);
    let plain = outcome(&scenario, 3, false);
    let encoded = outcome(&scenario, 3, true);
    assert_eq!(plain.trace_hash, encoded.trace_hash);
    assert_no_violations(&encoded);
}

#[test]
#[ignore = "slow"]
fn crashed_nodes_rejoin_after_restart() {
    let more = "[[faults]]\nat_s = 15.0\nkind = 'crash'\nnodes = [3, 4, 5]\nfor_s = 5.0\n";
    let scenario = scenario(&format!("{PUBLISHING}{more}"));
    let outcome = outcome(&scenario, 2, false);
    assert_no_violations(&outcome);
    assert!(outcome.alive.iter().all(|&alive| alive));
    assert_eq!(outcome.figures.unattached_end, 0);
    assert!(
        outcome
            .figures
            .repair_s
            .is_some_and(|repair_s| repair_s < 20.0)
    );
    assert_eq!(outcome.figures.delivered, Some(1.0));
    // The restarted nodes missed the frames sent while they were down.
    assert!(outcome.figures.frames_due < 19 * outcome.figures.frames_sent);
}

#[test]
#[ignore = "slow"]
fn detached_node_leaves_and_is_owed_no_frames() {
    let more = "[[faults]]\nat_s = 20.0\nkind = 'detach'\nnodes = [3, 4]\n";
    let scenario = scenario(&format!("{PUBLISHING}{more}"));
    let outcome = outcome(&scenario, 2, false);
    assert_no_violations(&outcome);
    assert_eq!(outcome.parent[3], None);
    assert_eq!(outcome.figures.frames_due, 17 * outcome.figures.frames_sent);
    assert_eq!(outcome.figures.delivered, Some(1.0));
}

#[test]
#[ignore = "slow"]
fn churn_under_loss_breaks_no_invariant() {
    let more = "[[faults]]\nat_s = 8.0\nkind = 'churn'\nshare = 0.5\nfor_s = 20.0\n\
                [conditions]\nloss = { kind = 'bernoulli', rate = 0.02 }\njitter = 0.2\n";
    let scenario = scenario(&format!("{PUBLISHING}{more}"));
    let outcome = outcome(&scenario, 5, true);
    assert_no_violations(&outcome);
    assert_eq!(outcome.figures.duplicates, 0);
    assert!(outcome.figures.frames_delivered > 0);
}

#[test]
#[ignore = "slow"]
fn tree_forms_despite_datagram_loss() {
    let text = "transport = 'datagrams'\n[conditions]\nduplicate = 0.01\nreorder = 0.1\n\
                loss = { kind = 'bernoulli', rate = 0.05 }\n";
    let outcome = outcome(&scenario(text), 4, true);
    assert_no_violations(&outcome);
    assert_eq!(outcome.figures.unattached_end, 0);
}

#[test]
fn invalid_node_count_returns_an_error() {
    let mut scenario = scenario(PUBLISHING);
    let error = |scenario: &Scenario| scenario.run(1, RunOptions::default()).unwrap_err();
    scenario.nodes = Some(1);
    assert_eq!(error(&scenario).to_string(), "nodes must be 2 to 12000");
    scenario.nodes = Some(20);
    scenario.delays = Delays::Matrix(Matrix::parse("0 1\n1 0").unwrap());
    assert!(error(&scenario).to_string().starts_with("nodes is invalid"));
}
