//! Measures how closely the market tracks drifting demand, and how many moves that takes.

use opus_market::{Money, exchange::Config};
use opus_model::money::micro;
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, TrialRun,
    phase::{TradingPhase, fraction, solve},
    world::log_normal,
};
use crate::kind::{ScenarioError, within};

/// Settings of the drift trial.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drift {
    /// Number of demand changes.
    pub steps: u32,
    /// Rounds between two changes.
    pub rounds: u32,
    /// Standard deviation of the change in each bidder's log demand per step.
    pub sigma: f64,
    /// Minimum gain per slot for a trade.
    pub gain_min: f64,
}

impl Drift {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("steps", self.steps, 1..=1_000)?;
        within("rounds", self.rounds, 1..=1_000)?;
        within("sigma", self.sigma, 0.0..=1.0)?;
        within("gain_min", self.gain_min, 0.0..=1e3)
    }

    pub(super) fn run(&self, world: &MarketWorld, run: &mut TrialRun) {
        let mut instance = world.draw(run.seed);
        let mut rng = run.seed.derive("drift", 0).rng();
        let (mut held, _) = solve(&instance);
        let config = Config {
            gain_min: Money(micro(self.gain_min)),
            ..Config::default()
        };
        let (mut shares, mut moves) = (Vec::new(), Vec::new());
        let mut wrong = [0; 4];
        for _ in 0..self.steps {
            for region in &mut instance.regions {
                for demand in &mut region.demand {
                    *demand *= log_normal(self.sigma, &mut rng);
                }
            }
            let (_, top) = solve(&instance);
            let mut phase = TradingPhase::new(&instance, &held, top, &config, run.conditions);
            let result = phase.run(self.rounds);
            shares.extend(result.utility.iter().skip(1).map(|&now| fraction(now, top)));
            moves.push(result.moves.iter().sum::<u64>());
            result.write_to(&phase, &mut run.out);
            let of_step = [
                run.out.drops,
                run.out.negative_trades,
                run.out.oversold,
                run.out.cert_violations,
            ];
            for (sum, of_step) in wrong.iter_mut().zip(of_step) {
                *sum += of_step.unwrap_or(0);
            }
            run.totals.add(&phase, &result);
            held = phase.held();
        }
        let [drops, negative, oversold, certificates] = wrong.map(Some);
        (run.out.drops, run.out.negative_trades) = (drops, negative);
        (run.out.oversold, run.out.cert_violations) = (oversold, certificates);
        run.out.mean = Some(shares.iter().sum::<f64>() / shares.len() as f64);
        run.out.moves = Some(moves.iter().sum());
        run.out.moves_per_step = moves.into_iter().max();
    }
}
