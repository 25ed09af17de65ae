//! The TOML format of scenarios with `kind = "relay"`.

use serde::{Deserialize, Serialize};

use super::{
    RelayExpect, dedup::Copies, drift::Drift, failover::Failover, figure5::Figure5, flows::Flows,
    many::Many,
};
use crate::ci::{CiOverrides, override_trial};

/// A relay scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelayScenario {
    /// Always `relay`.
    pub kind: String,
    /// File name without directory and extension.
    pub name: String,
    /// The claim that the scenario tests, in one sentence.
    pub claim: String,
    /// Seeds to run.
    pub seeds: Vec<u64>,
    /// The experiment to run.
    pub trial: RelayTrial,
    /// Bounds on the results.
    #[serde(default)]
    pub expect: RelayExpect,
    /// Reduced settings for CI.
    #[serde(default)]
    pub ci: Option<CiOverrides>,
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

/// An invalid scenario field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct RelayScenarioError {
    field: &'static str,
    problem: String,
}

impl RelayScenario {
    /// Parses a scenario. Errors: invalid TOML, a missing key or an unknown key.
    pub fn from_toml(text: &str) -> Result<Self, RelayScenarioError> {
        toml::from_str(text).map_err(|error| invalid("file", error.to_string()))
    }

    /// Whether `text` declares this kind of scenario.
    pub fn matches_kind(text: &str) -> bool {
        let table = text.parse::<toml::Table>();
        table.is_ok_and(|table| table.get("kind").and_then(toml::Value::as_str) == Some("relay"))
    }

    /// Applies the `[ci]` settings, if any, and returns a description of each change. Errors: they
    /// name an unknown key.
    pub fn shrink(&mut self) -> Result<Vec<String>, RelayScenarioError> {
        let Some(small) = self.ci.clone() else {
            return Ok(Vec::new());
        };
        let mut changes = Vec::new();
        let overridden = override_trial(&mut self.trial, &small.trial);
        changes.extend(overridden.map_err(|problem| invalid("ci.trial", problem))?);
        if let RelayTrial::Flows(trial) = &self.trial {
            // Drop the expectations of targets that no longer run.
            let targets = &mut self.expect.targets;
            targets.retain(|expect| trial.targets.contains(&expect.target));
        }
        let applied = small.apply(&mut self.seeds, &mut self.expect);
        changes.extend(applied.map_err(|problem| invalid("ci.without", problem))?);
        Ok(changes)
    }

    /// Validates the scenario. Errors: a value is out of range.
    pub fn check(&self) -> Result<(), RelayScenarioError> {
        if self.seeds.is_empty() {
            return Err(invalid("seeds", "must not be empty".to_owned()));
        }
        let checked = match &self.trial {
            RelayTrial::Figure5(trial) => trial.check(),
            RelayTrial::Flows(trial) => trial.check(),
            RelayTrial::Failover(trial) => trial.check(),
            RelayTrial::Copies(trial) => trial.check(),
            RelayTrial::Many(trial) => trial.check(),
            RelayTrial::Drift(trial) => trial.check(),
        };
        checked.map_err(|(field, problem)| invalid(field, problem.to_owned()))
    }
}

const fn invalid(field: &'static str, problem: String) -> RelayScenarioError {
    RelayScenarioError { field, problem }
}
