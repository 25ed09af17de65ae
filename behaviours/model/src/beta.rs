//! The Beta distribution, for estimating a probability from counts.
//!
//! With the prior Beta(a, b) and `k` losses in `n` trials, the posterior is Beta(a + k, b + n - k).
//! Its mean is the estimate, and its quantiles are the bounds for planning. Counts are real numbers
//! because old ones decay.
//!
//! Source: NIST Digital Library of Mathematical Functions 8.17, continued fraction 8.17.22,
//! evaluated by the method of Lentz 1976.

/// Maximum terms of the continued fraction. It needs about the square root of the larger count.
const TERMS_MAX: u32 = 10_000;

/// Maximum iterations for a quantile. Newton's method needs about five; bisection alone would need
/// 60.
const STEPS_MAX: u32 = 200;

/// Step size at which the iteration on the quantile's logarithm stops; relative for quantiles
/// near 1. Convergence is quadratic, so the next step would be below the rounding error.
const STEP_LAST: f64 = 1e-7;

/// Minimum count, which avoids division by zero.
const COUNT_MIN: f64 = 1e-6;

/// Maximum count. The estimate is practically certain there, and the fraction still converges
/// within [`TERMS_MAX`].
const COUNT_MAX: f64 = 1e7;

/// The posterior of a probability after `hits` and `misses`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Beta {
    hits: f64,
    misses: f64,
}

impl Beta {
    /// The posterior for the given counts, which include the prior.
    ///
    /// NaN and counts below 1e-6 become 1e-6. If a count exceeds 1e7, both are scaled down.
    pub fn new(hits: f64, misses: f64) -> Self {
        // `max` ignores a NaN operand.
        let (hits, misses) = (hits.max(COUNT_MIN), misses.max(COUNT_MIN));
        let (hits, misses) = (hits.min(f64::MAX / 4.0), misses.min(f64::MAX / 4.0));
        let shrink = (COUNT_MAX / hits.max(misses)).min(1.0);
        Self {
            hits: (hits * shrink).max(COUNT_MIN),
            misses: (misses * shrink).max(COUNT_MIN),
        }
    }

    /// The expected probability.
    pub fn mean(&self) -> f64 {
        self.hits / (self.hits + self.misses)
    }

    /// The cumulative distribution at `x`: the regularised incomplete beta function.
    ///
    /// The relative error is about 1e-10 for results above 1e-300.
    pub fn cumulated(&self, x: f64) -> f64 {
        if x.is_nan() || x <= 0.0 {
            return 0.0;
        }
        self.cumulated_and_front(self.log_beta(), x).0
    }

    /// The quantile for `share`, which is clamped to 0..=1.
    ///
    /// The result is in 0..=1, with a relative error of about 1e-9; results below 1e-30 become 0.
    /// For comparisons, prefer [`cumulated`](Self::cumulated), which is about five times faster.
    pub fn quantile(&self, share: f64) -> f64 {
        if share.is_nan() || share <= 0.0 {
            return 0.0;
        }
        if share >= 1.0 {
            return 1.0;
        }
        // Newton's method in log-log space: quantiles for few losses span many orders of magnitude,
        // and the distribution is nearly linear there. Falls back to bisection if a step leaves the
        // bracket.
        let (log_beta, log_share) = (self.log_beta(), libm::log(share));
        let (mut low, mut high) = (LOG_MIN, 0.0);
        let mut at = libm::log(self.mean());
        for _ in 0..STEPS_MAX {
            let x = libm::exp(at);
            let (cumulated, front) = self.cumulated_and_front(log_beta, x);
            let slope = front / (1.0 - x) / cumulated;
            let step = (log_share - libm::log(cumulated)) / slope;
            // Check convergence first, because rounding errors can leave the bracket near the end.
            if step.abs() < STEP_LAST * (-at).min(1.0) {
                at += step;
                break;
            }
            if cumulated < share {
                low = at;
            } else {
                high = at;
            }
            let next = at + step;
            at = if next > low && next < high {
                next
            } else {
                f64::midpoint(low, high)
            };
            if high - low < STEP_LAST * STEP_LAST * (-low).min(1.0) {
                break;
            }
        }
        if at <= LOG_MIN + 1.0 {
            return 0.0;
        }
        libm::exp(at).clamp(0.0, 1.0)
    }

