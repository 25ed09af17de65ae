//! Key definitions: the aggregation function, the value range and the accuracy target.
//!
//! The application defines a key and sets the accuracy target of section 3.3, either as a total
//! error or per level. Every reported value is clamped to the key's range, so a misreporting node
//! shifts a sum by at most that range.

use std::time::Duration;

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use super::float::{ceil32, floor32, round32};

/// Maximum tree height, as a `usize`.
pub(crate) const LEVELS_MAX: usize = opus_core::LEVELS_MAX as usize;
/// Maximum node count; more than six levels of 47 hold in practice.
pub const NODES_MAX: u64 = 1 << 32;
/// Longest list of a top-k key.
pub const TOP_MAX: u8 = 16;
/// Largest magnitude of a value: 2^32 squares of it are within an `f32`.
const REACH_MAX: f64 = 1e12;
/// Minimum width of a range. It must also be at least a millionth of its ends, because values are
/// `f32`.
const SPAN_MIN: f64 = 1e-9;
/// Shortest and longest `age_max`.
const AGE_MIN: Duration = Duration::from_millis(100);
const AGE_MAX: Duration = Duration::from_secs(3_600);
/// Default `age_max`: rare compared with heartbeats, yet short enough for a reader.
const AGE_DEFAULT: Duration = Duration::from_secs(60);
/// Default relative tolerance for sibling records, which keeps their traffic low.
const SIBLING: f32 = 0.05;

/// Identifier of a key in one tree. Keys below 63 take one byte on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u16);

impl KeyId {
    /// The built-in count of members, exact.
    pub const MEMBERS: Self = Self(0);
}

/// The aggregation function, applied to all nodes that have a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    /// How many nodes have a value; exact, without filters.
    Count,
    /// The sum.
    Sum,
    /// The mean.
    Mean,
    /// The mean with a weight in `0..=1` from each node.
    WeightedMean,
    /// The variance over the nodes (divided by the count), in the unit squared.
    Variance,
    /// The minimum.
    Min,
    /// The maximum.
    Max,
    /// The k largest values and their nodes, with k from 1 to [`TOP_MAX`].
    TopK(u8),
    /// The distribution, in buckets 6 % wide. Its tolerance is the fraction of nodes that may be in
    /// a wrong bucket.
    Quantiles,
    /// Estimated number of distinct items over all nodes. Its tolerance is in items.
    Distinct,
}

/// How the senders' filter widths accumulate into the total error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adds {
    /// Over all senders, for sums and their derivatives.
    OverSenders,
    /// Along one path from leaf to root: an extreme has the error of its worst source.
    AlongPath,
    /// Not at all, because counts have no filter.
    Nowhere,
}

/// Maximum error of the result at the root, in the key's unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Tolerance {
    /// Total error. Each level's budget follows from its number of senders.
    Total(f32),
    /// Error that the filters of each level may add, leaves first.
    PerLevel([f32; LEVELS_MAX]),
}

/// How a budget is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The widths in force never exceed the tolerance.
    Hard,
    /// Three standard deviations of independent errors stay within the tolerance. The bounds of an
    /// answer remain guaranteed, and are wider than the tolerance.
    Statistical,
}

/// When a change is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// With the next heartbeat.
    Lazy,
    /// Immediately.
    Eager,
}

/// The specification of a key. Fields may be set freely; dicast uses only specs that passed
/// [`KeySpec::checked`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KeySpec {
    /// The aggregation function.
    pub function: Function,
    /// Minimum and maximum value of a node, in the key's unit. Values are clamped to this range.
    pub range: (f64, f64),
    /// Accuracy target.
    pub tolerance: Tolerance,
    /// How the target is split.
    pub mode: Mode,
    /// Whether leaves report every change, so that a node knows its own cluster exactly.
    pub exact_in_cluster: bool,
    /// When a change is reported.
    pub urgency: Urgency,
    /// Relative error tolerated in the pushed records of siblings.
    pub sibling: f32,
    /// Maximum delay, summed over all levels, of a change that stays within the filters.
    pub age_max: Duration,
}

