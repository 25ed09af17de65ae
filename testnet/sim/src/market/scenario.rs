//! The TOML format of scenarios with `kind = "market"`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Calm, Crash, Day, Drift, Figure3, MarketWorld, Misreport, Nodes, Others, Partition, Shock,
    expect::Expect,
};
use crate::{
    ci::{CiOverrides, override_trial},
    market::exchange::ExchangeConditions,
};

/// A market scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// Always `market`.
    pub kind: String,
    /// File name without directory and extension.
    pub name: String,
    /// The claim that the scenario tests, in one sentence.
    pub claim: String,
    /// Seeds to run.
    pub seeds: Vec<u64>,
    /// The generated market. Absent for trials that build their own.
    #[serde(default)]
    pub world: Option<MarketWorld>,
    /// Network conditions for messages and prices.
    #[serde(default)]
    pub weather: NetworkSettings,
    /// The experiment to run.
    pub trial: MarketTrial,
    /// Bounds on the results.
    #[serde(default)]
    pub expect: Expect,
    /// Reduced settings for CI.
    #[serde(default)]
    pub ci: Option<CiOverrides>,
}

/// The experiment to run, selected by the table `[trial.NAME]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MarketTrial {
    /// The paper's figure 3.
    Figure3(Figure3),
    /// A flash crowd on complete nodes.
    Nodes(Nodes),
    /// A day with crises on complete nodes.
    Day(Day),
    /// A sudden change of demand or supply.
    Shock(Shock),
    /// Agent crashes in the middle of trades.
    Crash(Crash),
    /// A network partition and its repair.
    Partition(Partition),
    /// Continuously drifting demand.
    Drift(Drift),
    /// Constant input, followed by a new cell.
    Calm(Calm),
    /// Applications that misreport their utility.
    Misreport(Misreport),
    /// A comparison with baseline policies.
    Others(Others),
}

/// Network conditions for messages and prices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkSettings {
    /// Minimum and maximum price delay in rounds. The seed selects a value in this range.
    pub staleness: [u32; 2],
    /// Fraction of transmissions lost.
    pub loss: f64,
    /// Fraction of messages duplicated.
    pub copies: f64,
    /// Maximum delay beyond the base 20 ms, which reorders messages.
    pub jitter_ms: u32,
}

impl NetworkSettings {
    fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let [min, max] = self.staleness;
        if min > max || max > 1_000 {
            return Err((
                "weather.staleness",
                "must be two ascending numbers up to 1,000",
            ));
        }
        if !(0.0..=0.9).contains(&self.loss) || !(0.0..=0.9).contains(&self.copies) {
            return Err((
                "weather.loss or weather.copies",
                "must be between 0 and 0.9",
            ));
        }
        if self.jitter_ms > 10_000 {
            return Err(("weather.jitter_ms", "must be at most 10,000"));
        }
        Ok(())
    }

    pub(super) fn of_seed(&self, seed: u64) -> ExchangeConditions {
        let [min, max] = self.staleness;
        let span = u64::from(max - min) + 1;
        ExchangeConditions {
            seed,
            staleness: min + u32::try_from(seed % span).expect("the remainder is at most 1,000"),
            loss: self.loss,
            copies: self.copies,
            jitter: Duration::from_millis(self.jitter_ms.into()),
            ..ExchangeConditions::default()
        }
    }
}

/// An invalid scenario field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ScenarioError {
    field: &'static str,
    problem: String,
}

impl Scenario {
    /// Parses a scenario. Errors: invalid TOML, a missing key or an unknown key.
    pub fn from_toml(text: &str) -> Result<Self, ScenarioError> {
        toml::from_str(text).map_err(|error| invalid("file", error.to_string()))
    }

    /// Whether `text` declares this kind of scenario.
    pub fn matches_kind(text: &str) -> bool {
        let table = text.parse::<toml::Table>();
        table.is_ok_and(|table| table.get("kind").and_then(toml::Value::as_str) == Some("market"))
    }

    /// Applies the `[ci]` settings, if any, and returns a description of each change. Errors: they
    /// name an unknown key.
    pub fn shrink(&mut self) -> Result<Vec<String>, ScenarioError> {
        let Some(small) = self.ci.clone() else {
            return Ok(Vec::new());
        };
        let mut changes = Vec::new();
        if let Some(nodes) = small.nodes {
            let old = self.resize(nodes)?;
            changes.push(format!("{nodes} nodes instead of {old}"));
        }
        let overridden = override_trial(&mut self.trial, &small.trial);
        changes.extend(overridden.map_err(|problem| invalid("ci.trial", problem))?);
        let applied = small.apply(&mut self.seeds, &mut self.expect);
        changes.extend(applied.map_err(|problem| invalid("ci.without", problem))?);
        Ok(changes)
    }

    /// Sets the number of nodes and returns the previous number. Errors: the trial builds its own
    /// market.
    pub fn resize(&mut self, nodes: usize) -> Result<usize, ScenarioError> {
        let world = self.world.as_mut();
        let world = world.ok_or_else(|| {
            invalid(
                "nodes",
                "cannot be set; this trial builds its own market".to_owned(),
            )
        })?;
        Ok(std::mem::replace(&mut world.nodes, nodes))
    }

    /// Validates the scenario. Errors: a value is out of range.
    pub fn check(&self) -> Result<(), ScenarioError> {
        if self.seeds.is_empty() {
            return Err(invalid("seeds", "must not be empty".to_owned()));
        }
        let checked = self.weather.check().and_then(|()| self.check_trial());
        checked.map_err(|(field, problem)| invalid(field, problem.to_owned()))
    }

    fn check_trial(&self) -> Result<(), (&'static str, &'static str)> {
        let world = match (&self.trial, &self.world) {
            (MarketTrial::Figure3(trial), None) => return trial.check(),
            (MarketTrial::Nodes(trial), None) => return trial.check(),
            (MarketTrial::Day(trial), None) => return trial.check(),
            (MarketTrial::Figure3(_) | MarketTrial::Nodes(_) | MarketTrial::Day(_), Some(_)) => {
                return Err(("world", "must be absent; this trial builds its own market"));
            }
            (_, None) => return Err(("world", "is missing")),
            (_, Some(world)) => world,
        };
        world.check()?;
        match &self.trial {
            MarketTrial::Figure3(trial) => trial.check(),
            MarketTrial::Nodes(trial) => trial.check(),
            MarketTrial::Day(trial) => trial.check(),
            MarketTrial::Shock(trial) => trial.check(world),
            MarketTrial::Crash(trial) => trial.check(),
            MarketTrial::Partition(trial) => trial.check(),
            MarketTrial::Drift(trial) => trial.check(),
            MarketTrial::Calm(trial) => trial.check(),
            MarketTrial::Misreport(trial) => trial.check(world),
            MarketTrial::Others(trial) => trial.check(),
        }
    }
}

const fn invalid(field: &'static str, problem: String) -> ScenarioError {
    ScenarioError { field, problem }
}
