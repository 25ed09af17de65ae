//! The scenario kind `town`: whole nodes with default settings, of which few are public.
//!
//! A run has no faults. A phase that misses its time limit is reported, and the next one follows.
//!
//! 1. The nodes start, the public ones first, until each counts all.
//! 2. They settle, and then stay idle while their traffic is measured.
//! 3. One home deploys a feed of the complete class, until every other home has received a frame.
//! 4. Each of them must receive all further frames.
//!
//! Limits: those of [`super`] and of the driver's relays. Traffic excludes libp2p's own upkeep.

use opus_chaos::Plan;
use opus_core::{HomeRouter, Seed};
use opus_stack::Config;
use rand::{RngExt, seq::IteratorRandom};
use serde::{Deserialize, Serialize};

use self::run::TownRun;
use super::network::{WholeNetwork, driver_for};
use crate::kind::{RunOptions, ScenarioError, ScenarioKind, within};

mod diagnosis;
mod run;

/// Random public nodes that each node keeps connected, as the daemon's mesh does.
const NEIGHBOURS: usize = 6;

/// The settings of a scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TownScenario {
    /// Number of nodes.
    pub nodes: usize,
    /// Public nodes in percent, rounded up. Without it, even seeds have one public node, and odd
    /// seeds draw from two up to a tenth of the nodes.
    pub public_percent: Option<usize>,
    /// Seconds over which the starts are spread.
    pub start_s: u64,
    /// Seconds between the formation and the idle period.
    pub settle_s: u64,
    /// Length of the idle period, in seconds.
    pub idle_s: u64,
    /// Seconds of the feed that each receiver must get after all have joined.
    pub feed_s: u64,
    /// Time limit of the formation, and of the joins, in seconds.
    pub wait_s: u64,
}

/// The measurements of one seed. Traffic is the sum of both directions, and includes frames.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TownOutcome {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of public nodes.
    pub public_nodes: usize,
    /// Levels of the hierarchy at the end.
    pub height: u8,
    /// Seconds from the last start until each node counted all, or `None` after the time limit.
    pub formed_s: Option<f64>,
    /// Seconds from the deployment until each receiver had a frame, or `None` after the time limit.
    pub joined_s: Option<f64>,
    /// Receivers that lack a frame of the last phase.
    pub receivers_missing: usize,
    /// Traffic of the busiest node in the idle period.
    pub idle_busiest_bytes_per_s: u64,
    /// Traffic of the busiest home in the idle period.
    pub idle_home_bytes_per_s: u64,
    /// Traffic of the busiest node over the whole run.
    pub busiest_bytes_per_s: u64,
    /// Most concurrent circuits at one relay.
    pub circuits_peak: usize,
    /// Dials that failed because the relays were full.
    pub circuits_denied: u64,
    /// Dials to a home without a usable reservation.
    pub dials_without_relay: u64,
    /// Circuits that became direct connections.
    pub holes_punched: u64,
    /// Most concurrent connections of the source, sampled twice a second.
    pub source_connections_peak: usize,
    /// Penalties that the nodes issued.
    pub penalties: u64,
    /// Length of the run in virtual seconds.
    pub virtual_s: u64,
    /// Number of events in the trace.
    pub events: u64,
    /// Hash of the trace.
    pub trace_hash: String,
    /// Number of failures.
    pub violations: usize,
    /// A diagnosis of each missed phase, and the first breach of each broken promise.
    pub failures: Vec<String>,
}

impl TownScenario {
    fn public_nodes(&self, seed: u64) -> usize {
        match self.public_percent {
            Some(percent) => (self.nodes * percent).div_ceil(100).max(1),
            None if seed.is_multiple_of(2) => 1,
            None => {
                let mut rng = Seed::new(seed).derive("public nodes", 0).rng();
                rng.random_range(2..=(self.nodes / 10).max(2))
            }
        }
    }
}

impl ScenarioKind for TownScenario {
    type Outcome = TownOutcome;
    const KIND: &str = "town";
    const INVARIANTS: &[&str] = &["violations"];

    fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes, 4..=10_000)?;
        within("public_percent", self.public_percent.unwrap_or(0), 0..=50)?;
        within("start_s", self.start_s, 0..=3_600)?;
        within("settle_s", self.settle_s, 0..=3_600)?;
        within("idle_s", self.idle_s, 1..=3_600)?;
        within("feed_s", self.feed_s, 1..=600)?;
        within("wait_s", self.wait_s, 1..=600)
    }

    fn run(&self, seed: u64, options: RunOptions<'_>) -> Result<TownOutcome, ScenarioError> {
        self.check()?;

        let public_nodes = self.public_nodes(seed);
        let plan = Plan::town(seed, self.nodes, public_nodes);
        let network = connect(&plan, public_nodes, options.encode);
        Ok(TownOutcome {
            nodes: self.nodes,
            public_nodes,
            ..TownRun::new(self, network).play()
        })
    }

    fn resize(&mut self, nodes: usize) -> bool {
        self.nodes = nodes;
        true
    }

    fn violations(outcome: &TownOutcome) -> Vec<String> {
        outcome.failures.clone()
    }
}

/// Creates the routers and the neighbour mesh. Every third router changes ports.
fn connect(plan: &Plan, public_nodes: usize, encode: bool) -> WholeNetwork<'_> {
    let mut driver = driver_for(plan, encode);
    let mut rng = Seed::new(plan.seed).derive("mesh", 0).rng();

    for node in 0..plan.nodes.len() {
        if node < public_nodes {
            // Its other neighbours may start later.
            driver.keep(node, 0);
        } else if node.is_multiple_of(3) {
            driver.hide_behind(node, HomeRouter::ChangesPorts);
        } else {
            driver.hide_behind(node, HomeRouter::KeepsPorts);
        }
        for peer in (0..public_nodes).sample(&mut rng, NEIGHBOURS) {
            driver.keep(node, peer);
        }
    }

    let mut config = Config::default();
    // Simulated identities have no keys that could sign leases.
    config.trader.secret = None;
    WholeNetwork::with_driver(plan, driver, config)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: TownScenario = TownScenario {
        nodes: 10,
        public_percent: None,
        start_s: 1,
        settle_s: 0,
        idle_s: 5,
        feed_s: 5,
        wait_s: 60,
    };

    #[test]
    fn one_server_carries_a_small_town_reproducibly() {
        let run = || SMALL.run(0, RunOptions::default()).unwrap();
        let outcome = run();

        assert_eq!(outcome.public_nodes, 1);
        assert!(outcome.failures.is_empty(), "{outcome:#?}");
        assert_eq!(outcome, run());
    }

    #[test]
    fn isolated_home_appears_in_each_diagnosis() {
        let plan = Plan::town(0, SMALL.nodes, 1);
        let home = plan.streams[0].receivers[0];
        let mut network = connect(&plan, 1, false);
        network.driver.partition(&[home]).unwrap();

        let outcome = TownRun::new(&SMALL, network).play();

        assert!(outcome.formed_s.is_none() && outcome.joined_s.is_none());
        assert_eq!((outcome.receivers_missing, outcome.violations), (1, 3));
        for failure in outcome.failures {
            assert!(failure.contains(&format!("node {home}:")), "{failure}");
        }
    }
}