/// An invalid key spec. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// An end of the range is not a number, or beyond 10^12.
    #[error("range ends must be numbers between -10^12 and 10^12")]
    RangeEnd,
    /// The range is empty, or too narrow to tell its values apart.
    #[error("the range is empty or spans less than 10^-9 and a millionth of its ends")]
    RangeNarrow,
    /// The tolerance is below zero or not a number.
    #[error("tolerance must be a non-negative number")]
    Tolerance,
    /// The length of a top-k list is 0 or above [`TOP_MAX`].
    #[error("top-k length must be between 1 and 16")]
    TopLength,
    /// The sibling tolerance is outside `0..=1`.
    #[error("sibling tolerance must be between 0 and 1")]
    Sibling,
    /// The age is outside 100 ms to 1 h.
    #[error("maximum age must be between 100 ms and 1 h")]
    Age,
}

impl KeySpec {
    /// Spec of key 0, the member count.
    pub const MEMBERS: Self = Self {
        age_max: AGE_MAX,
        ..Self::new(Function::Count, (0.0, 1.0), 0.0)
    };

    /// Creates a spec with a value `range` and a total tolerance `eps`, both in the key's unit. It
    /// is lazy, has hard bounds and is exact within a node's own cluster.
    pub const fn new(function: Function, range: (f64, f64), eps: f32) -> Self {
        Self {
            function,
            range,
            tolerance: Tolerance::Total(eps),
            mode: Mode::Hard,
            exact_in_cluster: true,
            urgency: Urgency::Lazy,
            sibling: SIBLING,
            age_max: AGE_DEFAULT,
        }
    }

    /// Makes changes propagate immediately.
    #[must_use]
    pub const fn eager(mut self) -> Self {
        self.urgency = Urgency::Eager;
        self
    }

    /// Whether the key has a non-zero tolerance. Otherwise every change is reported.
    pub fn is_approximate(&self) -> bool {
        match &self.tolerance {
            Tolerance::Total(eps) => *eps > 0.0,
            Tolerance::PerLevel(levels) => levels.iter().any(|eps| *eps > 0.0),
        }
    }

    /// Validates the spec and widens its range to `f32` ends, the wire precision of values. Errors:
    /// [`KeyError`].
    pub fn checked(mut self) -> Result<Self, KeyError> {
        let (lo, hi) = self.range;
        if !(lo.abs() <= REACH_MAX && hi.abs() <= REACH_MAX) {
            return Err(KeyError::RangeEnd);
        }
        let (lo, hi) = (f64::from(floor32(lo)), f64::from(ceil32(hi)));
        let narrow = SPAN_MIN.max(lo.abs().max(hi.abs()) * 1e-6);
        if hi - lo < narrow {
            return Err(KeyError::RangeNarrow);
        }
        let tolerances = match &self.tolerance {
            Tolerance::Total(eps) => std::slice::from_ref(eps),
            Tolerance::PerLevel(levels) => &levels[..],
        };
        if !tolerances.iter().all(|eps| (0.0..=f32::MAX).contains(eps)) {
            return Err(KeyError::Tolerance);
        }
        if let Function::TopK(length) = self.function
            && !(1..=TOP_MAX).contains(&length)
        {
            return Err(KeyError::TopLength);
        }
        if !(0.0..=1.0).contains(&self.sibling) {
            return Err(KeyError::Sibling);
        }
        if !(AGE_MIN..=AGE_MAX).contains(&self.age_max) {
            return Err(KeyError::Age);
        }
        self.range = (lo, hi);
        Ok(self)
    }

    /// Clamps a value to the range and rounds it to `f32`, as all nodes see it. Returns `None` for
    /// NaN.
    pub fn admit(&self, value: f64) -> Option<f32> {
        // The ends are `f32`s themselves, so rounding does not leave the range.
        (!value.is_nan()).then(|| round32(value.clamp(self.range.0, self.range.1)))
    }

    /// The width of the range.
    pub fn span(&self) -> f64 {
        self.range.1 - self.range.0
    }

    /// The middle of the range.
    pub fn centre(&self) -> f64 {
        f64::midpoint(self.range.0, self.range.1)
    }

    /// The maximum magnitude of a value.
    pub fn reach(&self) -> f64 {
        self.range.0.abs().max(self.range.1.abs())
    }

    /// How widths add up.
    pub fn adds(&self) -> Adds {
        match self.function {
            Function::Count => Adds::Nowhere,
            Function::Sum
            | Function::Mean
            | Function::WeightedMean
            | Function::Variance
            | Function::Quantiles
            | Function::Distinct => Adds::OverSenders,
            Function::Min | Function::Max | Function::TopK(_) => Adds::AlongPath,
        }
    }