    /// The cumulative distribution at `x > 0`, and the factor `x^a (1-x)^b / B(a, b)`.
    fn cumulated_and_front(&self, log_beta: f64, x: f64) -> (f64, f64) {
        let (a, b) = (self.hits, self.misses);
        if x >= 1.0 {
            return (1.0, 0.0);
        }
        let front = libm::exp(a * libm::log(x) + b * libm::log1p(-x) - log_beta);
        // The fraction converges quickly below the mean. Above it, use the complement.
        let cumulated = if x < (a + 1.0) / (a + b + 2.0) {
            front * fraction(a, b, x) / a
        } else {
            1.0 - front * fraction(b, a, 1.0 - x) / b
        };
        (cumulated, front)
    }

    /// The logarithm of the beta function.
    fn log_beta(&self) -> f64 {
        let (a, b) = (self.hits, self.misses);
        libm::lgamma(a) + libm::lgamma(b) - libm::lgamma(a + b)
    }
}

/// The logarithm of 1e-31: no link is that good.
const LOG_MIN: f64 = -71.4;

/// The continued fraction of the incomplete beta function, DLMF 8.17.22.
fn fraction(a: f64, b: f64, x: f64) -> f64 {
    /// Replaces a zero divisor.
    const TINY: f64 = 1e-300;
    let safe = |value: f64| if value.abs() < TINY { TINY } else { value };
    let (mut upper, mut lower) = (1.0, 1.0 / safe(1.0 - (a + b) * x / (a + 1.0)));
    let mut value = lower;
    for term in 1..TERMS_MAX {
        let m = f64::from(term);
        let even = m * (b - m) * x / ((a + 2.0 * m - 1.0) * (a + 2.0 * m));
        let odd = -(a + m) * (a + b + m) * x / ((a + 2.0 * m) * (a + 2.0 * m + 1.0));
        let mut change = 1.0;
        for coefficient in [even, odd] {
            lower = 1.0 / safe(1.0 + coefficient * lower);
            upper = safe(1.0 + coefficient / upper);
            change = lower * upper;
            value *= change;
        }
        if (change - 1.0).abs() < 1e-15 {
            break;
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn distribution_matches_reference_values() {
        // Reference values, computed independently with 40 digits.
        let cases = [
            (0.05, 49.95, 0.001, 0.881_821_389_124_789_6),
            (2.0, 3.0, 0.4, 0.524_8),
            (50.0, 5_000.0, 0.012, 0.927_605_028_678_071_1),
            (1_000.5, 1e6, 0.001_1, 0.999_005_266_229_484_3),
            (0.5, 0.5, 0.1, 0.204_832_764_699_133_5),
            (30.0, 2.0, 0.95, 0.536_596_909_857_343_5),
        ];
        for (hits, misses, x, right) in cases {
            let got = Beta::new(hits, misses).cumulated(x);
            assert!((got / right - 1.0).abs() < 1e-9, "{hits} {misses}: {got}");
        }
    }

    #[test]
    fn quantiles_match_reference_values() {
        let cases = [
            (0.05, 49.95, 0.9, 0.001_541_321_785_358_7),
            (0.1, 49.9, 0.99, 0.031_611_165_787_504),
            (2.05, 2_449.95, 0.9, 0.001_616_306_534_790_1),
            (24.05, 2_425.95, 0.9, 0.012_439_101_762_128),
            (24.05, 2_425.95, 0.01, 0.005_778_874_875_632_4),
            (300.0, 700.0, 0.9, 0.318_652_126_673_93),
            (4.1, 49.9, 0.01, 0.016_698_146_777_562),
            (5.0, 1.0, 0.9, 0.979_148_362_360_98),
        ];
        for (hits, misses, share, right) in cases {
            let got = Beta::new(hits, misses).quantile(share);
            assert!((got / right - 1.0).abs() < 1e-8, "{hits} {misses}: {got}");
        }
    }

    proptest! {
        #[test]
        fn results_are_probabilities_for_any_input(
            hits: f64,
            misses: f64,
            share: f64,
            x: f64,
        ) {
            let belief = Beta::new(hits, misses);
            for value in [belief.mean(), belief.quantile(share), belief.cumulated(x)] {
                prop_assert!((0.0..=1.0).contains(&value), "{value}");
            }
        }

        #[test]
        fn quantile_inverts_the_distribution(
            hits in 0.05_f64..5_000.0,
            misses in 0.05_f64..500_000.0,
            share in 0.01_f64..0.99,
        ) {
            let belief = Beta::new(hits, misses);
            let x = belief.quantile(share);
            let got = belief.cumulated(x);
            // Smaller quantiles become 0, and floats are too coarse near 1.
            let is_resolved = x > 1e-30 && x < 1.0 - 1e-9;
            prop_assert!(!is_resolved || (got - share).abs() < 1e-6, "{got}, {share}");
        }
    }
}
