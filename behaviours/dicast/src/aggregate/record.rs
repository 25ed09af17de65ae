//! A cluster's record for one key, and how a parent folds its children's records.
//!
//! A parent knows only that a child's value is still within its filter. It therefore adds the
//! widest filter that the child may be using to the child's error bound. Regardless of message
//! loss, the `count` nodes each had values at some time within `age` whose aggregate is within
//! `error_bound` of `summary`.

use std::time::Duration;

use super::{
    float::Up8,
    key::{Adds, Function, KeySpec, NODES_MAX},
    summary::Summary,
};

/// Ages saturate at this value.
pub const AGE_MAX: Duration = Duration::from_secs(86_400);

/// A cluster's or a node's value of a key.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// The value.
    pub summary: Summary,
    /// Number of nodes covered. Exact: every change is reported.
    pub count: u64,
    /// Error bound of `summary`, measured by [`Summary::distance`]. The unit depends on the
    /// function: that of the sum for sum and mean; span/2 per unit of weight for the weighted mean;
    /// the key's unit squared for the variance; the key's unit for extremes and lists; nodes for
    /// quantiles; items for distinct counts.
    pub error_bound: f64,
    /// Maximum age of the contributing values.
    pub age: Duration,
    /// Maximum number of known nodes that are missing.
    pub missing: u64,
    /// Maximum number of nodes counted twice.
    pub double: u64,
}

impl Record {
    /// The empty record.
    pub const NOTHING: Self = Self {
        summary: Summary::Nothing,
        count: 0,
        error_bound: 0.0,
        age: Duration::ZERO,
        missing: 0,
        double: 0,
    };

    /// Creates the record of one node.
    pub fn of_one(summary: Summary) -> Self {
        Self {
            summary,
            count: 1,
            ..Self::NOTHING
        }
    }

    /// Clamps a record received from a peer. Returns `None` if it is invalid for the key.
    pub fn admitted(mut self, spec: &KeySpec) -> Option<Self> {
        self.count = self.count.min(NODES_MAX);
        self.missing = self.missing.min(NODES_MAX);
        self.double = self.double.min(self.count);
        self.age = self.age.min(AGE_MAX);
        let finite = self.error_bound >= 0.0 && self.error_bound.is_finite();
        (finite && self.summary.clamp(self.count, spec)).then_some(self)
    }

    /// Returns the filter width that `sent` needs to represent this record, or infinity if none
    /// suffices.
    ///
    /// The receiver assumes that the true value is within `sent.error_bound + width` of
    /// `sent.summary`. The distance moved and the growth of the error bound therefore count
    /// equally. Counts are exact and must match.
    pub fn deviation_from(&self, sent: &Self, spec: &KeySpec) -> f64 {
        // Compare at wire precision.
        let nodes = |it: &Self| (it.count, Up8::of(it.missing), Up8::of(it.double));
        if nodes(self) != nodes(sent) {
            return f64::INFINITY;
        }
        (self.summary.distance(&sent.summary, spec) + self.error_bound - sent.error_bound).max(0.0)
    }
}

/// Accumulates children's records into the parent's. Callers add them in slot order, so equal
/// tables give bit-identical sums.
#[derive(Clone, Debug)]
pub struct Fold<'a> {
    spec: &'a KeySpec,
    adds: Adds,
    record: Record,
    /// For extremes: bounds of the true value.
    between: Option<(f64, f64)>,
}

impl<'a> Fold<'a> {
    /// Creates an empty fold.
    pub fn new(spec: &'a KeySpec) -> Self {
        Self {
            spec,
            adds: spec.adds(),
            record: Record::NOTHING,
            between: None,
        }
    }

    /// Adds a child's last record, with the widest filter that it may be using and the current age
    /// of its oldest value.
    pub fn add(&mut self, child: &Record, width: f64, age: Duration) {
        self.add_value(child, width);
        if child.count > 0 {
            self.add_age(age);
        }
    }

    /// Raises the age to at least `age`.
    pub(super) fn add_age(&mut self, age: Duration) {
        self.record.age = self.record.age.max(age.min(AGE_MAX));
    }

    /// Like [`Fold::add`], but leaves the age unchanged.
    pub(super) fn add_value(&mut self, child: &Record, width: f64) {
        let mine = &mut self.record;
        mine.missing = (mine.missing + child.missing).min(NODES_MAX);
        if child.count == 0 {
            return;
        }
        let wrong = child.error_bound + width;
        match (self.adds, &child.summary) {
            (Adds::AlongPath, Summary::Extreme(value)) => {
                let value = f64::from(*value);
                let (lo, hi) = (value - wrong, value + wrong);
                self.between = Some(match (self.between, self.spec.function) {
                    (None, _) => (lo, hi),
                    (Some(old), Function::Min) => (old.0.min(lo), old.1.min(hi)),
                    (Some(old), _) => (old.0.max(lo), old.1.max(hi)),
                });
            }
            (Adds::AlongPath, _) => mine.error_bound = mine.error_bound.max(wrong),
            (Adds::OverSenders, _) => mine.error_bound += wrong,
            (Adds::Nowhere, _) => {}
        }
        match (&mut mine.summary, &child.summary) {
            // Fast path for the most common case.
            (Summary::Sum(sum), Summary::Sum(more)) => *sum += more,
            (summary, more) => summary.merge(more, self.spec),
        }
        mine.count = (mine.count + child.count).min(NODES_MAX);
        mine.double = (mine.double + child.double).min(NODES_MAX);
    }

    /// Adds known nodes that are missing.
    pub fn add_missing(&mut self, nodes: u64) {
        self.record.missing = (self.record.missing + nodes).min(NODES_MAX);
    }

    /// Marks counted nodes as possible duplicates.
    pub fn add_double(&mut self, nodes: u64) {
        self.record.double = (self.record.double + nodes).min(NODES_MAX);
    }

    /// The parent's record.
    pub fn finish(mut self) -> Record {
        if let (Some((lo, hi)), Summary::Extreme(value)) = (self.between, &self.record.summary) {
            // An extreme of intervals is no wider than its widest, often narrower.
            let value = f64::from(*value);
            self.record.error_bound = (value - lo).max(hi - value).max(0.0);
        }
        self.record
    }
}

#[cfg(test)]
mod tests;
