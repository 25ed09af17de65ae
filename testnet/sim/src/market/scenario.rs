//! A scenario of the market, as a TOML file with `kind = "market"`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Calm, Crash, Day, Drift, Figure3, Misreport, Nodes, Others, Partition, Shock, World,
    expect::Expect,
};
use crate::{
    market::exchange::Weather,
    small::{Small, change},
};

/// See the module.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// Always `market`.
    pub kind: String,
    /// Of the file, without folder and extension.
    pub name: String,
    /// What it proves, in a sentence.
    pub claim: String,
    /// Seeds that it runs with.
    pub seeds: Vec<u64>,
    /// The market; a trial that has its own needs none.
    #[serde(default)]
    pub world: Option<World>,
    /// What becomes of messages and prices.
    #[serde(default)]
    pub weather: Rough,
    /// What is tried.
    pub trial: Trial,
    /// What is expected.
    #[serde(default)]
    pub expect: Expect,
    /// How it runs where time is short.
    #[serde(default)]
    pub ci: Option<Small>,
}

/// What is tried: the table `[trial.NAME]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Trial {
    /// The paper's figure 3.
    Figure3(Figure3),
    /// Whole nodes, which form a hierarchy; a crowd comes.
    Nodes(Nodes),
    /// Whole nodes through a day with its crises.
    Day(Day),
    /// Something changes at once.
    Shock(Shock),
    /// Agents die in the middle of trades.
    Crash(Crash),
    /// The network parts, and heals.
    Partition(Partition),
    /// Demand changes again and again.
    Drift(Drift),
    /// Nothing changes for long.
    Calm(Calm),
    /// Applications say that they are worth more or less.
    Misreport(Misreport),
    /// Other policies serve the same crowd.
    Others(Others),
}

/// What becomes of messages and prices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rough {
    /// Rounds by which prices are late: least, most. Seeds take turns.
    pub staleness: [u32; 2],
    /// Share of transmissions that are lost.
    pub loss: f64,
    /// Share of messages that arrive twice.
    pub copies: f64,
    /// How much longer than 20 ms a message may take: so they overtake each other.
    pub jitter_ms: u32,
}

impl Rough {
    fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let [least, most] = self.staleness;
        if least > most || most > 1_000 {
            return Err((
                "weather.staleness",
                "is not two numbers up to 1,000, rising",
            ));
        }
        if !(0.0..=0.9).contains(&self.loss) || !(0.0..=0.9).contains(&self.copies) {
            return Err(("weather.loss or weather.copies", "is not within 0 and 0.9"));
        }
        if self.jitter_ms > 10_000 {
            return Err(("weather.jitter_ms", "is above 10,000"));
        }
        Ok(())
    }

    pub(super) fn of_seed(&self, seed: u64) -> Weather {
        let [least, most] = self.staleness;
        let span = u64::from(most - least) + 1;
        Weather {
            seed,
            staleness: least + u32::try_from(seed % span).expect("less than most"),
            loss: self.loss,
            copies: self.copies,
            jitter: Duration::from_millis(self.jitter_ms.into()),
            ..Weather::default()
        }
    }
}

/// The scenario cannot run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ScenarioError {
    field: &'static str,
    problem: String,
}

impl Scenario {
    /// Reads a file. Errors: it is no TOML, lacks a key or has one too many.
    pub fn from_toml(text: &str) -> Result<Self, ScenarioError> {
        toml::from_str(text).map_err(|error| no("file", error.to_string()))
    }

    /// Whether a file is of this kind at all.
    pub fn is_meant(text: &str) -> bool {
        let table = text.parse::<toml::Table>();
        table.is_ok_and(|table| table.get("kind").and_then(toml::Value::as_str) == Some("market"))
    }

    /// Makes the scenario small, as its file says. Returns what was changed, for people; none if
    /// the file says nothing. Errors: it names what does not exist.
    pub fn shrink(&mut self) -> Result<Vec<String>, ScenarioError> {
        let Some(small) = self.ci.clone() else {
            return Ok(Vec::new());
        };
        let mut told = Vec::new();
        if let Some(nodes) = small.nodes {
            let old = self.resize(nodes)?;
            told.push(format!("{nodes} nodes instead of {old}"));
        }
        let changed = change(&mut self.trial, &small.trial);
        told.extend(changed.map_err(|problem| no("ci.trial", problem))?);
        let applied = small.apply(&mut self.seeds, &mut self.expect);
        told.extend(applied.map_err(|problem| no("ci.without", problem))?);
        Ok(told)
    }

    /// Another number of nodes; returns the old one. Errors: the trial has a market of its own.
    pub fn resize(&mut self, nodes: usize) -> Result<usize, ScenarioError> {
        let world = self.world.as_mut();
        let world = world.ok_or_else(|| no("nodes", "are given by this trial".to_owned()))?;
        Ok(std::mem::replace(&mut world.nodes, nodes))
    }

    /// Errors: a value is beyond its limits.
    pub fn check(&self) -> Result<(), ScenarioError> {
        if self.seeds.is_empty() {
            return Err(no("seeds", "names none".to_owned()));
        }
        let checked = self.weather.check().and_then(|()| self.check_trial());
        checked.map_err(|(field, problem)| no(field, problem.to_owned()))
    }

    fn check_trial(&self) -> Result<(), (&'static str, &'static str)> {
        let world = match (&self.trial, &self.world) {
            (Trial::Figure3(trial), None) => return trial.check(),
            (Trial::Nodes(trial), None) => return trial.check(),
            (Trial::Day(trial), None) => return trial.check(),
            (Trial::Figure3(_) | Trial::Nodes(_) | Trial::Day(_), Some(_)) => {
                return Err(("world", "is given by this trial"));
            }
            (_, None) => return Err(("world", "is missing")),
            (_, Some(world)) => world,
        };
        world.check()?;
        match &self.trial {
            Trial::Figure3(trial) => trial.check(),
            Trial::Nodes(trial) => trial.check(),
            Trial::Day(trial) => trial.check(),
            Trial::Shock(trial) => trial.check(world),
            Trial::Crash(trial) => trial.check(),
            Trial::Partition(trial) => trial.check(),
            Trial::Drift(trial) => trial.check(),
            Trial::Calm(trial) => trial.check(),
            Trial::Misreport(trial) => trial.check(world),
            Trial::Others(trial) => trial.check(),
        }
    }
}

const fn no(field: &'static str, problem: String) -> ScenarioError {
    ScenarioError { field, problem }
}
