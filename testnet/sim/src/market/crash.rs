//! Agents die in the middle of trades, and others take their posts.
//!
//! A log of trades does not tell what became of those that were torn. So who holds what is read
//! from the books, which are the leases of the nodes: of a dead agent's cell they stand.

use std::time::Duration;

use opus_core::Seed;
use opus_market::exchange::Config;
use rand::{RngExt, seq::index};
use serde::{Deserialize, Serialize};

use super::{
    Ran, Shock, World,
    outcome::Outcome,
    stage::{Stage, best, differing, part, reached},
};
use crate::market::exchange::Weather;

/// Rounds until another node has the post.
const VACANT_ROUNDS: u32 = 3;
/// Agents look for trades in this part of a round.
const BUSY_MS: std::ops::Range<u64> = 350..650;

/// Agents that die while a crowd is served.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Crash {
    /// Share of all agents.
    pub share: f64,
    /// Rounds from their death on.
    pub rounds: u32,
}

impl Crash {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(0.0..1.0).contains(&self.share) {
            return Err(("share", "is not below 1"));
        }
        if !(VACANT_ROUNDS..=10_000).contains(&self.rounds) {
            return Err(("rounds", "is not within 3 and 10,000"));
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
        let mut rng = seed.derive("crash", 0).rng();
        let (mut held, _) = best(&instance);
        let crowd = Shock {
            crowd_cells: 2,
            crowd_times: 10.0,
            ..Shock::default()
        };
        crowd.strike(&mut instance, &mut held, &mut rng);
        let (_, top) = best(&instance);
        let mut stage = Stage::new(&instance, &held, top, &Config::default(), weather);
        let begun = stage.network.now() + Duration::from_millis(rng.random_range(BUSY_MS));
        stage.network.run_until(begun);

        let cells = instance.cells.len();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a share of the cells"
        )]
        let count = (self.share * cells as f64).ceil() as usize;
        let dead = index::sample(&mut rng, cells, count).into_vec();
        let mut leases = stage.network.books();
        leases.retain(|(_, cell, _)| dead.contains(cell));
        for &at in &dead {
            stage.network.crash(at);
        }
        let (mut utility, mut oversold) = (Vec::new(), 0);
        for round in 0..self.rounds {
            if round == VACANT_ROUNDS {
                leases.clear();
                for &at in &dead {
                    stage.network.succeed(at, &stage.scene);
                }
            }
            let mut books = stage.network.books();
            books.extend(&leases);
            utility.push(stage.worth(books));
            oversold += stage.round(|_| {});
        }
        stage.network.finish();
        utility.push(stage.worth(stage.network.books()));
        out.start = Some(part(utility[0], top));
        out.rounds_to_99 = reached(&utility, top, 0.99);
        out.rounds_to_999 = reached(&utility, top, 0.999);
        out.end = utility.last().map(|&end| part(end, top));
        out.oversold = Some(oversold);
        out.crashes = Some(count as u64);
        out.torn = Some(stage.network.torn() as u64);
        let differ = differing(&stage.network);
        (out.leases_lost, out.ledger_error) = (Some(differ), Some(differ));
        let mut ran = Ran::default();
        ran.count(&stage, self.rounds);
        ran
    }
}
