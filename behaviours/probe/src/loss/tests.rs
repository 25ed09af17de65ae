//! Estimates for simulated links with known loss and outage.

use opus_core::{Rng, Seed, testing::test_seed};
use proptest::prelude::*;
use rand::RngExt;

use super::*;
use crate::correlate::tests::Process;

/// Pairs per second on an idle link.
const PAIRS_PER_S: u64 = 4;

/// A link with outages that last for `pairs` pairs on average.
struct Link {
    loss: f64,
    outage: Process,
    rng: Rng,
}

impl Link {
    fn new(loss: f64, outage: f64, pairs: f64, seed: u64) -> Self {
        let rng = Seed::new(test_seed(5)).derive("link", seed).rng();
        let outage = Process::new(outage, pairs);
        Self { loss, outage, rng }
    }

    /// Whether each probe of the next pair arrives.
    fn pair(&mut self) -> (bool, bool) {
        let out = self.outage.step(&mut self.rng);
        let mut through = || !out && !self.rng.random_bool(self.loss);
        (through(), through())
    }

    fn run(&mut self, losses: &mut Losses, from: Time, lasts: Duration) -> Time {
        let pairs = lasts.as_secs() * PAIRS_PER_S;
        let mut now = from;
        for _ in 0..pairs {
            now = now + Duration::from_millis(1_000 / PAIRS_PER_S);
            let (first, second) = self.pair();
            losses.count_pair(now, first, second);
        }
        now
    }
}

/// Simulates 200 equal links for `lasts`. Returns the mean expected values, and the number of links
/// whose planning value underestimates loss and outage.
fn simulate(loss: f64, outage: f64, pairs: f64, lasts: Duration) -> (LossRates, [usize; 2]) {
    const LINKS: u64 = 200;
    let prior = Prior::default();
    let mut mean = LossRates {
        loss: 0.0,
        outage: 0.0,
    };
    let mut below = [0, 0];
    for seed in 0..LINKS {
        let mut losses = Losses::default();
        Link::new(loss, outage, pairs, seed).run(&mut losses, Time::ZERO, lasts);
        let (expected, planned) = (losses.expected(prior), losses.planned(prior));
        mean.loss += expected.loss / LINKS as f64;
        mean.outage += expected.outage / LINKS as f64;
        below[0] += usize::from(planned.loss < loss);
        below[1] += usize::from(planned.outage < outage);
    }
    (mean, below)
}

#[test]
#[ignore = "slow"]
fn estimates_are_unbiased_and_bounds_hold() {
    let long = Duration::from_secs(1_200);
    // About 20 of 200 links may exceed their bounds, plus noise. Two cases need more margin: the
    // window holds only six five-second outages, and the last link is far from the prior.
    for (loss, outage, pairs, above_max) in [
        (0.01, 0.01, 1.0, 34),
        (0.10, 0.02, 1.0, 34),
        (0.02, 0.10, 1.0, 34),
        (0.01, 0.02, 8.0, 34),
        (0.05, 0.05, 20.0, 50),
        (0.30, 0.05, 1.0, 60),
    ] {
        let (mean, below) = simulate(loss, outage, pairs, long);
        let what = format!("loss {loss}, outage {outage} of {pairs} pairs: {mean:?} {below:?}");
        assert!((mean.loss / loss - 1.0).abs() < 0.06, "{what}");
        assert!((mean.outage / outage - 1.0).abs() < 0.12, "{what}");
        assert!(below.iter().all(|&below| below <= above_max), "{what}");
    }
}

#[test]
fn planning_values_react_to_an_outage_within_seconds() {
    let prior = Prior::default();
    let mut losses = Losses::default();
    let mut now = Link::new(1e-3, 1e-9, 1.0, 1).run(&mut losses, Time::ZERO, LIFETIMES[0]);
    let before = losses.planned(prior);
    assert!(before.outage < 2e-3 && before.loss < 4e-3, "{before:?}");
    let mut after = Vec::new();
    for _ in 0..5 * PAIRS_PER_S {
        now = now + Duration::from_millis(1_000 / PAIRS_PER_S);
        losses.count_pair(now, false, false);
        after.push(losses.planned(prior).outage);
    }
    assert!(after[3] > 0.05, "after a second {}", after[3]);
    assert!(after[19] > 0.1, "after five seconds {}", after[19]);
}

