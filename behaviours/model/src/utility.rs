//! Utility curves: a fixed set of concave, non-decreasing functions.
//!
//! A curve maps the fraction of demand served to value per second. Concavity means that each slot
//! adds at most as much as the previous one. Giving each slot to the application that gains most
//! therefore maximises the total. A curve that is not concave is rejected, and the error names the
//! first three offending points. [`hull`] computes the smallest concave curve above it, and the
//! gap.
//!
//! The list is closed under sums, minima and scaling of the values, not under products.
//!
//! Source: Opus 3.2; alpha-fair: Mo, Walrand 2000, "Fair end-to-end window-based congestion
//! control".

use thiserror::Error;

/// Allowed increase of the slope, relative to the largest value, for rounding in an owner's
/// decimals.
const SLOPE_TOLERANCE: f64 = 1e-9;

/// Value per second by the share `s` of demand that is served: `scale * u(min(s, cap))`.
#[derive(Clone, Debug, PartialEq)]
pub struct Curve {
    /// The form of u.
    pub shape: Shape,
    /// Value at u = 1; above 0.
    pub scale: f64,
    /// A larger share adds nothing; above 0, may be infinite.
    pub cap: f64,
}

/// The form of a utility curve, with its parameter.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// Straight lines between points (share, value); constant after the last.
    Pwl(Vec<(f64, f64)>),
    /// ln(1 + a s) / ln(1 + a), a > 0.
    Log(f64),
    /// s^alpha, 0 < alpha <= 1.
    Power(f64),
    /// (alpha, s0), both > 0: f(s) / f(1), where f(s) is the integral of (x + s0)^-alpha from 0 to
    /// s. At alpha 1 that is a logarithm.
    AlphaFair(f64, f64),
    /// (1 - e^(-k s)) / (1 - e^-k), k > 0.
    SatExp(f64),
    /// s.
    Linear,
}

/// An invalid curve.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum CurveError {
    /// A parameter is outside its range.
    #[error("{name} is {value}, but must be {range}")]
    Parameter {
        /// The name used in specs and instances.
        name: &'static str,
        /// The given value.
        value: f64,
        /// The allowed range.
        range: &'static str,
    },
    /// A curve of points has none.
    #[error("no points; give at least [[0, 0], [1, 1]]")]
    NoPoints,
    /// A point is not a pair of finite numbers.
    #[error("point {0} is not finite")]
    NotFinite(usize),
    /// The first point is not at share 0, or has a negative value.
    #[error("begins at ({0}, {1}), but must begin at share 0 with a value of at least 0")]
    Start(f64, f64),
    /// Shares do not increase, or so little that the slope overflows.
    #[error("share does not rise enough before point {0}")]
    Share(usize),
    /// More service is worth less.
    #[error(
        "falls at points {}: slopes {}",
        positions(*first, slopes.len()),
        digits(slopes)
    )]
    Falls {
        /// The first of the offending points, from 0.
        first: usize,
        /// Value per share between them: two slopes, or one if there are only two points.
        slopes: Vec<f64>,
    },
    /// A later slot would be worth more than an earlier one.
    #[error(
        "not concave at points {}: slopes {}",
        positions(*first, 2),
        digits(slopes)
    )]
    NotConcave {
        /// The first of the offending three, from 0.
        first: usize,
        /// Value per share, before and after the middle point.
        slopes: [f64; 2],
    },
}

impl Shape {
    /// Its name in specs and instances.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Pwl(_) => "pwl",
            Self::Log(_) => "log",
            Self::Power(_) => "power",
            Self::AlphaFair(..) => "alpha-fair",
            Self::SatExp(_) => "sat-exp",
            Self::Linear => "linear",
        }
    }

    /// The default cap on the share. Piecewise linear curves need none, because they are constant
    /// after the last point.
    pub const fn cap(&self) -> f64 {
        if matches!(self, Self::Pwl(_)) {
            f64::INFINITY
        } else {
            1.0
        }
    }
}

impl Curve {
    /// u(s) = s up to 1.
    pub const fn linear() -> Self {
        Self {
            shape: Shape::Linear,
            scale: 1.0,
            cap: 1.0,
        }
    }

    /// Whether the curve is one that the market can work with. Errors: [`CurveError`].
    pub fn check(&self) -> Result<(), CurveError> {
        positive("scale", self.scale)?;
        if self.cap.is_nan() || self.cap <= 0.0 {
            return Err(outside("cap", self.cap, ABOVE_0));
        }
        match &self.shape {
            Shape::Pwl(points) => check_points(points),
            Shape::Log(a) => positive("a", *a),
            Shape::Power(alpha) if *alpha > 1.0 => {
                Err(outside("alpha", *alpha, "above 0 and at most 1"))
            }
            Shape::Power(alpha) => positive("alpha", *alpha),
            Shape::AlphaFair(alpha, s0) => {
                positive("alpha", *alpha)?;
                positive("s0", *s0)
            }
            Shape::SatExp(k) => positive("k", *k),
            Shape::Linear => Ok(()),
        }
    }

    /// The gain of serving the share `s`: `scale * (u(s) - u(0))`, at least 0.
    ///
    /// `s` is 0 or more. The relative error is about 1e-15, even for tiny shares. Source: Opus 3.2.
    pub fn gain(&self, s: f64) -> f64 {
        let s = s.min(self.cap);
        let u = match &self.shape {
            Shape::Pwl(points) => above_first(points, s),
            Shape::Log(a) => share_of(libm::log1p(a * s), libm::log1p(*a), s),
            Shape::Power(alpha) => libm::pow(s, *alpha),
            Shape::AlphaFair(alpha, s0) => alpha_fair(*alpha, *s0, s),
            Shape::SatExp(k) => share_of(libm::expm1(-k * s), libm::expm1(-k), s),
            Shape::Linear => s,
        };
        self.scale * u
    }
}

