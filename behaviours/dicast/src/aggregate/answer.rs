//! The result of a query for one key: a value, its bounds, and the nodes that it covers.
//!
//! The guarantee: for `count` nodes, each sampled at some time within `age`, the aggregate lies in
//! `lo..=hi`. At most `missing_max` known nodes are missing, and at most `double_max` are counted
//! twice. The bounds hold with and without the duplicates. They cover filters, rounding and
//! duplicates, but neither missing nodes nor later changes.
//!
//! A fraction `p = double/count` of duplicates shifts a mean by at most `p` times the span, and a
//! variance by at most `p` times the span squared. Each duplicate shifts a rank by one. Duplicates
//! do not affect extremes, lists and unions: the guarantee refers to the sample that determines the
//! result.

use std::time::Duration;

use super::{
    key::{Function, KeySpec},
    record::{AGE_MAX, Record},
    summary::{ERROR_SHARE, Quantiles, Summary, Top},
};

/// Twice the worst relative rounding error, 3 x 10^-14, of sums of 47 `f64` over six levels.
const ROUNDING: f64 = 1.0 / (1_u64 << 44) as f64;

/// The value of an answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A number in the key's unit. A variance is in that unit squared; counts have no unit.
    Number(f64),
    /// The largest values and their nodes. `lo..=hi` bounds the last entry. Every listed value, and
    /// the largest unlisted one, is accurate to `half`.
    Top(Top),
    /// The distribution; `lo..=hi` is for the median. [`AggregateAnswer::quantile`] gives the
    /// others.
    Quantiles(Quantiles),
}

/// An answer for one key and one part of the tree.
#[derive(Clone, Debug, PartialEq)]
pub struct AggregateAnswer {
    /// The value.
    pub value: Value,
    /// Lower bound of the true value.
    pub lo: f64,
    /// Upper bound of the true value.
    pub hi: f64,
    /// Whether `lo` and `hi` are guaranteed. Only distinct counts have statistical bounds.
    pub hard: bool,
    /// Number of nodes covered.
    pub count: u64,
    /// Maximum number of known nodes that are missing.
    pub missing_max: u64,
    /// Maximum number of nodes counted twice.
    pub double_max: u64,
    /// Maximum age of the contributing values.
    pub age: Duration,
    /// Error bound before clamping to the range. It applies to each value of a list, and is in
    /// ranks for a distribution.
    pub half: f64,
}

impl AggregateAnswer {
    /// Evaluates a record with the additional error `down`, in the unit of the value. Returns
    /// `None` if the record covers no node.
    pub fn of(record: &Record, down: f64, spec: &KeySpec) -> Option<Self> {
        let middle = PointEstimate::of(record, spec)?;
        let half = middle.half + down;
        let build = |value, bounds| Self::with_bounds(value, bounds, record, spec);
        let around = |number| within(number, half, record.count, record.double, spec);
        let answer = match &record.summary {
            Summary::Nothing => return None,
            Summary::Quantiles(sketch) => {
                let (_, lo, hi) = sketch.quantile(0.5, half, spec)?;
                build(Value::Quantiles(Quantiles::clone(sketch)), (lo, hi))
            }
            Summary::Top(top) => build(Value::Top(Top::clone(top)), around(middle.number)),
            Summary::Count
            | Summary::Sum(_)
            | Summary::Weighted { .. }
            | Summary::Moments { .. }
            | Summary::Extreme(_)
            | Summary::Distinct(_) => {
                let (lo, hi) = around(middle.number);
                build(Value::Number(middle.number.clamp(lo, hi)), (lo, hi))
            }
        };
        Some(Self { half, ..answer })
    }

    /// Builds an answer from a value and its bounds; the other fields come from `record`.
    pub(super) fn with_bounds(
        value: Value,
        bounds: (f64, f64),
        record: &Record,
        spec: &KeySpec,
    ) -> Self {
        Self {
            value,
            lo: bounds.0,
            hi: bounds.1,
            hard: spec.function != Function::Distinct,
            count: record.count,
            missing_max: record.missing,
            double_max: record.double,
            age: record.age.min(AGE_MAX),
            half: (bounds.1 - bounds.0) / 2.0,
        }
    }

