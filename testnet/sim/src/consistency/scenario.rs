//! The TOML format of scenarios with `kind = "consistency"`.

use std::collections::BTreeMap;

use opus_model::availability::Consistency;
use serde::{Deserialize, Serialize};

use super::{ConsistencyOutcome, ConsistencyRow};
use crate::ci::CiOverrides;

/// Maximum number of cells. It is small because every request is sent to every replica set.
const CELLS_MAX: usize = 16;
const REQUESTS_MAX: u32 = 100_000_000;
/// Maximum outage fraction. Above it, almost no request succeeds.
const OUT_MAX: f64 = 0.9;

/// A replication scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsistencyScenario {
    /// Always `consistency`.
    pub kind: String,
    /// File name without directory and extension.
    pub name: String,
    /// The claim that the scenario tests, in one sentence.
    pub claim: String,
    /// Seeds to run.
    pub seeds: Vec<u64>,
    /// Cells, outages and requests.
    pub world: ConsistencyWorld,
    /// Bounds on the results.
    #[serde(default)]
    pub expect: Expect,
    /// Reduced settings for CI.
    #[serde(default)]
    pub ci: Option<CiOverrides>,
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

impl Default for ConsistencyWorld {
    /// Typical wide-area figures: a link between two sites is down 1 to 2 % of the time.
    fn default() -> Self {
        Self {
            cells: 9,
            regions: 3,
            cell_out: 0.01,
            link_out: 0.015,
            region_out: 0.005,
            outage_s: 300.0,
            rate: 0.1,
            writes: 0.5,
            requests: 400_000,
            replica_cost: 0.0005,
            levels: vec![
                Consistency::None,
                Consistency::Bounded(18),
                Consistency::Quorum,
                Consistency::All,
            ],
        }
    }
}

/// Bounds on the results. Absent bounds are not checked. A bound on an unmeasured value fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Expect {
    /// Maximum difference between predicted and measured availability.
    pub off_max: Option<f64>,
    /// Maximum measured advantage of any replica count over the chosen set, net of replica cost.
    pub regret_max: Option<f64>,
    /// Bounds per consistency level.
    pub levels: BTreeMap<String, LevelExpect>,
}

/// Bounds for one consistency level.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LevelExpect {
    /// Minimum number of chosen replicas.
    pub chosen_min: Option<usize>,
    /// Maximum number of chosen replicas.
    pub chosen_max: Option<usize>,
    /// Minimum availability that is lost by placing a replica in every cell instead of the chosen
    /// cells.
    pub worse_min: Option<f64>,
}

impl Expect {
    /// Returns the names of the failed expectations.
    pub(super) fn failed(&self, out: &ConsistencyOutcome, replica_cost: f64) -> Vec<String> {
        let mut failed = Vec::new();
        let mut hold = |name: String, holds: bool| {
            if !holds {
                failed.push(name);
            }
        };
        if let Some(max) = self.off_max {
            hold("off_max".to_owned(), out.off <= max);
        }
        let worth = |row: &ConsistencyRow| row.measured - replica_cost * row.replicas as f64;
        for chosen in out.rows.iter().filter(|row| row.chosen) {
            let level = chosen.consistency.to_string();
            let even = out
                .rows
                .iter()
                .filter(|row| row.consistency == chosen.consistency);
            if let Some(max) = self.regret_max {
                let best = even.clone().map(worth).fold(0.0, f64::max);
                hold(format!("{level}.regret_max"), best - worth(chosen) <= max);
            }
            let Some(expect) = self.levels.get(&level) else {
                continue;
            };
            let min = expect.chosen_min.is_none_or(|min| chosen.replicas >= min);
            hold(format!("{level}.chosen_min"), min);
            let max = expect.chosen_max.is_none_or(|max| chosen.replicas <= max);
            hold(format!("{level}.chosen_max"), max);
            let all = even.max_by_key(|row| row.replicas);
            let worse = all.map_or(0.0, |all| chosen.measured - all.measured);
            let min = expect.worse_min.is_none_or(|min| worse >= min);
            hold(format!("{level}.worse_min"), min);
        }
        let tried = |level: &&String| {
            let mut rows = out.rows.iter();
            rows.any(|row| row.consistency.to_string() == **level)
        };
        let missing = self.levels.keys().filter(|level| !tried(level));
        failed.extend(missing.map(|level| format!("{level}.missing")));
        failed
    }
}

/// An invalid scenario field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConsistencyScenarioError {
    field: &'static str,
    problem: String,
}

impl ConsistencyScenario {
    /// Parses a scenario. Errors: invalid TOML, a missing key or an unknown key.
    pub fn from_toml(text: &str) -> Result<Self, ConsistencyScenarioError> {
        toml::from_str(text).map_err(|error| invalid("file", error.to_string()))
    }

    /// Whether `text` declares this kind of scenario.
    pub fn matches_kind(text: &str) -> bool {
        let table = text.parse::<toml::Table>();
        let kind = |table: toml::Table| table.get("kind")?.as_str().map(str::to_owned);
        table.ok().and_then(kind).as_deref() == Some("consistency")
    }

    /// Applies the `[ci]` settings, if any, and returns a description of each change. Errors:
    /// `ci.without` names an unknown expectation.
    pub fn shrink(&mut self) -> Result<Vec<String>, ConsistencyScenarioError> {
        let Some(small) = self.ci.clone() else {
            return Ok(Vec::new());
        };
        let applied = small.apply(&mut self.seeds, &mut self.expect);
        applied.map_err(|problem| invalid("ci.without", problem))
    }

    /// Validates the scenario. Errors: a value is out of range.
    pub fn check(&self) -> Result<(), ConsistencyScenarioError> {
        let world = &self.world;
        let share = |value: f64| (0.0..=OUT_MAX).contains(&value);
        let within = |low: f64, value: f64, high: f64| (low..=high).contains(&value);
        let checks = [
            ("seeds", !self.seeds.is_empty(), "must not be empty"),
            (
                "world.cells",
                (2..=CELLS_MAX).contains(&world.cells),
                "must be between 2 and 16",
            ),
            (
                "world.regions",
                (1..=world.cells).contains(&world.regions),
                "must be between 1 and the number of cells",
            ),
            (
                "world.cell_out",
                share(world.cell_out),
                "must be between 0 and 0.9",
            ),
            (
                "world.link_out",
                share(world.link_out),
                "must be between 0 and 0.9",
            ),
            (
                "world.region_out",
                share(world.region_out),
                "must be between 0 and 0.9",
            ),
            (
                "world.outage_s",
                within(1.0, world.outage_s, 86_400.0),
                "must be between 1 and 86,400",
            ),
            (
                "world.rate",
                within(0.001, world.rate, 1e6),
                "must be between 0.001 and 1,000,000",
            ),
            (
                "world.writes",
                within(0.0, world.writes, 1.0),
                "must be between 0 and 1",
            ),
            (
                "world.requests",
                (1..=REQUESTS_MAX).contains(&world.requests),
                "must be between 1 and 100,000,000",
            ),
            (
                "world.replica_cost",
                within(0.0, world.replica_cost, 1.0),
                "must be between 0 and 1",
            ),
            (
                "world.levels",
                !world.levels.is_empty(),
                "must not be empty",
            ),
        ];
        let wrong = checks.into_iter().find(|&(_, valid, _)| !valid);
        wrong.map_or(Ok(()), |(field, _, problem)| {
            Err(invalid(field, problem.to_owned()))
        })
    }
}

const fn invalid(field: &'static str, problem: String) -> ConsistencyScenarioError {
    ConsistencyScenarioError { field, problem }
}
