//! A scenario file of any kind: its header, its settings and the judgement of its runs.
//!
//! ```toml
//! kind = "dicast"                    # "overlay" if absent
//! name = "dicast-hostile"
//! claim = "no live node is evicted"
//! seeds = [1, 2]
//! # ... the settings of the kind ...
//!
//! [ci]
//! nodes = 200
//!
//! [expect]
//! live_expelled_max = 0
//!
//! [known]
//! live_expelled_max = [{ seed = 2, ci = false, aim = 0, value = 3 }]
//! ```
//!
//! Unknown keys and figures are rejected. A bound on an unmeasured figure fails. The figure
//! `NAME_median` is the median of `NAME` over all runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use toml::{Spanned, de::DeTable};

use crate::{
    ci::CiOverrides,
    expect::{Bound, Expect, Judgement, KnownMiss, field, flatten},
    kind::{RunOptions, ScenarioError, ScenarioKind, ensure},
    sample::{SIGNIFICANCE, SampleSummary, SampledAim, SeedSample},
};

/// The kind of a file that names none.
pub(crate) const DEFAULT_KIND: &str = "overlay";

/// The keys of [`ScenarioHeader`]. All others belong to the kind.
const HEADER_KEYS: [&str; 8] = [
    "kind", "name", "claim", "seeds", "ci", "expect", "known", "sampled",
];

/// A scenario that tests one claim.
#[derive(Clone, Debug)]
pub struct ScenarioFile<K> {
    /// File name without directory and extension.
    pub name: String,
    /// The claim, in one sentence.
    pub claim: String,
    /// Seeds to run.
    pub seeds: Vec<u64>,
    /// The settings of the kind.
    pub settings: K,
    /// Bounds that must hold for every seed.
    pub expect: Expect,
    /// Known misses, by the key of their bound.
    pub known: BTreeMap<String, Vec<KnownMiss>>,
    /// Aims that some seeds miss, by the key of their bound.
    pub sampled: BTreeMap<String, SampledAim>,
    /// The stored sample at the current size. The caller reads it.
    pub stored: SeedSample,
    /// Reduced settings for CI.
    pub ci: CiOverrides,
    /// Whether `ci` has been applied.
    reduced: bool,
}

/// The result of one run, as written by `opus-testnet run --json`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ScenarioRun<O> {
    /// Version of the result format.
    pub schema: u32,
    /// Name of the scenario.
    pub scenario: String,
    /// The seed.
    pub seed: u64,
    /// The only part that may differ between equal runs.
    #[serde(flatten)]
    pub cost: RunCost,
    /// The measurements.
    #[serde(flatten)]
    pub outcome: O,
    /// The expectations that failed.
    #[serde(flatten)]
    pub judgement: Judgement,
}

/// The resources that a run took. The caller measures them, because the simulator has no clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RunCost {
    /// Wall-clock time in seconds.
    pub wall_s: Option<f64>,
    /// CPU time of all its threads in seconds.
    pub cpu_s: Option<f64>,
    /// Peak resident memory of the process.
    pub peak_rss_bytes: Option<u64>,
}

#[derive(Deserialize)]
struct ScenarioHeader {
    name: String,
    claim: String,
    seeds: Vec<u64>,
    #[serde(default)]
    ci: CiOverrides,
    #[serde(default)]
    expect: toml::Table,
    #[serde(default)]
    known: BTreeMap<String, Vec<KnownMiss>>,
    #[serde(default)]
    sampled: BTreeMap<String, SampledAim>,
}

/// Returns the kind that a file declares. Errors: invalid TOML.
pub fn kind_of(text: &str) -> Result<String, ScenarioError> {
    #[derive(Deserialize)]
    struct Declared {
        kind: Option<String>,
    }
    let declared: Declared = toml::from_str(text).map_err(|error| toml_error(error, text))?;
    Ok(declared.kind.unwrap_or_else(|| DEFAULT_KIND.to_owned()))
}

