//! The tables `[expect]` and `[known]`: bounds on the figures of a run, and their known misses.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::kind::{ScenarioError, ensure};

/// The limits of `[expect]` by key, normally `NAME_min` or `NAME_max`. The keys of nested tables
/// are joined with dots.
pub type Expect = BTreeMap<String, f64>;

/// The inclusive range in which a figure must lie.
#[derive(Clone, Debug, PartialEq)]
pub struct Bound {
    /// The name under which a failure is reported.
    pub name: String,
    /// Name of the figure.
    pub figure: String,
    /// Lower limit, or negative infinity.
    pub min: f64,
    /// Upper limit, or infinity.
    pub max: f64,
}

/// An entry of `[known]`: an aim that one seed misses. In that run, it replaces the entry of
/// `[expect]` with the same key.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownMiss {
    /// The seed.
    pub seed: u64,
    /// Whether the miss shows with the `[ci]` settings or without them. Absent if it shows in both.
    pub ci: Option<bool>,
    /// The limit that the figure should keep.
    pub aim: f64,
    /// The measured value, rounded away from the aim. `nan` if the figure is unmeasured.
    pub value: f64,
}

/// The result of comparing figures with their bounds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Judgement {
    /// Names of the failed expectations.
    pub expect_failed: Vec<String>,
    /// The failed expectations with their bounds and values.
    pub failed: Vec<Failed>,
    /// The known misses that recurred, by key, with the values of this run.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub known: BTreeMap<String, KnownMiss>,
}

/// A failed expectation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Failed {
    /// Its name.
    pub name: String,
    /// The bound.
    pub expected: String,
    /// The measured value.
    pub got: String,
}

impl Bound {
    /// Reads `NAME_min` or `NAME_max` as a bound on the figure `NAME`, reported under the key.
    pub fn parse(key: &str, limit: f64) -> Option<Self> {
        match key.rsplit_once('_')? {
            (figure, "min") => Some(Self::at_least(key, figure, limit)),
            (figure, "max") => Some(Self::at_most(key, figure, limit)),
            _ => None,
        }
    }

    pub(crate) fn at_least(name: &str, figure: &str, min: f64) -> Self {
        Self::between(name, figure, min, f64::INFINITY)
    }

    pub(crate) fn at_most(name: &str, figure: &str, max: f64) -> Self {
        Self::between(name, figure, f64::NEG_INFINITY, max)
    }

    pub(crate) fn between(name: &str, figure: &str, min: f64, max: f64) -> Self {
        Self {
            name: name.to_owned(),
            figure: figure.to_owned(),
            min,
            max,
        }
    }

    /// The same range for another name and figure.
    pub(crate) fn renamed(&self, name: &str, figure: &str) -> Self {
        Self::between(name, figure, self.min, self.max)
    }

    /// Distance of `value` beyond the range. Not positive inside it, and infinite for NaN.
    pub(crate) fn excess(&self, value: f64) -> f64 {
        if value.is_nan() || self.min.is_nan() || self.max.is_nan() {
            return f64::INFINITY;
        }
        (self.min - value).max(value - self.max)
    }

    /// The value with the highest excess. NaN if the figure is unmeasured.
    pub(crate) fn worst(&self, values: &[f64]) -> f64 {
        let by_excess = |a: &f64, b: &f64| self.excess(*a).total_cmp(&self.excess(*b));
        values.iter().copied().max_by(by_excess).unwrap_or(f64::NAN)
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.min.is_finite(), self.max.is_finite()) {
            (true, true) => write!(f, "{:.5} to {:.5}", self.min, self.max),
            (true, false) => write!(f, "at least {}", self.min),
            (false, _) => write!(f, "at most {}", self.max),
        }
    }
}

impl Judgement {
    /// Fails `bound` unless all `values` keep it.
    pub(crate) fn check(&mut self, bound: &Bound, values: &[f64]) {
        let value = bound.worst(values);
        if bound.excess(value) > 0.0 {
            self.fail(&bound.name, bound.to_string(), value);
        }
    }

    /// Fails `aim` unless `values` still miss it, by no more than listed.
    pub(crate) fn check_known(&mut self, key: &str, miss: KnownMiss, aim: &Bound, values: &[f64]) {
        let value = aim.worst(values);
        if aim.excess(value) <= 0.0 {
            let expected = format!("a miss of {aim}; remove it from [known]");
            self.fail(&aim.name, expected, value);
        } else if aim.excess(value) > aim.excess(miss.value) {
            let expected = format!("no worse than the known {} (aim: {aim})", miss.value);
            self.fail(&aim.name, expected, value);
        } else {
            self.known
                .insert(key.to_owned(), KnownMiss { value, ..miss });
        }
    }

    pub(crate) fn fail(&mut self, name: &str, expected: String, value: f64) {
        if self.expect_failed.iter().all(|failed| failed != name) {
            self.expect_failed.push(name.to_owned());
        }
        self.failed.push(Failed {
            name: name.to_owned(),
            expected,
            got: if value.is_nan() {
                "none".to_owned()
            } else {
                format!("{value:.6}")
            },
        });
    }
}

/// Returns the figure that is the field `name` of `outcome`, unless there is no such number.
pub(crate) fn field(outcome: &impl Serialize, name: &str) -> Option<Vec<f64>> {
    let fields = serde_json::to_value(outcome).ok()?;
    let value = fields.get(name)?;
    (value.is_number() || value.is_null()).then(|| vec![value.as_f64().unwrap_or(f64::NAN)])
}

/// Adds the numbers in `value` to `expect`. An array adds `[INDEX]` to the key of a number, and the
/// value of `target` to that of a table. Errors: another type of value.
pub(crate) fn flatten(
    key: &str,
    value: &toml::Value,
    expect: &mut Expect,
) -> Result<(), ScenarioError> {
    if let Some(table) = value.as_table() {
        for (name, value) in table.iter().filter(|(name, _)| *name != "target") {
            flatten(&format!("{key}.{name}"), value, expect)?;
        }
    } else if let Some(items) = value.as_array() {
        for (index, item) in items.iter().enumerate() {
            match item.get("target").and_then(number) {
                Some(target) => flatten(&format!("{key}.{target}"), item, expect)?,
                None => flatten(&format!("{key}[{index}]"), item, expect)?,
            }
        }
    } else {
        let limit = number(value);
        ensure(limit.is_some(), key, "must be a number")?;
        let earlier = limit.and_then(|limit| expect.insert(key.to_owned(), limit));
        ensure(earlier.is_none(), key, "must be given only once")?;
    }
    Ok(())
}

fn number(value: &toml::Value) -> Option<f64> {
    let integer = value.as_integer().map(|integer| integer as f64);
    integer.or_else(|| value.as_float())
}
