//! Crashes agents in the middle of trades and lets other nodes take over their roles.
//!
//! The trade log does not show the result of interrupted trades, so holdings are read from the
//! cells' books instead. The books mirror the nodes' leases, which survive the crash of an agent.

use std::time::Duration;

use rand::{RngExt, seq::index};
use serde::{Deserialize, Serialize};

use super::{
    MarketWorld, Shock, TrialRun,
    phase::{disputed_slots, fraction, reached, solve},
};
use crate::{
    kind::{ScenarioError, below_one, within},
    rounding::to_count,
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

    pub(super) fn run(&self, world: &MarketWorld, run: &mut TrialRun) {
        let mut instance = world.draw(run.seed);
        let mut rng = run.seed.derive("crash", 0).rng();
        let (mut held, _) = solve(&instance);
        Shock::flash_crowd().apply(&mut instance, &mut held, &mut rng);
        let (_, top) = solve(&instance);
        let mut phase = run.phase(&instance, &held, top);
        let begun = phase.network.now() + Duration::from_millis(rng.random_range(BUSY_MS));
        phase.network.run_until(begun);

        let cells = instance.cells.len();
        let count = to_count((self.share * cells as f64).ceil());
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
            oversold += phase.round();
        }
        phase.network.finish();
        utility.push(phase.worth(phase.network.books()));
        run.out.start = Some(fraction(utility[0], top));
        run.out.rounds_to_99 = reached(&utility, top, 0.99);
        run.out.rounds_to_999 = reached(&utility, top, 0.999);
        run.out.end = utility.last().map(|&end| fraction(end, top));
        run.out.oversold = Some(oversold);
        run.out.crashes = Some(count as u64);
        run.out.torn = Some(phase.network.torn() as u64);
        let differ = disputed_slots(&phase.network);
        (run.out.leases_lost, run.out.ledger_error) = (Some(differ), Some(differ));
        run.totals.count(&phase, self.rounds);
    }
}