impl<K: ScenarioKind> ScenarioFile<K> {
    /// Parses and validates a scenario. Errors: [`ScenarioError`], with the line if it is known.
    pub fn from_toml(text: &str) -> Result<Self, ScenarioError> {
        let problem = format!("must be {:?}", K::KIND);
        ensure(kind_of(text)? == K::KIND, "kind", &problem)?;
        let header: ScenarioHeader = read(text, |key| HEADER_KEYS.contains(&key))?;
        let mut file = Self {
            name: header.name,
            claim: header.claim,
            seeds: header.seeds,
            settings: read(text, |key| !HEADER_KEYS.contains(&key))?,
            expect: Expect::new(),
            known: header.known,
            sampled: header.sampled,
            stored: SeedSample::default(),
            ci: header.ci,
            reduced: false,
        };
        for (key, value) in &header.expect {
            flatten(key, value, &mut file.expect).map_err(|error| at_line(error, text))?;
        }
        file.check().map_err(|error| at_line(error, text))?;
        Ok(file)
    }

    /// Applies the `[ci]` settings and describes each change. Errors: they name an unknown key or
    /// expectation, or a value is out of range.
    pub fn shrink(&mut self) -> Result<Vec<String>, ScenarioError> {
        self.reduced = true;
        if let Some(sampled) = &self.ci.sampled {
            self.sampled.clone_from(sampled);
        }

        let mut changes = Vec::new();
        if let Some(nodes) = self.ci.nodes {
            self.resize(nodes)?;
            changes.push(format!("{nodes} nodes"));
        }
        changes.extend(self.settings.shrink(&self.ci, &mut self.expect)?);
        if let Some(seeds) = &self.ci.seeds {
            changes.push(format!("seeds {seeds:?} instead of {:?}", self.seeds));
            self.seeds.clone_from(seeds);
        }
        for name in &self.ci.without {
            let before = self.expect.len() + self.sampled.len();
            let stays = |key: &String| key != name && !key.starts_with(&format!("{name}."));
            self.expect.retain(|key, _| stays(key));
            self.sampled.retain(|key, _| stays(key));

            let after = self.expect.len() + self.sampled.len();
            let problem = format!("names {name}, which is not expected");
            ensure(after < before, "ci.without", &problem)?;
            changes.push(format!("{name} not checked"));
        }
        self.check()?;
        Ok(changes)
    }

    /// Sets the number of nodes. Errors: the size is fixed.
    pub fn resize(&mut self, nodes: usize) -> Result<(), ScenarioError> {
        let problem = "cannot be set, because this scenario has a fixed size";
        ensure(self.settings.resize(nodes), "nodes", problem)
    }

    /// Runs one seed and judges it. Errors: the settings are invalid.
    pub fn run(
        &self,
        seed: u64,
        options: RunOptions<'_>,
    ) -> Result<ScenarioRun<K::Outcome>, ScenarioError> {
        let name = &self.name;
        let outcome = self.settings.run(seed, RunOptions { name, ..options })?;
        Ok(self.judge(seed, outcome, RunCost::default()))
    }

    /// Compares an outcome with the bounds that apply to a single run.
    pub fn judge(&self, seed: u64, outcome: K::Outcome, cost: RunCost) -> ScenarioRun<K::Outcome> {
        let figure = |name: &str| self.figure(&outcome, cost, name).unwrap_or_default();
        let judgement = self.judge_figures(seed, figure);
        ScenarioRun {
            schema: 1,
            scenario: self.name.clone(),
            seed,
            cost,
            outcome,
            judgement,
        }
    }

    /// Like [`Self::judge`], for a run whose figures have the given values.
    pub fn judge_figures(&self, seed: u64, figure: impl Fn(&str) -> Vec<f64>) -> Judgement {
        let mut judgement = Judgement::default();
        let misses = self.misses().filter(|(_, miss)| miss.seed == seed);
        let known: BTreeMap<&str, KnownMiss> = misses.collect();
        for name in K::INVARIANTS {
            if !known.contains_key(format!("{name}_max").as_str()) {
                judgement.check(&Bound::at_most(name, name, 0.0), &figure(name));
            }
        }
        for (key, bound) in self.bounds() {
            if !known.contains_key(key) && !self.spans_runs(&bound) {
                judgement.check(&bound, &figure(&bound.figure));
            }
        }

        for (key, miss) in known {
            for aim in self.settings.bounds(key, miss.aim) {
                judgement.check_known(key, miss, &aim, &figure(&aim.figure));
            }
        }
        judgement
    }

