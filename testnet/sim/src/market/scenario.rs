//! The TOML format of scenarios with `kind = "market"`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Calm, Crash, Day, Drift, Figure3, MarketWorld, Misreport, Nodes, Others, Partition, Shock,
    figures, outcome::Outcome,
};
use crate::{
    ci::CiOverrides,
    expect::{Bound, Expect},
    kind::{RunOptions, ScenarioError, ScenarioKind, ensure, within},
    market::exchange::ExchangeConditions,
};

/// A market scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The generated market. Absent for trials that build their own.
    pub world: Option<MarketWorld>,
    /// Network conditions for messages and prices.
    #[serde(default)]
    pub weather: NetworkSettings,
    /// The experiment to run.
    pub trial: MarketTrial,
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
    fn check(&self) -> Result<(), ScenarioError> {
        let [min, max] = self.staleness;
        within("weather.staleness", max, min..=1_000)?;
        within("weather.loss", self.loss, 0.0..=0.9)?;
        within("weather.copies", self.copies, 0.0..=0.9)?;
        within("weather.jitter_ms", self.jitter_ms, 0..=10_000)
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

impl ScenarioKind for Scenario {
    type Outcome = Outcome;

    const KIND: &str = "market";
    const USES_THREADS: bool = true;

    fn check(&self) -> Result<(), ScenarioError> {
        self.weather.check()?;
        self.world.as_ref().map_or(Ok(()), MarketWorld::check)?;
        match (&self.trial, &self.world) {
            (MarketTrial::Figure3(trial), None) => trial.check(),
            (MarketTrial::Nodes(trial), None) => trial.check(),
            (MarketTrial::Day(trial), None) => trial.check(),
            (MarketTrial::Shock(trial), Some(world)) => trial.check(world),
            (MarketTrial::Crash(trial), Some(_)) => trial.check(),
            (MarketTrial::Partition(trial), Some(_)) => trial.check(),
            (MarketTrial::Drift(trial), Some(_)) => trial.check(),
            (MarketTrial::Calm(trial), Some(_)) => trial.check(),
            (MarketTrial::Misreport(trial), Some(world)) => trial.check(world),
            (MarketTrial::Others(trial), Some(_)) => trial.check(),
            (_, Some(_)) => ensure(false, "world", "must be absent; this trial builds its own"),
            (_, None) => ensure(false, "world", "is missing"),
        }
    }

    fn run(&self, seed: u64, options: RunOptions<'_>) -> Result<Outcome, ScenarioError> {
        self.check()?;
        Ok(super::run(self, seed, options.threads))
    }

    fn resize(&mut self, nodes: usize) -> bool {
        if let Some(world) = &mut self.world {
            world.nodes = nodes;
        }
        self.world.is_some()
    }

    fn shrink(&mut self, ci: &CiOverrides, _: &mut Expect) -> Result<Vec<String>, ScenarioError> {
        ci.override_trial(&mut self.trial)
    }

    fn bounds(&self, key: &str, limit: f64) -> Vec<Bound> {
        Vec::from_iter(figures::bound(key, limit))
    }

    fn figure(&self, outcome: &Outcome, name: &str) -> Option<Vec<f64>> {
        figures::figure(outcome, name)
    }
}
