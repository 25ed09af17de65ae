//! Recovery times of networks of homes and a few public nodes: how soon after a fault every node
//! counts all members again.
//!
//! `OPUS_SEEDS=100 cargo test --profile dev -p opus-dicast recovery -- --include-ignored
//! --nocapture` prints the times of a hundred runs of each case.

use std::time::Duration;

use super::internet::Internet;
use crate::Config;

/// Limit of a recovery time, seconds.
const RECOVERY_MAX: u64 = 30;

/// Seeds of each case, unless `OPUS_SEEDS` is set.
const SEEDS: u64 = 4;

/// Thirty homes with one to three nodes each.
const HOMES: [usize; 30] = {
    let mut homes = [1; 30];
    let mut home = 0;
    while home < homes.len() {
        homes[home] += home % 3;
        home += 1;
    }
    homes
};

/// Limit of the time in which a tree forms.
const FORMED_MAX: Duration = Duration::from_secs(120);

/// Forms a tree of `public` nodes and `homes`, causes a fault, and checks the recovery time. Then
/// no node at home may hold an agent role.
fn recovers(name: &str, public: usize, homes: &[usize], fault: impl Fn(&mut Internet)) {
    let seeds = std::env::var("OPUS_SEEDS").ok();
    let seeds = seeds.and_then(|seeds| seeds.parse().ok()).unwrap_or(SEEDS);
    let mut times = Vec::new();
    for seed in 0..seeds {
        let mut internet = Internet::new(public, homes, Config::default(), seed);
        internet.form(Duration::from_secs(5), FORMED_MAX);
        internet.run_for(Duration::from_secs(10));
        fault(&mut internet);
        let time = internet.recovers_within(RECOVERY_MAX);
        let describe = || format!("{name}, seed {seed}: {time:?} s\n{}", internet.describe());
        assert!(time.is_some(), "{}", describe());
        let at_home = internet.agents().into_iter().any(|node| node >= public);
        assert!(!at_home, "agent at home: {}", describe());
        times.extend(time);
    }
    times.sort_unstable();
    println!("{name}: {times:?} s");
}

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Restarts the public nodes one after another, each after a graceful shutdown or a crash.
fn restart_in_turn(internet: &mut Internet, public: usize, drains: bool, apart: u64) {
    for node in 0..public {
        if drains {
            internet.leave(node);
            internet.run_for(seconds(4));
        } else {
            internet.crash(node);
            internet.run_for(seconds(1));
        }
        internet.start(node);
        internet.run_for(seconds(apart));
    }
}

#[test]
#[ignore = "slow"]
fn counts_all_after_public_nodes_restart_in_turn() {
    for (drains, apart) in [(true, 5), (true, 15), (false, 5), (false, 15)] {
        let how = if drains { "drained" } else { "crashed" };
        let name = format!("three public nodes restart, {how}, {apart} s apart");
        recovers(&name, 3, &[2, 2], |internet| {
            restart_in_turn(internet, 3, drains, apart);
        });
        let name = format!("five of a hundred restart, {how}, {apart} s apart");
        recovers(&name, 5, &[1; 95], |internet| {
            restart_in_turn(internet, 5, drains, apart);
        });
    }
}

#[test]
#[ignore = "slow"]
fn counts_all_after_only_public_node_was_down() {
    for homes in [&[2, 2][..], &HOMES[..20]] {
        let name = format!("only public node down, {} homes", homes.len());
        recovers(&name, 1, homes, |internet| {
            internet.crash(0);
            internet.run_for(seconds(60));
            internet.start(0);
        });
    }
}

#[test]
#[ignore = "slow"]
fn counts_all_after_a_home_was_cut_off() {
    for homes in [&[2, 2][..], &HOMES[..]] {
        let name = format!("one of {} homes cut off", homes.len());
        recovers(&name, 3, homes, |internet| {
            internet.cut(1);
            internet.run_for(seconds(30));
            internet.heal(1);
        });
    }
}

#[test]
#[ignore = "slow"]
fn counts_all_after_a_home_changes_its_address() {
    for homes in [&[2, 2][..], &HOMES[..]] {
        let name = format!("one of {} homes has a new address", homes.len());
        recovers(&name, 3, homes, |internet| internet.renumber(1));
    }
}

#[test]
#[ignore = "slow"]
fn counts_all_after_a_node_moves() {
    for homes in [&[2, 2][..], &HOMES[..]] {
        let name = format!("a node moves between {} homes", homes.len());
        recovers(&name, 3, homes, |internet| {
            internet.carry(4, homes.len() - 1);
        });
    }
}

/// Networks in which most nodes are unfit, or all: each has to form one tree.
fn forms(public: usize, homes: &[usize], relayed: bool) {
    for seed in 0..SEEDS {
        let mut internet = Internet::new(public, homes, Config::default(), seed);
        internet.relayed = relayed;
        internet.form(Duration::from_secs(10), FORMED_MAX);
    }
}

#[test]
#[ignore = "slow"]
fn forms_tree_in_local_network_without_public_nodes() {
    forms(0, &[100], false);
}

#[test]
#[ignore = "slow"]
fn forms_tree_in_local_network_with_one_public_node() {
    forms(1, &[100], true);
}

#[test]
fn forms_tree_of_one_public_node_and_fifty_homes() {
    forms(1, &[1; 50], false);
}

#[test]
#[ignore = "slow"]
fn forms_tree_of_a_hundred_homes_with_relays() {
    forms(1, &[1; 100], true);
}
