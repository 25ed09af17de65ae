//! The TOML format of scenarios with `kind = "relay"`.

use serde::{Deserialize, Serialize};

use super::{
    RelayOutcome, dedup::Copies, drift::Drift, failover::Failover, figure5::Figure5, figures,
    flows::Flows, many::Many,
};
use crate::{
    ci::CiOverrides,
    expect::{Bound, Expect},
    kind::{RunOptions, ScenarioError, ScenarioKind},
};

/// A relay scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelayScenario {
    /// The experiment to run.
    pub trial: RelayTrial,
}

/// The experiment to run, selected by the table `[trial.NAME]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RelayTrial {
    /// The network of the paper's figure 5.
    Figure5(Figure5),
    /// The seeded set of flows.
    Flows(Flows),
    /// A link or relay failure under load.
    Failover(Failover),
    /// Deduplication of a long flow.
    Copies(Copies),
    /// Several senders on a spanner.
    Many(Many),
    /// Replanning after a link degrades.
    Drift(Drift),
}

impl ScenarioKind for RelayScenario {
    type Outcome = RelayOutcome;

    const KIND: &str = "relay";
    const INVARIANTS: &[&str] = &["unaccounted"];

    fn check(&self) -> Result<(), ScenarioError> {
        match &self.trial {
            RelayTrial::Figure5(trial) => trial.check(),
            RelayTrial::Flows(trial) => trial.check(),
            RelayTrial::Failover(trial) => trial.check(),
            RelayTrial::Copies(trial) => trial.check(),
            RelayTrial::Many(trial) => trial.check(),
            RelayTrial::Drift(trial) => trial.check(),
        }
    }

    fn run(&self, seed: u64, _: RunOptions<'_>) -> Result<RelayOutcome, ScenarioError> {
        self.check()?;
        Ok(super::run(self, seed))
    }

    fn shrink(
        &mut self,
        ci: &CiOverrides,
        expect: &mut Expect,
    ) -> Result<Vec<String>, ScenarioError> {
        let changes = ci.override_trial(&mut self.trial)?;
        if let RelayTrial::Flows(trial) = &self.trial {
            // Drop the expectations of targets that no longer run.
            expect.retain(|key, _| {
                let is_of = |target| key.starts_with(&format!("targets.{target}."));
                !key.starts_with("targets.") || trial.targets.iter().any(is_of)
            });
        }
        Ok(changes)
    }

    fn bounds(&self, key: &str, limit: f64) -> Vec<Bound> {
        Vec::from_iter(figures::bound(key, limit))
    }

    fn figure(&self, outcome: &RelayOutcome, name: &str) -> Option<Vec<f64>> {
        figures::figure(outcome, name)
    }
}
