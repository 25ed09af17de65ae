//! The fraction of timely responses under processor sharing.
//!
//! The integral is that of the response time in M/M/1-PS. With `g = 1 + r - 2 sqrt(r) cos x`, and
//! `y` the angle of `1 - sqrt(r) e^(-ix)`, the share that is late at the load `r` and a bound `t`
//! is `2 (1 - r)` times the integral from 0 to pi of
//! `sin x e^(-g t) / g^2 * e^((2 y + x) cot x) / (1 + e^(pi cot x))`.

use std::{f64::consts::PI, sync::Arc};

/// Integration steps. Up to the best load, the error is at most 2e-4, and 1e-7 for bounds below 30
/// service times.
const STEPS: u32 = 128;

/// Intervals in the table of loads. Linear interpolation underestimates by at most 3e-5.
const LOADS: u32 = 64;

/// The share of requests that is answered within `bound` service times at the load `r`, below 1.
fn in_time(r: f64, bound: f64) -> f64 {
    let root = libm::sqrt(r);
    let at = |step: u32| {
        let x = PI * f64::from(step) / f64::from(STEPS);
        let (sin, cos) = (libm::sin(x), libm::cos(x));
        let (g, cot) = (1.0 + r - 2.0 * root * cos, cos / sin);
        let y = libm::atan2(root * sin, 1.0 - root * cos);
        // Each exponential alone can overflow, but their quotient cannot.
        let power = (2.0 * y + x) * cot - (PI * cot).max(0.0) - g * bound;
        let rest = 1.0 + libm::exp(-(PI * cot).abs());
        sin * libm::exp(power) / (rest * g * g)
    };
    let sum: f64 = (1..STEPS).map(at).sum();
    1.0 - 2.0 * (1.0 - r) * sum * PI / f64::from(STEPS)
}

/// Whether more load than `r` means more answers in time.
pub(super) fn rises_at(r: f64, bound: f64) -> bool {
    // The step is small enough for linearity and large enough to avoid rounding errors.
    let step = 1e-4 * r.min(1.0 - r);
    let answered = |r: f64| r * in_time(r, bound);
    answered(r + step) > answered(r - step)
}

/// Timely throughput at evenly spaced loads from 0 to `load_max`.
pub(super) fn loads(load_max: f64, bound: f64) -> Arc<[f64]> {
    let load = |at: u32| load_max * f64::from(at) / f64::from(LOADS);
    let answered = |at: u32| load(at) * in_time(load(at), bound).max(0.0);
    (0..=LOADS).map(answered).collect()
}

/// Interpolates `values` linearly at `part`, 0 to 1. This preserves concavity.
pub(super) fn between(values: &[f64], part: f64) -> f64 {
    let position = part * (values.len() - 1) as f64;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is not negative, and saturates"
    )]
    let before = (position as usize).min(values.len() - 2);
    values[before] + (position - before as f64) * (values[before + 1] - values[before])
}

#[cfg(test)]
mod tests {
    use super::in_time;

    #[test]
    fn integral_matches_the_markov_chain() {
        // Reference values, computed independently by uniformisation of the Markov chain.
        let cases = [
            (0.1, 1.0, 0.603_614_307_655),
            (0.642, 1.0, 0.393_016_417_788),
            (0.5, 3.0, 0.795_045_814_955),
            (0.642, 3.0, 0.711_734_688_267),
            (0.642, 10.0, 0.950_115_135_371),
        ];
        for (load, bound, right) in cases {
            let got = in_time(load, bound);
            assert!((got - right).abs() < 1e-9, "{load}, {bound}: {got}");
        }
        assert!((in_time(0.0, 2.0) + libm::expm1(-2.0)).abs() < 1e-12);
    }
}
