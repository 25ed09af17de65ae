//! Significance tests: the Poisson tail, and false discovery rate control.
//!
//! Source: NIST Digital Library of Mathematical Functions 8.11.4 (the series); Benjamini, Hochberg
//! 1995, "Controlling the false discovery rate"; Genovese, Roeder, Wasserman 2006, "False discovery
//! control with p-value weighting".

/// Maximum terms of the series. Terms shrink by at least `expected / count`, so the limit matters
/// only if both are huge and close.
const TERMS_MAX: u32 = 100_000;

/// The Poisson p-value: the probability of `count` or more events if `expected` occur on average.
///
/// Returns 1 if `count` is not above `expected`, or if either is NaN. Counts are real numbers
/// because old ones decay.
pub fn poisson_tail(count: f64, expected: f64) -> f64 {
    if count.is_nan() || count <= 0.0 || expected.is_nan() || count <= expected {
        return 1.0;
    }
    if expected <= 0.0 || count.is_infinite() {
        return 0.0;
    }
    let (mut term, mut sum) = (1.0, 1.0);
    for index in 1..TERMS_MAX {
        term *= expected / (count + f64::from(index));
        sum += term;
        if term < sum * 1e-16 {
            break;
        }
    }
    let first = count * libm::log(expected) - expected - libm::lgamma(count + 1.0);
    if first.is_nan() {
        // The logarithms overflowed. At such counts, any excess is significant.
        return 0.0;
    }
    (libm::exp(first) * sum).clamp(0.0, 1.0)
}

/// The Benjamini-Hochberg threshold: the largest p-value that is significant at the false discovery
/// rate `rate`, if any.
///
/// Each p-value may be divided by a prior weight; the weights must have mean 1. Sorts
/// `likelihoods`. `tests` is the total number of tests, so the caller may omit p-values above
/// `rate`.
pub fn discovery_threshold(likelihoods: &mut [f64], tests: usize, rate: f64) -> Option<f64> {
    likelihoods.sort_unstable_by(f64::total_cmp);
    let all = tests.max(likelihoods.len()) as f64;
    let ranked = (1_u32..).map(f64::from).zip(likelihoods.iter());
    let below = ranked.filter(|&(rank, &likelihood)| likelihood <= rank / all * rate);
    below.last().map(|(_, &likelihood)| likelihood)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tail_matches_reference_values() {
        // Reference values, computed independently with 30 digits.
        let cases = [
            (1.0, 0.02, 0.019_801_326_693_245),
            (2.0, 0.3, 0.036_936_313_113_767),
            (20.0, 0.45, 3.105_211_462_815_2e-26),
            (0.75, 0.1, 0.185_453_566_746_68),
            (15.0, 5.0, 0.000_226_253_676_176_76),
            (150.0, 100.0, 1.884_210_466_038_7e-6),
            (1_000.0, 900.0, 0.000_549_902_265_712_71),
        ];
        for (count, expected, right) in cases {
            let got = poisson_tail(count, expected);
            assert!((got / right - 1.0).abs() < 1e-9, "{count}: {got}");
        }
    }

    #[test]
    fn threshold_follows_benjamini_hochberg() {
        let mut likelihoods = [0.5, 0.04, 0.001, 0.029, 0.02];
        assert_eq!(discovery_threshold(&mut likelihoods, 5, 0.05), Some(0.04));
        let mut likelihoods = [0.9, 0.04, 0.001, 0.029, 0.5];
        assert_eq!(discovery_threshold(&mut likelihoods, 5, 0.05), Some(0.001));
        assert_eq!(discovery_threshold(&mut [0.03], 2, 0.05), None);
        assert_eq!(discovery_threshold(&mut [], 0, 0.05), None);
    }

    proptest! {
        #[test]
        fn p_value_is_a_probability_for_any_input(count: f64, expected: f64) {
            let likelihood = poisson_tail(count, expected);
            prop_assert!((0.0..=1.0).contains(&likelihood));
        }
    }
}
