//! Samples the states that exploration left undecided.
//!
//! Each remaining state is a stratum. Its weight is exact, and only its outcome is sampled.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::{
    EXACT, Prediction,
    compiled::CompiledPlan,
    explore::Exploration,
    frame_state::{FrameState, Randomness, Sent},
};
use crate::reliability::Method;

/// Target for `high - low`, with a margin below the promised 0.001.
pub(super) const WIDTH: f64 = 8e-4;
/// Standard deviations on each side, for 99.9 % confidence.
const DEVIATIONS: f64 = 3.29;
/// Size of the pilot sample, which determines the number of draws needed.
const DRAWS_MIN: usize = 4_096;
/// The worst case needs 17 million draws: all states undecided, and half of them in time.
const DRAWS_MAX: usize = 20_000_000;

/// Combines the explored states with a sample of the rest. The interval may be as wide as the
/// fraction `doubt` of the misses.
pub(super) fn finish(
    stage: &CompiledPlan,
    spread: Exploration,
    seed: u64,
    doubt: f64,
) -> Prediction {
    let is_delivered = |rest: &(f64, FrameState)| rest.1.is_delivered(stage);
    let (settled, open): (Vec<_>, Vec<_>) = spread.rest.into_iter().partition(is_delivered);
    let mut fate = Draws(SplitMix64::seed_from_u64(seed));
    let mut sent = spread.sent;
    let settled = Strata::new(settled);
    if settled.weight > 0.0 {
        settled.draw(stage, DRAWS_MIN, &mut fate).add_to(&mut sent);
    }
    let open = Strata::new(open);
    let (low, high) = (spread.delivered, 1.0 - spread.lost);
    if open.weight <= EXACT {
        return Prediction {
            reliability: low,
            low,
            high: high.max(low),
            sends: sent.sends,
            cost: sent.cost,
            method: Method::Exact,
        };
    }
    let mut drawn = open.draw(stage, DRAWS_MIN, &mut fate);
    let needed = drawn.needed(WIDTH.max(doubt * (1.0 - low - drawn.delivered())));
    if needed > DRAWS_MIN {
        drawn = open.draw(stage, needed, &mut fate);
    }
    drawn.add_to(&mut sent);
    let reliability = low + drawn.delivered();
    let off = drawn.deviation() * DEVIATIONS;
    Prediction {
        reliability,
        low: low.max(reliability - off),
        high: high.min(reliability + off).max(reliability),
        sends: sent.sends,
        cost: sent.cost,
        method: Method::Strata,
    }
}

/// Frame states with their probabilities, and the sum of these.
#[derive(Debug)]
struct Strata {
    courses: Vec<(f64, FrameState)>,
    weight: f64,
}

/// The outcome of a sample.
#[derive(Clone, Copy, Debug)]
struct Drawn {
    weight: f64,
    draws: usize,
    in_time: usize,
    sent: Sent,
}

impl Strata {
    fn new(courses: Vec<(f64, FrameState)>) -> Self {
        let weight = courses.iter().map(|course| course.0).sum();
        Self { courses, weight }
    }

    /// Draws from each stratum in proportion to its weight.
    fn draw(&self, stage: &CompiledPlan, draws: usize, fate: &mut Draws) -> Drawn {
        let mut sample = Drawn {
            weight: self.weight,
            draws,
            in_time: 0,
            sent: Sent::default(),
        };
        let step = self.weight / draws as f64;
        let mut course = FrameState::default();
        let (mut stratum, mut end) = (0, self.courses[0].0);
        for draw in 0..draws {
            let point = (draw as f64 + 0.5) * step;
            while point > end && stratum + 1 < self.courses.len() {
                stratum += 1;
                end += self.courses[stratum].0;
            }
            course.clone_from(&self.courses[stratum].1);
            while course.next_ms().is_some() {
                course.step(stage, fate, &mut sample.sent);
            }
            sample.in_time += usize::from(course.is_delivered(stage));
        }
        sample
    }
}

impl Drawn {
    fn share(&self) -> f64 {
        self.in_time as f64 / self.draws as f64
    }

    fn delivered(&self) -> f64 {
        self.weight * self.share()
    }

    /// Upper bound of the standard deviation of [`Drawn::delivered`]. Stratification only reduces
    /// it.
    fn deviation(&self) -> f64 {
        // Add one success and one failure, or a proportion of 0 or 1 would have no variance.
        let draws = self.draws as f64 + 2.0;
        let share = (self.in_time as f64 + 1.0) / draws;
        self.weight * (share * (1.0 - share) / draws).sqrt()
    }

    fn needed(&self, width: f64) -> usize {
        let times = 2.0 * DEVIATIONS * self.deviation() / width;
        let needed = self.draws as f64 * times * times;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the value is clamped to a range that fits"
        )]
        let needed = needed.clamp(DRAWS_MIN as f64, DRAWS_MAX as f64) as usize;
        needed
    }

    fn add_to(&self, sent: &mut Sent) {
        let each = self.weight / self.draws as f64;
        sent.sends += each * self.sent.sends;
        sent.cost += each * self.sent.cost;
    }
}

/// A generator with one word per draw and no setup cost.
#[derive(Debug)]
struct Draws(SplitMix64);

impl Randomness for Draws {
    fn happens(&mut self, chance: f64) -> bool {
        if chance <= 0.0 || chance >= 1.0 {
            return chance >= 1.0;
        }
        self.0.random::<f64>() < chance
    }
}
