//! The interface between a kind of scenario and the code that reads, runs and judges it.

use std::{fmt::Display, ops::RangeInclusive};

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    ci::CiOverrides,
    expect::{Bound, Expect},
    threads::Threads,
};

/// The settings of one kind of scenario: all keys of its file except the header, which
/// [`crate::ScenarioFile`] reads.
///
/// A *figure* is a named result on which a file can set bounds. Every numeric field of the outcome
/// is one. A figure with several values, such as one per sink, must keep its bounds with each. It
/// is unmeasured if it has no value, or one that is NaN.
pub trait ScenarioKind: Clone + DeserializeOwned + Sync {
    /// The measurements of one run. Its JSON keys are stable.
    type Outcome: Default + Serialize + Send;

    /// The value of the file's key `kind`.
    const KIND: &str;
    /// Figures that must be zero in every run.
    const INVARIANTS: &[&str] = &[];
    /// Whether one run can use several threads. Otherwise several seeds can run at once.
    const USES_THREADS: bool = false;

    /// Validates the settings. Errors: a value is out of range.
    fn check(&self) -> Result<(), ScenarioError>;

    /// Runs one seed. Errors: the settings are invalid.
    fn run(&self, seed: u64, options: RunOptions<'_>) -> Result<Self::Outcome, ScenarioError>;

    /// Sets the number of nodes. Returns `false` if the size is fixed.
    fn resize(&mut self, _nodes: usize) -> bool {
        false
    }

    /// Applies `ci.sizes` and `ci.trial`, and describes each change. Errors: an unknown key.
    fn shrink(&mut self, _: &CiOverrides, _: &mut Expect) -> Result<Vec<String>, ScenarioError> {
        Ok(Vec::new())
    }

    /// Returns the settings of all runs of one seed.
    fn sizes(&self) -> Vec<Self> {
        vec![self.clone()]
    }

    /// Returns the bounds that an entry of `[expect]` sets, or none if the key is malformed.
    fn bounds(&self, key: &str, limit: f64) -> Vec<Bound> {
        Vec::from_iter(Bound::parse(key, limit))
    }

    /// Returns the values of a figure that is not a field of the outcome, or `None` for other
    /// names. Whether a name is known must not depend on the outcome.
    fn figure(&self, _outcome: &Self::Outcome, _name: &str) -> Option<Vec<f64>> {
        None
    }

    /// Like [`Self::figure`], for a figure that compares runs. They are ordered by seed and size.
    fn figure_of_all(&self, _outcomes: &[&Self::Outcome], _name: &str) -> Option<Vec<f64>> {
        None
    }

    /// Describes the violated invariants of a run.
    fn violations(_outcome: &Self::Outcome) -> Vec<String> {
        Vec::new()
    }
}

/// Returns the number of bytes freed while the given closure runs.
pub type Weigh = fn(&mut dyn FnMut()) -> u64;

/// Options that do not change the trace of a run. A kind ignores those that it does not support.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunOptions<'a> {
    /// Name of the scenario, for failure reports.
    pub name: &'a str,
    /// Threads that the run may use.
    pub threads: Threads,
    /// Whether receivers decode every message from its bytes.
    pub encode: bool,
    /// Whether the whole trace is recorded.
    pub record: bool,
    /// Measures the memory of each node's machines, if the caller counts allocations.
    pub weigh: Option<Weigh>,
}

/// An invalid scenario. Nothing has run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScenarioError {
    /// Invalid TOML, or a missing or unknown key. The message gives line and column.
    #[error("{0}")]
    Toml(String),
    /// A value is out of range.
    #[error("{field} {problem}")]
    Field {
        /// The key.
        field: String,
        /// The rest of a sentence about the key, with its valid range.
        problem: String,
    },
    /// An error with its place in the file.
    #[error("line {0}: {1}")]
    AtLine(usize, Box<Self>),
}

impl ScenarioError {
    /// Attributes the error of another component to a key.
    pub fn new(field: &str, cause: impl Display) -> Self {
        Self::Field {
            field: field.to_owned(),
            problem: format!("is invalid: {cause}"),
        }
    }
}

/// Fails with the sentence "`field` `problem`" unless `holds`.
pub(crate) fn ensure(holds: bool, field: &str, problem: &str) -> Result<(), ScenarioError> {
    if holds {
        return Ok(());
    }
    Err(ScenarioError::Field {
        field: field.to_owned(),
        problem: problem.to_owned(),
    })
}

/// Fails unless `value` is in `range`.
pub(crate) fn within<T: Copy + Display + PartialOrd>(
    field: &str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), ScenarioError> {
    let (min, max) = range.into_inner();
    let problem = format!("must be {min} to {max}");
    ensure(min <= value && value <= max, field, &problem)
}

/// Fails unless `value` is a fraction below 1.
pub(crate) fn below_one(field: &str, value: f64) -> Result<(), ScenarioError> {
    let holds = (0.0..1.0).contains(&value);
    ensure(holds, field, "must be at least 0 and below 1")
}
