//! The TOML format of scenarios with `kind = "consistency"`.

use opus_model::availability::Consistency;
use serde::{Deserialize, Serialize};

use super::{ConsistencyOutcome, ConsistencyRow};
use crate::{
    expect::Bound,
    kind::{RunOptions, ScenarioError, ScenarioKind, ensure, within},
};

/// Maximum number of cells. It is small because every request is sent to every replica set.
const CELLS_MAX: usize = 16;
const REQUESTS_MAX: u32 = 100_000_000;
/// Maximum outage fraction. Above it, almost no request succeeds.
const OUT_MAX: f64 = 0.9;

/// A replication scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsistencyScenario {
    /// Cells, outages and requests.
    pub world: ConsistencyWorld,
}

/// Cells, outages and requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsistencyWorld {
    /// Cells that have users and may have a replica, 2 to 16.
    pub cells: usize,
    /// Number of regions. Cells are assigned to them round-robin.
    pub regions: usize,
    /// Fraction of time for which a cell's replicas are down, 0 to 0.9.
    pub cell_out: f64,
    /// Fraction of time for which the link between a pair of cells is down.
    pub link_out: f64,
    /// Fraction of time for which a region is cut off from the others.
    pub region_out: f64,
    /// Mean outage duration in seconds.
    pub outage_s: f64,
    /// Requests per second over all users.
    pub rate: f64,
    /// Fraction of requests that are writes.
    pub writes: f64,
    /// Number of requests per run.
    pub requests: u32,
    /// Fixed cost of a replica, as a fraction of the value of serving all requests.
    pub replica_cost: f64,
    /// Consistency levels to test.
    pub levels: Vec<Consistency>,
}

impl ScenarioKind for ConsistencyScenario {
    type Outcome = ConsistencyOutcome;

    const KIND: &str = "consistency";

    fn check(&self) -> Result<(), ScenarioError> {
        let world = &self.world;
        within("world.cells", world.cells, 2..=CELLS_MAX)?;
        within("world.regions", world.regions, 1..=world.cells)?;
        within("world.cell_out", world.cell_out, 0.0..=OUT_MAX)?;
        within("world.link_out", world.link_out, 0.0..=OUT_MAX)?;
        within("world.region_out", world.region_out, 0.0..=OUT_MAX)?;
        within("world.outage_s", world.outage_s, 1.0..=86_400.0)?;
        within("world.rate", world.rate, 0.001..=1e6)?;
        within("world.writes", world.writes, 0.0..=1.0)?;
        within("world.requests", world.requests, 1..=REQUESTS_MAX)?;
        within("world.replica_cost", world.replica_cost, 0.0..=1.0)?;
        ensure(!world.levels.is_empty(), "levels", "must not be empty")
    }

    fn run(&self, seed: u64, _: RunOptions<'_>) -> Result<ConsistencyOutcome, ScenarioError> {
        self.check()?;
        Ok(super::run(&self.world, seed))
    }

    /// `regret_max` applies to each level, and a key in `[expect.levels.LEVEL]` to one.
    fn bounds(&self, key: &str, limit: f64) -> Vec<Bound> {
        if key == "regret_max" {
            let of_level = |level| Bound::parse(&format!("{level}.{key}"), limit);
            return self.world.levels.iter().filter_map(of_level).collect();
        }
        Vec::from_iter(Bound::parse(key.trim_start_matches("levels."), limit))
    }

    /// The figures `LEVEL.NAME` judge the chosen set. `chosen` is its size. `regret` is the largest
    /// advantage of another size, net of replica cost. `worse` is the availability that is lost by
    /// placing a replica in every cell instead.
    fn figure(&self, outcome: &ConsistencyOutcome, name: &str) -> Option<Vec<f64>> {
        let (level, name) = name.rsplit_once('.')?;
        let rows = outcome.rows.iter();
        let rows = rows.filter(|row| row.consistency.to_string() == level);
        let chosen = rows.clone().find(|row| row.chosen);
        let cost = self.world.replica_cost;
        let worth = |row: &ConsistencyRow| row.measured - cost * row.replicas as f64;
        Some(Vec::from_iter(match name {
            "chosen" => chosen.map(|chosen| chosen.replicas as f64),
            "regret" => chosen.map(|chosen| rows.map(worth).fold(0.0, f64::max) - worth(chosen)),
            "worse" => chosen
                .zip(rows.max_by_key(|row| row.replicas))
                .map(|(chosen, all)| chosen.measured - all.measured),
            _ => return None,
        }))
    }
}
