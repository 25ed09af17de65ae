//! The mergeable value of a record: a number or two, a list, or a sketch, by the key's function.
//!
//! The summaries of two disjoint sets of nodes merge into the summary of their union. The distance
//! between two summaries bounds the difference of their results, in the unit of
//! [`Record::error_bound`](super::Record::error_bound). A sender's filter compares this distance
//! with its width. Distances add up when summaries merge; for extremes and lists the maximum
//! applies.

mod distinct;
mod quantiles;
mod top;

use opus_core::packed_enum;

pub(super) use self::distinct::ERROR_SHARE;
pub use self::{
    distinct::Distinct,
    quantiles::Quantiles,
    top::{Top, TopEntry},
};
use super::{
    float::round32,
    key::{Function, KeySpec},
};

/// A node's own value of a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Sample {
    /// A plain number.
    Number(f64),
    /// A value and its weight in `0..=1`, for the weighted mean.
    Weighted(f64, f64),
    /// A set of items, for a distinct count.
    Items(Box<Distinct>),
}

/// The value of a record. The record stores the node count separately.
#[derive(Clone, Debug, PartialEq)]
pub enum Summary {
    /// No node has a value.
    Nothing,
    /// The count alone.
    Count,
    /// The sum of values: for sum and mean.
    Sum(f64),
    /// The sum of weight times value, and of weights.
    Weighted {
        /// Sum of weight times value.
        sum: f64,
        /// Sum of weights.
        weight: f64,
    },
    /// First and second moment about the centre of the key's range, which is the same for all
    /// nodes. With `|y| <= span/2`, rounding hides only variances below 10^-15 of the span squared.
    Moments {
        /// Sum of `y = x - centre`.
        sum: f64,
        /// Sum of `y^2`.
        square: f64,
    },
    /// The minimum or maximum.
    Extreme(f32),
    /// The largest values and their nodes.
    Top(Box<Top>),
    /// The distribution.
    Quantiles(Box<Quantiles>),
    /// The set of items.
    Distinct(Box<Distinct>),
}

impl Summary {
    /// Creates the summary of one node. Returns `None` for NaN or a sample that does not match the
    /// key's function.
    pub fn of(sample: &Sample, node: u64, spec: &KeySpec) -> Option<Self> {
        match (sample, spec.function) {
            (Sample::Number(x), Function::WeightedMean) => {
                Self::of(&Sample::Weighted(*x, 1.0), node, spec)
            }
            (Sample::Number(x), function) => Self::of_number(spec.admit(*x)?, node, function, spec),
            (Sample::Weighted(x, weight), Function::WeightedMean) => {
                let x = f64::from(spec.admit(*x)?);
                let weight = (!weight.is_nan()).then(|| weight.clamp(0.0, 1.0))?;
                let weight = f64::from(round32(weight));
                Some(Self::Weighted {
                    sum: x * weight,
                    weight,
                })
            }
            (Sample::Items(items), Function::Distinct) => Some(Self::Distinct(items.clone())),
            (Sample::Weighted(..) | Sample::Items(_), _) => None,
        }
    }

    fn of_number(x: f32, node: u64, function: Function, spec: &KeySpec) -> Option<Self> {
        Some(match function {
            Function::Count => Self::Count,
            Function::Sum | Function::Mean => Self::Sum(f64::from(x)),
            Function::Variance => {
                let sum = f64::from(x) - spec.centre();
                Self::Moments {
                    sum,
                    square: sum * sum,
                }
            }
            Function::Min | Function::Max => Self::Extreme(x),
            Function::TopK(_) => Self::Top(Box::new(Top::of(x, node))),
            Function::Quantiles => Self::Quantiles(Box::new(Quantiles::of(x, spec))),
            Function::WeightedMean | Function::Distinct => return None,
        })
    }

