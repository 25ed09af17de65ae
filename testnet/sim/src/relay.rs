//! Relay scenarios: frames pass through the forwarding core over lossy links.
//!
//! They run the node's own [`opus_relay::Forward`] with plans from `opus_model`. Links delay and
//! drop frames in virtual time. The simulator records the result of each frame itself and does not
//! rely on the cores' counters.

mod core_network;
mod dedup;
mod drift;
mod failover;
mod figure5;
mod figures;
mod flow_run;
mod flows;
mod frame_log;
mod link;
mod many;
mod node_network;
mod outcome;
mod scenario;
mod shared_risk;
mod survey;

use opus_core::Seed;

use self::core_network::CoreNetwork;
pub use self::{
    dedup::Copies,
    drift::Drift,
    failover::Failover,
    figure5::Figure5,
    flows::Flows,
    many::Many,
    outcome::{
        CopyCounts, CutRow, DriftRow, Figure5Row, FlowRow, RelayOutcome, SharedRow, SinkRow,
        TargetRow,
    },
    scenario::{RelayScenario, RelayTrial},
    shared_risk::SharedRisk,
};

/// Runs a valid scenario with one seed.
fn run(scenario: &RelayScenario, seed: u64) -> RelayOutcome {
    let mut totals = Totals::default();
    let mut outcome = RelayOutcome::default();
    let seed = Seed::new(seed);
    match &scenario.trial {
        RelayTrial::Figure5(trial) => {
            outcome.nodes = Figure5::NODES;
            outcome.rows = Some(trial.run(seed, &mut totals));
        }
        RelayTrial::Failover(trial) => {
            outcome.nodes = Failover::NODES;
            outcome.cuts = Some(trial.run(seed, &mut totals));
        }
        RelayTrial::Copies(trial) => outcome.copies = Some(trial.run(seed)),
        RelayTrial::Many(trial) => {
            outcome.nodes = trial.nodes;
            outcome.sinks = Some(trial.run(seed, &mut totals));
        }
        RelayTrial::Drift(trial) => {
            outcome.nodes = trial.nodes;
            let (drift, sinks) = trial.run(seed, &mut totals);
            (outcome.drift, outcome.sinks) = (Some(drift), Some(sinks));
        }
        RelayTrial::Flows(trial) => {
            let results = trial.run(seed, &mut totals);
            outcome.nodes = flows::nodes(&results.known);
            outcome.shared = trial.shared.map(|_| results.shared);
            (outcome.flows, outcome.targets) = flows::rows(results.known);
            (outcome.flows_measured, outcome.targets_measured) = flows::rows(results.measured);
            outcome.targets_apart = flows::rows(results.independent).1;
        }
    }
    totals.write_to(&mut outcome);
    outcome
}

/// Totals over all networks of a run.
#[derive(Debug, Default)]
struct Totals {
    micros: u64,
    events: u64,
    sends: u64,
    lost: u64,
    hasher: blake3::Hasher,
}

impl Totals {
    fn add(&mut self, net: &CoreNetwork) {
        self.micros += net.now.0;
        self.events += net.trace.events();
        self.sends += net.all_sends();
        self.lost += net.lost;
        self.hasher.update(net.trace.hash().as_bytes());
    }

    fn join(&mut self, other: &Self) {
        self.micros += other.micros;
        self.events += other.events;
        self.sends += other.sends;
        self.lost += other.lost;
        self.hasher.update(other.hasher.finalize().as_bytes());
    }

    fn write_to(&self, outcome: &mut RelayOutcome) {
        outcome.virtual_s = self.micros / 1_000_000;
        outcome.events = self.events;
        outcome.loss = self.lost as f64 / self.sends.max(1) as f64;
        outcome.trace_hash = self.hasher.finalize().to_hex().to_string();
    }
}