    /// Builds the answer for one member from its numeric value and error bound.
    pub(crate) fn of_member((x, half): (f64, f64), age: Duration, spec: &KeySpec) -> Self {
        let (lo, hi) = within(x, half, 1, 0, spec);
        let record = Record {
            count: 1,
            age,
            ..Record::NOTHING
        };
        let answer = Self::with_bounds(Value::Number(x.clamp(lo, hi)), (lo, hi), &record, spec);
        Self { half, ..answer }
    }

    /// Returns the `share`-quantile as (value, lower bound, upper bound), or `None` unless the
    /// value is a distribution.
    pub fn quantile(&self, share: f64, spec: &KeySpec) -> Option<(f64, f64, f64)> {
        match &self.value {
            Value::Quantiles(sketch) => sketch.quantile(share, self.half, spec),
            Value::Number(_) | Value::Top(_) => None,
        }
    }
}

/// The point estimate of a record and its error bound.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PointEstimate {
    /// In the unit of the value; for quantiles unused.
    pub(super) number: f64,
    /// In the unit of the value, or in ranks for quantiles. Includes duplicates and rounding.
    pub(super) half: f64,
}

impl PointEstimate {
    /// `None` if the record covers no node.
    pub(super) fn of(record: &Record, spec: &KeySpec) -> Option<Self> {
        let n = record.count as f64;
        let wrong = record.error_bound + record.double as f64 * spec.repeat();
        let (number, half, scale) = match &record.summary {
            Summary::Nothing => return None,
            Summary::Count => (n, record.double as f64, 0.0),
            Summary::Sum(sum) if spec.function == Function::Sum => (*sum, wrong, n * spec.reach()),
            Summary::Sum(sum) => (sum / n, wrong / n, spec.reach()),
            Summary::Weighted { sum, weight } => {
                let at_least = weight - record.error_bound * 2.0 / spec.span();
                if at_least <= 0.0 {
                    (spec.centre(), spec.span(), 0.0)
                } else {
                    let rounding = spec.reach() * n / at_least;
                    (sum / weight, wrong / at_least, rounding)
                }
            }
            Summary::Moments { sum, square } => {
                let mean = sum / n;
                let scale = spec.span() * spec.span();
                (square / n - mean * mean, wrong / n, scale)
            }
            Summary::Extreme(value) => (f64::from(*value), wrong, spec.reach()),
            Summary::Top(top) => {
                let last = top.entries().last().map(|entry| entry.value);
                let number = last.or(top.dropped()).map_or(spec.range.0, f64::from);
                (number, wrong, spec.reach())
            }
            Summary::Quantiles(_) => (0.0, wrong, 0.0),
            Summary::Distinct(sketch) => {
                let estimate = sketch.estimate();
                (estimate, wrong + ERROR_SHARE * estimate, 0.0)
            }
        };
        Some(Self {
            number,
            half: half + (scale + half) * ROUNDING,
        })
    }
}

/// Returns `number -/+ half`, clamped to the possible range of `count` nodes with or without the
/// duplicates.
pub(super) fn within(
    number: f64,
    half: f64,
    count: u64,
    double: u64,
    spec: &KeySpec,
) -> (f64, f64) {
    let (lo, hi) = spec.range;
    let (n, once) = (count as f64, count.saturating_sub(double) as f64);
    let (lower, upper) = match spec.function {
        Function::Count => (once, n),
        Function::Sum => ((n * lo).min(once * lo), (n * hi).max(once * hi)),
        Function::Variance => (0.0, spec.span() * spec.span() / 4.0),
        Function::Distinct => (0.0, f64::MAX),
        Function::Mean
        | Function::WeightedMean
        | Function::Min
        | Function::Max
        | Function::TopK(_)
        | Function::Quantiles => (lo, hi),
    };
    let clamp = |x: f64| x.clamp(lower, upper);
    (clamp(number - half), clamp(number + half))
}