    /// Compares all runs with the bounds that span them.
    pub fn judge_all(&self, runs: &[ScenarioRun<K::Outcome>]) -> Judgement {
        let mut judgement = Judgement::default();
        for (_, bound) in self.bounds() {
            if let Some(values) = self.figure_of_all(runs, &bound.figure) {
                judgement.check(&bound, &values);
            }
        }

        for (key, summary) in self.summaries(runs) {
            if summary.p_worse.is_some_and(|chance| chance < SIGNIFICANCE) {
                let expected = "runs that rank no worse than the stored sample".to_owned();
                judgement.fail(key, expected, summary.median);
            }
        }
        judgement
    }

    /// Returns the figures of `[sampled]` in `runs`.
    pub fn sample(&self, runs: &[ScenarioRun<K::Outcome>]) -> SeedSample {
        let mut figures = BTreeMap::new();
        for (key, aim) in self.sampled_aims() {
            let values = runs.iter().map(|run| {
                let figure = self.figure(&run.outcome, run.cost, &aim.figure);
                aim.worst(&figure.unwrap_or_default())
            });
            figures.insert(key.to_owned(), values.collect());
        }

        let seeds = runs.iter().map(|run| run.seed).collect();
        SeedSample { seeds, figures }
    }

    /// Compares `runs` with each entry of `[sampled]`.
    pub fn summaries(&self, runs: &[ScenarioRun<K::Outcome>]) -> BTreeMap<&str, SampleSummary> {
        let sample = self.sample(runs);
        let summaries = self.sampled_aims().filter_map(|(key, aim)| {
            let stored = self.stored.figures.get(key).map(Vec::as_slice);
            Some((key, SampleSummary::new(&aim, &sample.figures[key], stored)?))
        });
        summaries.collect()
    }

    fn sampled_aims(&self) -> impl Iterator<Item = (&str, Bound)> {
        self.sampled.iter().filter_map(|(key, sampled)| {
            Some((key.as_str(), self.settings.bounds(key, sampled.aim).pop()?))
        })
    }

    /// Returns the bounds of `[expect]` and the floors of `[sampled]`, with their keys.
    pub fn bounds(&self) -> impl Iterator<Item = (&str, Bound)> {
        let floors = self.sampled.iter().map(|(key, entry)| (key, &entry.floor));
        let mut limits: BTreeMap<_, _> = self.expect.iter().collect();
        limits.extend(floors);

        limits.into_iter().flat_map(|(key, &limit)| {
            let bounds = self.settings.bounds(key, limit).into_iter();
            bounds.map(move |bound| (key.as_str(), bound))
        })
    }

    /// Whether [`Self::judge_all`] checks a bound.
    pub fn spans_runs(&self, bound: &Bound) -> bool {
        self.figure_of_all(&[], &bound.figure).is_some()
    }

