//! The scenario kind `whole`: nodes with all machines, under drawn workloads and faults.
//!
//! [`opus_chaos`] draws the plan and judges what the programs observe. This module runs the plan,
//! and adds the invariants that need a view into all nodes. A run has three phases:
//!
//! 1. The nodes start, and their programs attach as soon as they can, until everything works.
//! 2. The faults of the schedule begin and end.
//! 3. In the calm, the demand for slots halves, and everything must work again.
//!
//! The simulator adds a hosted site, a held connection and an expulsion; see `owners.rs`. A closed
//! network also changes a group and an audience.
//!
//! A failing seed runs again with fewer faults, to find the shortest schedule that still fails.
//!
//! Limits: the neighbour mesh is fixed, and there is no Kademlia. A lookup reaches a replica in no
//! time. Senders do not resend frames after a restart of their node. They never fall silent,
//! because the nodes pass on no notices of gaps.

mod agents;
mod audiences;
mod connection;
mod expulsion;
mod faults;
mod hosting;
mod invariants;
mod network;
mod node;
mod owners;
mod run;
mod service;
mod streams;
mod town;

use std::{collections::BTreeMap, time::Duration};

use opus_chaos::{Breach, FaultKind, Plan, PlanBounds, shrink};
use opus_core::Seed;
use rand::RngExt;
use serde::{Deserialize, Serialize};

pub use self::{
    agents::AgentFault,
    town::{TownOutcome, TownScenario},
};
use self::{network::Variant, owners::OwnerPlan, run::WholeRun};
use crate::kind::{RunOptions, ScenarioError, ScenarioKind, within};

/// Runs that shrinking may take. A schedule has about ten faults, which need about twenty.
const SHRINK_RUNS_MAX: usize = 60;

/// The settings of a scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// Minimum and maximum number of nodes.
    pub nodes: [usize; 2],
    /// Length of the period with faults, in seconds.
    pub faulty_s: u64,
    /// Seconds after the start, and after the last fault, from which everything must work.
    pub recovery_s: u64,
    /// Faults of agents. Each gets a run of its own, in place of the drawn faults.
    #[serde(default)]
    pub faulty: Vec<AgentFault>,
    /// Whether the complete stream is a file, whose pieces partners fetch.
    #[serde(default)]
    pub has_file: bool,
}

/// The measurements of one seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct WholeOutcome {
    /// Number of nodes.
    pub nodes: usize,
    /// Levels of the hierarchy at the end.
    pub height: u8,
    /// Number of faults.
    pub faults: usize,
    /// Seconds of calm after which everything worked, or `None` if it never did.
    pub recovered_s: Option<u64>,
    /// Longest wait of a client under the faults of agents, in milliseconds.
    pub longest_wait_ms: u64,
    /// Penalties that the nodes issued against honest ones.
    pub penalties: u64,
    /// Length of the run in virtual seconds.
    pub virtual_s: u64,
    /// Number of events in the trace.
    pub events: u64,
    /// Hash of the trace.
    pub trace_hash: String,
    /// Number of different promises that the run broke.
    pub violations: usize,
    /// Number of breaches of each of them. `breaches.PROMISE` is a figure.
    pub breaches: BTreeMap<&'static str, u32>,
    /// For each of them, the shortest schedule that breaks it, and the first breach there.
    pub failures: Vec<String>,
}

impl Scenario {
    fn plan(&self, seed: u64) -> Plan {
        let mut kinds = FaultKind::ALL.to_vec();
        // Simulated nodes have no addresses.
        kinds.retain(|&kind| kind != FaultKind::Renumber);
        // Small networks are more frequent. They run faster, and each fault hits more of them.
        let [min, max] = self.nodes;
        let max = Seed::new(seed)
            .derive("size", 0)
            .rng()
            .random_range(min..=max);
        let bounds = PlanBounds {
            nodes: min..=max,
            faulty: Duration::from_secs(self.faulty_s),
            kinds,
        };
        let mut plan = Plan::draw(seed, &bounds);
        if !self.faulty.is_empty() {
            plan.schedule.clear();
            // The promise needs a root that clients can dial.
            plan.replicas
                .retain(|&it| it > Plan::SURVIVOR && !plan.nodes[it].is_behind_router);
            plan.replicas.push(Plan::SURVIVOR);
        } else if seed % 5 == 2 {
            // The other seeds test unsigned frames, which faulty members can forge.
            plan.add_faulty_members();
        }
        plan
    }

    fn owners(&self, plan: &Plan, variant: Variant) -> OwnerPlan {
        if self.faulty.is_empty() && !variant.is_stack_only {
            OwnerPlan::draw(plan)
        } else {
            OwnerPlan::default()
        }
    }

    fn play(&self, plan: &Plan, variant: Variant) -> (WholeOutcome, Vec<Breach>) {
        let recovery = Duration::from_secs(self.recovery_s);
        let variant = Variant {
            has_file: self.has_file,
            ..variant
        };
        let run = |agents| {
            WholeRun::new(plan, self.owners(plan, variant), variant).play(recovery, agents)
        };
        let runs = self.faulty.iter().map(|&fault| run(Some(fault)));
        let worst =
            runs.max_by_key(|(it, breaches)| (breaches.len(), it.penalties, it.longest_wait_ms));
        worst.unwrap_or_else(|| run(None))
    }

    /// Shrinks a plan that causes `breach`, and describes the result.
    fn explain(&self, plan: &Plan, variant: Variant, mut breach: Breach) -> String {
        let shortest = shrink(plan, SHRINK_RUNS_MAX, |shorter| {
            let (_, breaches) = self.play(shorter, variant);
            let same = breaches.into_iter().find(|it| it.promise == breach.promise);
            same.map(|same| breach = same).is_some()
        });
        format!("{breach}\n{shortest}{}", self.owners(plan, variant))
    }
}

impl ScenarioKind for Scenario {
    type Outcome = WholeOutcome;
    const KIND: &str = "whole";
    const INVARIANTS: &[&str] = &["violations"];

    fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes[0], 4..=self.nodes[1])?;
        within("nodes", self.nodes[1], 4..=1_000)?;
        within("faulty_s", self.faulty_s, 0..=3_600)?;
        within("recovery_s", self.recovery_s, 1..=3_600)
    }

    fn run(&self, seed: u64, options: RunOptions<'_>) -> Result<WholeOutcome, ScenarioError> {
        let plan = self.plan(seed);
        let variant = Variant {
            encode: options.encode,
            ..Variant::default()
        };
        let (mut outcome, mut breaches) = self.play(&plan, variant);
        breaches.retain(|breach| {
            let count = outcome.breaches.entry(breach.promise).or_default();
            *count += 1;
            *count == 1
        });
        outcome.violations = breaches.len();
        for breach in breaches {
            outcome.failures.push(self.explain(&plan, variant, breach));
        }
        Ok(outcome)
    }

    fn resize(&mut self, nodes: usize) -> bool {
        self.nodes = [nodes; 2];
        true
    }

    fn figure(&self, outcome: &WholeOutcome, name: &str) -> Option<Vec<f64>> {
        let count = outcome.breaches.get(name.strip_prefix("breaches.")?);
        Some(vec![count.map_or(0.0, |&it| f64::from(it))])
    }

    fn violations(outcome: &WholeOutcome) -> Vec<String> {
        outcome.failures.clone()
    }
}

#[cfg(test)]
mod tests;