/// Solves `cumulated(x) = share` by bisection.
fn bisect(cumulated: impl Fn(f64) -> f64, share: f64) -> f64 {
    let (mut low, mut high) = (0.0, 1.0);
    for _ in 0..80 {
        let middle = f64::midpoint(low, high);
        if cumulated(middle) < share {
            low = middle;
        } else {
            high = middle;
        }
    }
    high
}

/// Reference for [`Losses::planned`], computed from the quantiles of each window.
fn planned_by_quantiles(losses: &Losses, prior: Prior) -> LossRates {
    let mut memories = losses.windows;
    for memory in &mut memories {
        memory.add(&losses.fresh);
    }
    let loss = |at: usize, share| bisect(|x| memories[at].loss(prior).cumulated(x), share);
    let outage = |at: usize, share| {
        let belief = memories[at].outage(prior, at == 0);
        bisect(|x| belief.cdf(x), share)
    };
    let mut values = LossRates {
        loss: loss(0, PLANNED),
        outage: outage(0, PLANNED),
    };
    for at in 1..LIFETIMES.len() {
        if loss(at, SIGNIFICANCE) > values.loss {
            values.loss = loss(at, PLANNED);
        }
        if outage(at, SIGNIFICANCE) > values.outage {
            values.outage = outage(at, PLANNED);
        }
    }
    values
}

#[test]
fn planning_values_match_the_quantile_reference() {
    let same = |got: f64, right: f64| (got - right).abs() <= 1e-6 * right + 1e-12;
    let prior = Prior::default();
    let mut replaced = 0;
    for (seed, (loss, outage, pairs)) in (0..).zip([
        (1e-3, 1e-3, 1.0),
        (0.02, 0.002, 4.0),
        (0.3, 0.05, 20.0),
        (0.01, 0.4, 200.0),
    ]) {
        let mut losses = Losses::default();
        let (mut now, mut link) = (Time::ZERO, Link::new(loss, outage, pairs, seed));
        for _ in 0..300 {
            now = link.run(&mut losses, now, Duration::from_secs(2));
            let (got, right) = (losses.planned(prior), planned_by_quantiles(&losses, prior));
            let agree = same(got.loss, right.loss) && same(got.outage, right.outage);
            assert!(agree, "{got:?}, {right:?}");
            let long = losses.windows[0].outage(prior, true).quantile(PLANNED);
            replaced += usize::from(got.outage > 1.01 * long);
        }
    }
    assert!(replaced > 20, "a shorter window overrode {replaced} times");
}

#[test]
fn frame_acknowledgements_give_accurate_estimates() {
    let prior = Prior::default();
    let mut rng = Seed::new(test_seed(6)).rng();
    let mut losses = Losses::default();
    let (loss, outage) = (0.05, 0.01);
    for slot in 0..6_000 {
        let mut acks = Acks::default();
        for _ in 0..20 {
            let out = rng.random_bool(outage);
            let mut fails = || out || rng.random_bool(loss);
            let first = fails();
            acks.sent += 1;
            acks.lost += u32::from(first);
            // Every other lost frame has time for a retransmission.
            if first && acks.lost % 2 == 0 {
                acks.again += 1;
                acks.lost_again += u32::from(fails());
            }
        }
        losses.count_acks(Time::from_millis(100 * slot), acks, prior);
    }
    let expected = losses.expected(prior);
    assert!((expected.loss / loss - 1.0).abs() < 0.05, "{expected:?}");
    assert!((expected.outage / outage - 1.0).abs() < 0.2, "{expected:?}");
}

proptest! {
    #[test]
    fn estimates_stay_in_range_for_any_input(
        steps in proptest::collection::vec(any::<(u64, bool, bool, [u32; 4])>(), 0..60),
        loss: f64,
        outage: f64,
    ) {
        let prior = Prior { loss, outage }.clamped();
        let mut losses = Losses::default();
        for (at, first, second, [sent, lost, again, lost_again]) in steps {
            if first || second {
                losses.count_pair(Time(at), first, second);
            } else {
                let acks = Acks { sent, lost, again, lost_again };
                losses.count_acks(Time(at), acks, prior);
            }
            for it in [losses.planned(prior), losses.expected(prior)] {
                prop_assert!((0.0..=1.0).contains(&it.loss), "{it:?}");
                prop_assert!((0.0..=1.0).contains(&it.outage), "{it:?}");
            }
        }
    }
}
