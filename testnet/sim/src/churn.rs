//! Seeded schedules of crashes and joins for churn scenarios.
//!
//! The number of crashes follows from the rate, and their times are uniform in the window. This is
//! a Poisson process conditioned on its mean count, which needs no logarithm. Each crash hits a
//! running node, which later rejoins as a new incarnation. Equal seeds give equal schedules.
//!
//! Limits: all nodes behave alike, and session lengths lack the heavy tail of real deployments.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Rng, Seed, Time};
use rand::RngExt;
use thiserror::Error;

/// Maximum crashes per schedule. This is far beyond any scenario and takes 64 MB.
pub const CRASHES_MAX: usize = 1 << 20;

/// Parameters of a churn schedule.
#[derive(Clone, Debug, PartialEq)]
pub struct Churn {
    /// Start of the window for crashes.
    pub from: Time,
    /// End of the window, exclusive. Nodes that are down at this time still rejoin.
    pub until: Time,
    /// Crashes per minute as a fraction of all nodes.
    pub crashes_per_min: f64,
    /// Minimum and maximum downtime, sampled uniformly.
    pub down: (Duration, Duration),
    /// Fraction of crashes that are power failures, which peers detect only by timeout.
    pub silent: f64,
    /// Minimum number of running nodes. A crash that would go below it is skipped.
    pub up_min: usize,
}

/// One entry of a churn schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChurnEvent {
    /// The node crashes, as with the driver's `crash`.
    Crash {
        /// Node index.
        node: usize,
        /// Whether peers detect the crash only by timeout.
        silent: bool,
    },
    /// The node restarts.
    Join {
        /// Node index.
        node: usize,
    },
}

/// Invalid churn parameters.
#[derive(Clone, Debug, PartialEq, Error)]
#[error("{0}")]
pub struct BadChurn(&'static str);

impl Churn {
    /// Returns the schedule for `nodes` nodes in time order. Errors: [`BadChurn`].
    pub fn schedule(&self, nodes: usize, seed: Seed) -> Result<Vec<(Time, ChurnEvent)>, BadChurn> {
        let crashes = self.crashes(nodes)?;
        let mut rng = seed.derive("churn", 0).rng();
        let mut draft = ScheduleBuilder::new(nodes);
        let mut moments: Vec<Time> = (0..crashes).map(|_| self.random_time(&mut rng)).collect();
        moments.sort_unstable();
        for at in moments {
            draft.join_until(at);
            draft.crash(at, self, &mut rng);
        }
        draft.join_until(Time::MAX);
        Ok(draft.rows)
    }

    fn random_time(&self, rng: &mut Rng) -> Time {
        Time(rng.random_range(self.from.0..self.until.0))
    }

    /// Validates the parameters and returns the number of crashes.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked to be within 0 and CRASHES_MAX"
    )]
    fn crashes(&self, nodes: usize) -> Result<usize, BadChurn> {
        let minutes = self.until.since(self.from).as_secs_f64() / 60.0;
        let crashes = (self.crashes_per_min * nodes as f64 * minutes).round();
        // Written so that NaN fails.
        if !(0.0..=CRASHES_MAX as f64).contains(&crashes) {
            return Err(BadChurn("the number of crashes must be between 0 and 2^20"));
        }
        if !(0.0..=1.0).contains(&self.silent) {
            return Err(BadChurn(
                "the fraction of silent crashes must be between 0 and 1",
            ));
        }
        if self.from >= self.until || self.down.0 > self.down.1 {
            return Err(BadChurn("a range ends before it begins"));
        }
        Ok(crashes as usize)
    }
}

struct ScheduleBuilder {
    rows: Vec<(Time, ChurnEvent)>,
    /// Running nodes, in arbitrary order.
    candidates: Vec<usize>,
    /// Pending joins as (time, node).
    joins: BTreeSet<(Time, usize)>,
}

impl ScheduleBuilder {
    fn new(nodes: usize) -> Self {
        Self {
            rows: Vec::new(),
            candidates: (0..nodes).collect(),
            joins: BTreeSet::new(),
        }
    }