    /// Returns the numeric value of a single node's summary.
    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Self::Sum(x) => Some(*x),
            Self::Extreme(x) => Some(f64::from(*x)),
            Self::Nothing
            | Self::Count
            | Self::Weighted { .. }
            | Self::Moments { .. }
            | Self::Top(_)
            | Self::Quantiles(_)
            | Self::Distinct(_) => None,
        }
    }

    /// Merges `other` into this summary. A summary of another kind is ignored.
    pub fn merge(&mut self, other: &Self, spec: &KeySpec) {
        match (self, other) {
            (Self::Sum(sum), Self::Sum(more)) => *sum += more,
            (
                Self::Weighted { sum, weight },
                Self::Weighted {
                    sum: more,
                    weight: heavier,
                },
            ) => {
                *sum += more;
                *weight += heavier;
            }
            (
                Self::Moments { sum, square },
                Self::Moments {
                    sum: more,
                    square: wider,
                },
            ) => {
                *sum += more;
                *square += wider;
            }
            (Self::Extreme(mine), Self::Extreme(theirs)) => {
                *mine = if spec.function == Function::Min {
                    mine.min(*theirs)
                } else {
                    mine.max(*theirs)
                };
            }
            (Self::Top(mine), Self::Top(theirs)) => mine.merge(theirs, length(spec)),
            (Self::Quantiles(mine), Self::Quantiles(theirs)) => mine.merge(theirs),
            (Self::Distinct(mine), Self::Distinct(theirs)) => mine.merge(theirs),
            (mine @ Self::Nothing, theirs) => *mine = theirs.clone(),
            _ => {}
        }
    }

    /// Returns the maximum difference between the results of two summaries with equal node counts,
    /// in the unit of the error bound. It is infinite for different kinds.
    pub fn distance(&self, other: &Self, spec: &KeySpec) -> f64 {
        match (self, other) {
            (Self::Nothing, Self::Nothing) | (Self::Count, Self::Count) => 0.0,
            (Self::Sum(a), Self::Sum(b)) => (a - b).abs(),
            (
                Self::Weighted { sum, weight },
                Self::Weighted {
                    sum: other_sum,
                    weight: other_weight,
                },
            ) => {
                // Measuring about the centre minimises the effect of a pure weight change.
                let weight = weight - other_weight;
                let sum = sum - other_sum - spec.centre() * weight;
                sum.abs() + spec.span() / 2.0 * weight.abs()
            }
            (
                Self::Moments { sum, square },
                Self::Moments {
                    sum: other_sum,
                    square: other_square,
                },
            ) => (square - other_square).abs() + spec.span() * (sum - other_sum).abs(),
            (Self::Extreme(a), Self::Extreme(b)) => (f64::from(*a) - f64::from(*b)).abs(),
            (Self::Top(a), Self::Top(b)) => a.distance(b),
            (Self::Quantiles(a), Self::Quantiles(b)) => a.distance(b),
            (Self::Distinct(a), Self::Distinct(b)) => a.distance(b),
            _ => f64::INFINITY,
        }
    }

    /// Clamps numbers to the possible range of `count` nodes. Returns false if the summary is
    /// invalid for the key.
    pub fn clamp(&mut self, count: u64, spec: &KeySpec) -> bool {
        let (n, half) = (count as f64, spec.span() / 2.0);
        match (&mut *self, spec.function) {
            (Self::Nothing, _) => return count == 0,
            (Self::Count, Function::Count) | (Self::Distinct(_), Function::Distinct) => {}
            (Self::Sum(sum), Function::Sum | Function::Mean) => {
                *sum = sum.clamp(n * spec.range.0, n * spec.range.1);
            }
            (Self::Weighted { sum, weight }, Function::WeightedMean) => {
                *weight = weight.clamp(0.0, n);
                *sum = sum.clamp(*weight * spec.range.0, *weight * spec.range.1);
            }
            (Self::Moments { sum, square }, Function::Variance) => {
                *sum = sum.clamp(-n * half, n * half);
                *square = square.clamp(0.0, n * half * half);
            }
            (Self::Extreme(value), Function::Min | Function::Max) => {
                *value = spec.admit(f64::from(*value)).unwrap_or(*value);
            }
            (Self::Top(top), Function::TopK(length)) => top.clamp(spec, length),
            (Self::Quantiles(sketch), Function::Quantiles) => return sketch.fits(spec, count),
            _ => return false,
        }
        count > 0
    }
}

fn length(spec: &KeySpec) -> u8 {
    if let Function::TopK(length) = spec.function {
        length
    } else {
        0
    }
}

packed_enum!(Summary, "unknown summary kind" {
    0 => Nothing,
    1 => Count,
    2 => Sum(sum),
    3 => Weighted { sum, weight },
    4 => Moments { sum, square },
    5 => Extreme(value),
    6 => Top(top),
    7 => Quantiles(sketch),
    8 => Distinct(sketch),
});