    fn check(&self) -> Result<(), ScenarioError> {
        ensure(!self.seeds.is_empty(), "seeds", "must not be empty")?;
        self.settings.check()?;
        let is_known = |bound: &Bound| self.is_figure(&bound.figure) || self.spans_runs(bound);
        for (key, &limit) in &self.expect {
            let bounds = self.settings.bounds(key, limit);
            let valid = !bounds.is_empty() && bounds.iter().all(is_known);
            let problem = "is unknown; use NAME_min or NAME_max with a figure of the result";
            ensure(valid, key, problem)?;
        }
        for (key, sampled) in &self.sampled {
            let aims = self.settings.bounds(key, sampled.aim);
            let valid = aims.len() == 1 && self.is_figure(&aims[0].figure);
            ensure(valid, key, "in [sampled] must bound one figure of a run")?;

            let is_beyond = sampled.floor.is_finite() && aims[0].excess(sampled.floor) > 0.0;
            ensure(
                is_beyond,
                key,
                "in [sampled] must have a floor beyond its aim",
            )?;
        }
        for (key, miss) in self.misses() {
            let aims = self.settings.bounds(key, miss.aim);
            let valid = aims.len() == 1 && self.is_figure(&aims[0].figure);
            ensure(valid, key, "in [known] must bound one figure of a run")?;
            let misses = aims[0].excess(miss.value) > 0.0;
            ensure(misses, key, "in [known] must have a value beyond its aim")?;
            let runs = self.seeds.contains(&miss.seed);
            ensure(
                runs,
                key,
                "in [known] must have one of the scenario's seeds",
            )?;
        }
        Ok(())
    }

    /// The known misses at the current size.
    fn misses(&self) -> impl Iterator<Item = (&str, KnownMiss)> {
        let known = self.known.iter();
        known
            .flat_map(|(key, misses)| misses.iter().map(move |&miss| (key.as_str(), miss)))
            .filter(|(_, miss)| miss.ci.is_none_or(|ci| ci == self.reduced))
    }

    fn is_figure(&self, name: &str) -> bool {
        let values = self.figure(&K::Outcome::default(), RunCost::default(), name);
        values.is_some()
    }

    fn figure(&self, outcome: &K::Outcome, cost: RunCost, name: &str) -> Option<Vec<f64>> {
        let derived = self.settings.figure(outcome, name);
        derived
            .or_else(|| field(outcome, name))
            .or_else(|| field(&cost, name))
    }

    fn figure_of_all(&self, runs: &[ScenarioRun<K::Outcome>], name: &str) -> Option<Vec<f64>> {
        let Some(name) = name.strip_suffix("_median").filter(|it| self.is_figure(it)) else {
            let outcomes: Vec<_> = runs.iter().map(|run| &run.outcome).collect();
            return self.settings.figure_of_all(&outcomes, name);
        };
        let figures = runs.iter();
        let figures = figures.filter_map(|run| self.figure(&run.outcome, run.cost, name));
        let mut values: Vec<f64> = figures.flatten().collect();
        // Unmeasured values sort last, as a run that never converges is the slowest.
        values.sort_by(f64::total_cmp);
        Some(Vec::from_iter(values.get(values.len() / 2).copied()))
    }
}

/// Deserialises the top-level keys that `wanted` selects. Errors keep their place in `text`.
fn read<T: DeserializeOwned>(text: &str, wanted: fn(&str) -> bool) -> Result<T, ScenarioError> {
    let all = DeTable::parse(text).map_err(|error| toml_error(error, text))?;
    let span = all.span();
    let entries = all.into_inner().into_iter();
    let part: DeTable<'_> = entries.filter(|(key, _)| wanted(key.get_ref())).collect();
    let deserializer = toml::de::Deserializer::from(Spanned::new(span, part));
    T::deserialize(deserializer).map_err(|error| toml_error(error, text))
}

fn toml_error(mut error: toml::de::Error, text: &str) -> ScenarioError {
    error.set_input(Some(text));
    ScenarioError::Toml(error.to_string())
}

/// Adds the line that defines the error's key, unless none or several do.
fn at_line(error: ScenarioError, text: &str) -> ScenarioError {
    let ScenarioError::Field { field, .. } = &error else {
        return error;
    };
    let defines = |(line, _): &(&str, usize)| {
        let rest = line
            .trim_start_matches([' ', '['])
            .strip_prefix(field.as_str());
        rest.is_some_and(|rest| rest.trim_start().starts_with(['=', ']', '.']))
    };
    let lines: Vec<_> = text.lines().zip(1..).filter(defines).collect();
    match lines[..] {
        [(_, line)] => ScenarioError::AtLine(line, Box::new(error)),
        _ => error,
    }
}

#[cfg(test)]
mod tests;