    fn join_until(&mut self, until: Time) {
        while let Some(&(at, node)) = self.joins.first() {
            if at > until {
                return;
            }
            self.joins.pop_first();
            self.rows.push((at, ChurnEvent::Join { node }));
            self.candidates.push(node);
        }
    }

    fn crash(&mut self, at: Time, churn: &Churn, rng: &mut Rng) {
        if self.candidates.len() <= churn.up_min {
            return;
        }
        let node = self
            .candidates
            .swap_remove(rng.random_range(0..self.candidates.len()));
        let silent = rng.random_bool(churn.silent);
        self.rows.push((at, ChurnEvent::Crash { node, silent }));
        let (min, max) = churn.down;
        let down = min + max.saturating_sub(min).mul_f64(rng.random::<f64>());
        // The restart must come strictly after the crash.
        let down = down.max(Duration::from_micros(1));
        self.joins.insert((at + down, node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn churn() -> Churn {
        Churn {
            from: Time::from_secs(60),
            until: Time::from_secs(660),
            crashes_per_min: 0.1,
            down: (Duration::from_secs(5), Duration::from_secs(60)),
            silent: 0.25,
            up_min: 10,
        }
    }

    /// Replays a schedule. Returns the number of crashes, the number of silent crashes and the
    /// minimum number of running nodes.
    fn replay(churn: &Churn, rows: &[(Time, ChurnEvent)], nodes: usize) -> (usize, usize, usize) {
        let mut up = vec![true; nodes];
        let (mut crashes, mut quiet) = (0, 0);
        let mut min = nodes;
        assert!(rows.is_sorted_by_key(|row| row.0));
        for &(at, change) in rows {
            match change {
                ChurnEvent::Crash { node, silent } => {
                    assert!(up[node], "{node} at {at:?}");
                    assert!((churn.from..churn.until).contains(&at));
                    up[node] = false;
                    crashes += 1;
                    quiet += usize::from(silent);
                }
                ChurnEvent::Join { node } => {
                    assert!(!up[node], "{node} at {at:?}");
                    up[node] = true;
                }
            }
            min = min.min(up.iter().filter(|&&up| up).count());
        }
        assert!(up.iter().all(|&up| up), "all nodes must have rejoined");
        (crashes, quiet, min)
    }

    #[test]
    fn crashes_match_the_rate_and_all_nodes_rejoin() {
        let rows = churn().schedule(2_000, Seed::new(1)).unwrap();
        let (crashes, silent, _) = replay(&churn(), &rows, 2_000);
        assert_eq!(crashes, 2_000);
        // Four standard deviations of Binomial(2000, 0.25) are 77.
        assert!((423..=577).contains(&silent), "{silent}");
        assert_eq!(rows.len(), 4_000);
    }

    #[test]
    fn equal_seeds_give_equal_schedules() {
        let rows = |seed| churn().schedule(200, Seed::new(seed)).unwrap();
        assert_eq!(rows(1), rows(1));
        assert_ne!(rows(1), rows(2));
    }

    #[test]
    fn keeps_the_minimum_number_of_nodes_running() {
        let hard = Churn {
            crashes_per_min: 50.0,
            ..churn()
        };
        let rows = hard.schedule(40, Seed::new(3)).unwrap();
        let (crashes, _, min) = replay(&hard, &rows, 40);
        assert_eq!(min, 10);
        assert!(crashes > 500, "{crashes}");
    }

    #[test]
    fn rejects_invalid_parameters() {
        let good = churn();
        let bad = [
            Churn {
                crashes_per_min: f64::NAN,
                ..good.clone()
            },
            Churn {
                crashes_per_min: -1.0,
                ..good.clone()
            },
            Churn {
                crashes_per_min: 1e9,
                ..good.clone()
            },
            Churn {
                silent: 1.5,
                ..good.clone()
            },
            Churn {
                until: good.from,
                ..good.clone()
            },
            Churn {
                down: (good.down.1, good.down.0),
                ..good
            },
        ];
        for churn in bad {
            let refused = churn.schedule(200, Seed::new(1));
            assert!(matches!(refused, Err(BadChurn(_))), "{churn:?}");
        }
    }
}
