//! Confidence intervals for a sampled proportion.

use std::ops::RangeInclusive;

/// Bisection steps needed to reach floating-point precision.
const HALVINGS: usize = 60;

/// A confidence interval for a probability, given `hits` of `draws`. It misses with a probability
/// of at most `alpha`.
///
/// The draws must be independent. If their probabilities differ, the interval covers the mean. It
/// is valid for any number of draws, even if none or all hit, and is about a sixth wider than
/// optimal. Panics without draws. Source: Hoeffding 1963, "Probability inequalities for sums of
/// bounded random variables", theorem 1, first bound.
pub(super) fn interval(hits: u64, draws: u64, alpha: f64) -> RangeInclusive<f64> {
    assert!(draws > 0, "an interval needs at least one draw");
    let share = hits as f64 / draws as f64;
    // Each side gets half of the error probability.
    let surprise_max = libm::log(2.0 / alpha) / draws as f64;
    let border = |mut inside: f64, mut outside: f64| {
        for _ in 0..HALVINGS {
            let middle = f64::midpoint(inside, outside);
            if divergence(share, middle) <= surprise_max {
                inside = middle;
            } else {
                outside = middle;
            }
        }
        outside
    };
    border(share, 0.0)..=border(share, 1.0)
}

/// Number of draws that makes any [`interval`] at most `width` wide.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is positive, and the cast saturates"
)]
pub(super) fn draws_for(width: f64, alpha: f64) -> u64 {
    // The divergence is at least twice the square of the distance.
    (2.0 * libm::log(2.0 / alpha) / (width * width)).ceil() as u64
}

/// Kullback-Leibler divergence between two Bernoulli distributions, in nats.
fn divergence(share: f64, other: f64) -> f64 {
    let part = |share: f64, other: f64| {
        if share > 0.0 {
            share * libm::log(share / other)
        } else {
            0.0
        }
    };
    part(share, other) + part(1.0 - share, 1.0 - other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_misses_no_more_often_than_it_may() {
        // All outcomes of 60 throws of a coin, weighted exactly.
        for truth in [0.003, 0.1, 0.5, 0.97] {
            let (mut missed, mut chance) = (0.0, (1.0_f64 - truth).powi(60));
            for hits in 0..=60 {
                if !interval(hits, 60, 0.05).contains(&truth) {
                    missed += chance;
                }
                chance *= (60 - hits) as f64 / (hits + 1) as f64 * truth / (1.0 - truth);
            }
            assert!(missed <= 0.05, "{truth}: {missed}");
        }
    }

    #[test]
    fn the_ends_are_reached_only_by_none_and_all() {
        let none = interval(0, 1_000, 0.001);
        assert!(
            *none.start() <= 0.0 && (0.007..0.008).contains(none.end()),
            "{none:?}"
        );
        let all = interval(1_000, 1_000, 0.001);
        assert!(
            *all.end() >= 1.0 && (0.992..0.993).contains(all.start()),
            "{all:?}"
        );
        let some = interval(1, 1_000, 0.001);
        assert!(*some.start() > 0.0 && *some.end() < 0.02, "{some:?}");
    }

    #[test]
    fn enough_draws_make_any_interval_narrow_enough() {
        let draws = draws_for(0.004, 0.001);
        for hits in [0, draws / 5, draws / 2, draws] {
            let interval = interval(hits, draws, 0.001);
            assert!(interval.end() - interval.start() <= 0.004, "{interval:?}");
        }
    }
}