/// The smallest concave, non-decreasing curve above `points`, and its maximum distance from them.
///
/// `points` are (share, value) with shares ascending from 0, as in [`Shape::Pwl`]. Errors:
/// [`CurveError`], except `Falls` and `NotConcave`.
pub fn hull(points: &[(f64, f64)]) -> Result<(Vec<(f64, f64)>, f64), CurveError> {
    check_shares(points)?;
    let mut kept: Vec<(f64, f64)> = Vec::with_capacity(points.len());
    let mut highest = f64::NEG_INFINITY;
    for &(s, u) in points {
        // Extra service can stay unused, so the value never falls.
        highest = highest.max(u);
        let next = (s, highest);
        while let [.., before, middle] = kept[..]
            && slope(before, middle) <= slope(middle, next)
        {
            kept.pop();
        }
        kept.push(next);
    }
    let gap = points
        .iter()
        .map(|&(s, u)| kept[0].1 + above_first(&kept, s) - u)
        .fold(0.0, f64::max);
    Ok((kept, gap))
}

const ABOVE_0: &str = "a number above 0";

fn positive(name: &'static str, value: f64) -> Result<(), CurveError> {
    if value.is_finite() && value > 0.0 {
        return Ok(());
    }
    Err(outside(name, value, ABOVE_0))
}

const fn outside(name: &'static str, value: f64, range: &'static str) -> CurveError {
    CurveError::Parameter { name, value, range }
}

/// Checks that the points are concave and non-decreasing. Reports the first three that are not.
fn check_points(points: &[(f64, f64)]) -> Result<(), CurveError> {
    check_shares(points)?;
    let slopes: Vec<f64> = points
        .windows(2)
        .map(|pair| slope(pair[0], pair[1]))
        .collect();
    if let [only] = slopes[..]
        && only < 0.0
    {
        return Err(CurveError::Falls { first: 0, slopes });
    }
    let largest = points.iter().map(|(_, u)| u.abs()).fold(0.0, f64::max);
    for (first, pair) in slopes.windows(2).enumerate() {
        if pair[0] < 0.0 || pair[1] < 0.0 {
            let slopes = pair.to_vec();
            return Err(CurveError::Falls { first, slopes });
        }
        if pair[1] > pair[0] + SLOPE_TOLERANCE * largest {
            let slopes = [pair[0], pair[1]];
            return Err(CurveError::NotConcave { first, slopes });
        }
    }
    Ok(())
}

/// Checks that the points are finite and that their shares ascend from 0.
fn check_shares(points: &[(f64, f64)]) -> Result<(), CurveError> {
    let &(s, u) = points.first().ok_or(CurveError::NoPoints)?;
    let is_finite = |(s, u): &(f64, f64)| s.is_finite() && u.is_finite();
    if let Some(at) = points.iter().position(|point| !is_finite(point)) {
        return Err(CurveError::NotFinite(at));
    }
    if s.abs() > 0.0 || u < 0.0 {
        return Err(CurveError::Start(s, u));
    }
    let rises = |pair: &[(f64, f64)]| pair[1].0 > pair[0].0 && slope(pair[0], pair[1]).is_finite();
    match points.windows(2).position(|pair| !rises(pair)) {
        Some(at) => Err(CurveError::Share(at + 1)),
        None => Ok(()),
    }
}

fn slope(from: (f64, f64), to: (f64, f64)) -> f64 {
    (to.1 - from.1) / (to.0 - from.0)
}

/// The interpolated value at `s`, minus the first value.
fn above_first(points: &[(f64, f64)], s: f64) -> f64 {
    let Some(&(_, first)) = points.first() else {
        return 0.0;
    };
    let after = points.partition_point(|point| point.0 <= s);
    if after == 0 {
        return 0.0;
    }
    let from = points[after - 1];
    let rest = points.get(after);
    (from.1 - first) + rest.map_or(0.0, |&to| (s - from.0) * slope(from, to))
}

/// f(s) / f(1). Alpha is 1 - b: the integral of (x + s0)^-alpha grows like e^(b ln(1 + s / s0)).
fn alpha_fair(alpha: f64, s0: f64, s: f64) -> f64 {
    let log = |s: f64| {
        let ratio = s / s0;
        if ratio.is_finite() {
            libm::log1p(ratio)
        } else {
            libm::log(s) - libm::log(s0)
        }
    };
    let (b, of_s, of_1) = (1.0 - alpha, log(s), log(1.0));
    if (b * of_1).abs() < f64::MIN_POSITIVE {
        return share_of(of_s, of_1, s);
    }
    share_of(libm::expm1(b * of_s), libm::expm1(b * of_1), s)
}

/// `part / whole`, or the linear limit `s` if `whole` underflows.
fn share_of(part: f64, whole: f64, s: f64) -> f64 {
    if whole.abs() < f64::MIN_POSITIVE {
        return s;
    }
    part / whole
}

fn positions(first: usize, more: usize) -> String {
    let points: Vec<String> = (first..=first + more).map(|at| at.to_string()).collect();
    points.join(", ")
}

/// Six digits are enough to see which is larger, and hide the last bits of a quotient.
fn digits(slopes: &[f64]) -> String {
    let short = |slope: &f64| format!("{slope:.5e}").parse().unwrap_or(*slope).to_string();
    let slopes: Vec<String> = slopes.iter().map(short).collect();
    slopes.join(" then ")
}

#[cfg(test)]
mod tests;
