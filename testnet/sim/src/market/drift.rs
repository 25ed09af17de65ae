//! Demand never stands still: it drifts step by step, and the market follows at a price.

use opus_core::Seed;
use opus_market::{Money, exchange::Config};
use opus_model::money::micro;
use serde::{Deserialize, Serialize};

use super::{
    Ran, World,
    outcome::Outcome,
    stage::{Stage, best, part},
    world::skew,
};
use crate::market::exchange::Weather;

/// Steps of drifting demand.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drift {
    /// How often demand changes.
    pub steps: u32,
    /// Rounds between two changes.
    pub rounds: u32,
    /// How far the demand of each pair drifts in a step: the deviation of its logarithm.
    pub sigma: f64,
    /// What a trade must gain per slot.
    pub gain_min: f64,
}

impl Drift {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(1..=1_000).contains(&self.steps) || !(1..=1_000).contains(&self.rounds) {
            return Err(("steps or rounds", "is not within 1 and 1,000"));
        }
        if !(0.0..=1.0).contains(&self.sigma) || !(0.0..=1e3).contains(&self.gain_min) {
            return Err(("sigma or gain_min", "is not within 0 and 1, or 1,000"));
        }
        Ok(())
    }

    pub(super) fn run(
        &self,
        world: &World,
        seed: Seed,
        weather: Weather,
        out: &mut Outcome,
    ) -> Ran {
        let mut instance = world.draw(seed);
        let mut rng = seed.derive("drift", 0).rng();
        let (mut held, _) = best(&instance);
        let config = Config {
            gain_min: Money(micro(self.gain_min)),
            ..Config::default()
        };
        let (mut shares, mut moves, mut ran) = (Vec::new(), Vec::new(), Ran::default());
        let mut wrong = [0; 4];
        for _ in 0..self.steps {
            for region in &mut instance.regions {
                for demand in &mut region.demand {
                    *demand *= skew(self.sigma, &mut rng);
                }
            }
            let (_, top) = best(&instance);
            let mut stage = Stage::new(&instance, &held, top, &config, weather);
            let course = stage.run(self.rounds);
            shares.extend(course.utility.iter().skip(1).map(|&now| part(now, top)));
            moves.push(course.moves.iter().sum::<u64>());
            course.tell(&stage, out);
            let of_step = [
                out.drops,
                out.negative_trades,
                out.oversold,
                out.cert_violations,
            ];
            for (sum, of_step) in wrong.iter_mut().zip(of_step) {
                *sum += of_step.unwrap_or(0);
            }
            ran.add(&stage, &course);
            held = stage.held();
        }
        let [drops, negative, oversold, certificates] = wrong.map(Some);
        (out.drops, out.negative_trades) = (drops, negative);
        (out.oversold, out.cert_violations) = (oversold, certificates);
        out.mean = Some(shares.iter().sum::<f64>() / shares.len() as f64);
        out.moves = Some(moves.iter().sum());
        out.moves_per_step = moves.into_iter().max();
        ran
    }
}