    /// Maximum error caused by one node counted twice, in the unit of `Record::error_bound`.
    /// Duplicates do not affect extremes and unions.
    pub fn repeat(&self) -> f64 {
        match self.function {
            Function::Count | Function::Quantiles => 1.0,
            Function::Sum => self.reach(),
            Function::Mean | Function::WeightedMean => self.span(),
            Function::Variance => self.span() * self.span(),
            Function::Min | Function::Max | Function::TopK(_) | Function::Distinct => 0.0,
        }
    }
}

/// Encoded as a varint, because most keys are small.
impl Pack for KeyId {
    fn pack(&self, to: &mut Writer) {
        u32::from(self.0).pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let key = u16::try_from(u32::unpack(from)?);
        key.map(Self)
            .map_err(|_| Malformed::Invalid("key number out of range"))
    }
}

impl Function {
    /// Returns the wire code; top-k is 16 + k.
    fn code(self) -> u8 {
        match self {
            Self::Count => 0,
            Self::Sum => 1,
            Self::Mean => 2,
            Self::WeightedMean => 3,
            Self::Variance => 4,
            Self::Min => 5,
            Self::Max => 6,
            Self::Quantiles => 7,
            Self::Distinct => 8,
            Self::TopK(length) => 16 + length.min(TOP_MAX),
        }
    }
}

impl Pack for Function {
    fn pack(&self, to: &mut Writer) {
        self.code().pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(match from.byte()? {
            0 => Self::Count,
            1 => Self::Sum,
            2 => Self::Mean,
            3 => Self::WeightedMean,
            4 => Self::Variance,
            5 => Self::Min,
            6 => Self::Max,
            7 => Self::Quantiles,
            8 => Self::Distinct,
            code @ 17..=32 => Self::TopK(code - 16),
            _ => return Err(Malformed::Invalid("unknown function")),
        })
    }
}

/// Layout: function (1 byte); range (two `f32`); flags (1 per level, 2 statistical, 4 exact, 8
/// eager); tolerance (one or six `f32`); sibling tolerance (`f32`); age in milliseconds. With an
/// age of 10 s this is 20 or 40 bytes. Decoding clamps where possible, then validates.
impl Pack for KeySpec {
    fn pack(&self, to: &mut Writer) {
        self.function.pack(to);
        floor32(self.range.0).pack(to);
        ceil32(self.range.1).pack(to);
        let per_level = matches!(self.tolerance, Tolerance::PerLevel(_));
        let flags = u8::from(per_level)
            | u8::from(self.mode == Mode::Statistical) << 1
            | u8::from(self.exact_in_cluster) << 2
            | u8::from(self.urgency == Urgency::Eager) << 3;
        flags.pack(to);
        match self.tolerance {
            Tolerance::Total(eps) => eps.pack(to),
            Tolerance::PerLevel(levels) => levels.pack(to),
        }
        self.sibling.pack(to);
        self.age_max.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let function = Function::unpack(from)?;
        let range = (f32::unpack(from)?, f32::unpack(from)?);
        let flags = from.byte()?;
        if flags > 15 {
            return Err(Malformed::Invalid("unknown key flag"));
        }
        let tolerance = if flags & 1 == 0 {
            Tolerance::Total(f32::unpack(from)?.max(0.0))
        } else {
            let levels = <[f32; LEVELS_MAX]>::unpack(from)?;
            Tolerance::PerLevel(levels.map(|eps| eps.max(0.0)))
        };
        let spec = Self {
            function,
            range: (f64::from(range.0), f64::from(range.1)),
            tolerance,
            mode: if flags & 2 == 0 {
                Mode::Hard
            } else {
                Mode::Statistical
            },
            exact_in_cluster: flags & 4 != 0,
            urgency: if flags & 8 == 0 {
                Urgency::Lazy
            } else {
                Urgency::Eager
            },
            sibling: f32::unpack(from)?.clamp(0.0, 1.0),
            age_max: Duration::unpack(from)?.clamp(AGE_MIN, AGE_MAX),
        };
        spec.checked()
            .map_err(|_| Malformed::Invalid("invalid key range"))
    }
}

#[cfg(test)]
mod tests;
