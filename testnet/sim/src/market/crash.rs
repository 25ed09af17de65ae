//! Crashes agents in the middle of trades and lets other nodes take over their roles.
//!
//! The trade log does not show the result of interrupted trades, so holdings are read from the
//! cells' books instead. The books mirror the nodes' leases, which survive the crash of an agent.

use std::time::Duration;

use opus_core::Seed;
use opus_market::exchange::Config;
use rand::{RngExt, seq::index};
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, RunTotals, Shock,
    outcome::Outcome,
    phase::{TradingPhase, disputed_slots, fraction, reached, solve},
};
use crate::{
    kind::{ScenarioError, below_one, within},
    market::exchange::ExchangeConditions,
};

/// Rounds until another node takes over the agent role.
const VACANT_ROUNDS: u32 = 3;
/// The part of a round in which agents search for trades.
const BUSY_MS: std::ops::Range<u64> = 350..650;

/// Settings of the trial that crashes agents during a flash crowd.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Crash {
    /// Fraction of agents that crash.
    pub share: f64,
    /// Rounds to run after the crash.
    pub rounds: u32,
}

impl Crash {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        below_one("share", self.share)?;
        within("rounds", self.rounds, VACANT_ROUNDS..=10_000)
    }

    pub(super) fn run(
        &self,
        world: &MarketWorld,
        seed: Seed,
        conditions: ExchangeConditions,
        out: &mut Outcome,
    ) -> RunTotals {
        let mut instance = world.draw(seed);
        let mut rng = seed.derive("crash", 0).rng();
        let (mut held, _) = solve(&instance);
        let crowd = Shock {
            crowd_cells: 2,
            crowd_times: 10.0,
            ..Shock::default()
        };
        crowd.apply(&mut instance, &mut held, &mut rng);
        let (_, top) = solve(&instance);
        let mut phase = TradingPhase::new(&instance, &held, top, &Config::default(), conditions);
        let begun = phase.network.now() + Duration::from_millis(rng.random_range(BUSY_MS));
        phase.network.run_until(begun);

        let cells = instance.cells.len();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a fraction of the cell count"
        )]
        let count = (self.share * cells as f64).ceil() as usize;
        let dead = index::sample(&mut rng, cells, count).into_vec();
        let mut leases = phase.network.books();
        leases.retain(|(_, cell, _)| dead.contains(cell));
        for &at in &dead {
            phase.network.crash(at);
        }
        let (mut utility, mut oversold) = (Vec::new(), 0);
        for round in 0..self.rounds {
            if round == VACANT_ROUNDS {
                leases.clear();
                for &at in &dead {
                    phase.network.replace_agent(at, &phase.scene);
                }
            }
            let mut books = phase.network.books();
            books.extend(&leases);
            utility.push(phase.worth(books));
            oversold += phase.round(|_| {});
        }
        phase.network.finish();
        utility.push(phase.worth(phase.network.books()));
        out.start = Some(fraction(utility[0], top));
        out.rounds_to_99 = reached(&utility, top, 0.99);
        out.rounds_to_999 = reached(&utility, top, 0.999);
        out.end = utility.last().map(|&end| fraction(end, top));
        out.oversold = Some(oversold);
        out.crashes = Some(count as u64);
        out.torn = Some(phase.network.torn() as u64);
        let differ = disputed_slots(&phase.network);
        (out.leases_lost, out.ledger_error) = (Some(differ), Some(differ));
        let mut totals = RunTotals::default();
        totals.count(&phase, self.rounds);
        totals
    }
}
