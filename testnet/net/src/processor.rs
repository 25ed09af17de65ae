//! A processor that a node shares with busy programs, as turns and the waits between them.

use std::time::Duration;

use opus_core::{Rng, Seed, Time};
use rand::RngExt;

/// A time slice of Linux's scheduler.
const TURN: Duration = Duration::from_millis(3);

/// The times at which a node runs.
#[derive(Debug)]
pub struct Processor {
    /// Busy programs on the node's core. With 0, the node always runs.
    pub rivals: u32,
    /// The start of the current or the next turn.
    turn_at: Time,
    rng: Rng,
}

impl Processor {
    /// A processor without rivals.
    pub fn new(seed: Seed) -> Self {
        Self {
            rivals: 0,
            turn_at: Time::ZERO,
            rng: seed.rng(),
        }
    }

    /// The first time from `now` on at which the node runs. `now` must not decrease.
    ///
    /// Between two of its turns, each rival has one turn on average.
    pub fn runs_at(&mut self, now: Time) -> Time {
        if self.rivals == 0 {
            self.turn_at = now;
        }
        while self.turn_at + TURN <= now {
            self.turn_at = self.turn_at + TURN * (1 + self.rng.random_range(0..=2 * self.rivals));
        }
        self.turn_at.max(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_gets_its_fair_share_of_the_time() {
        for (rivals, share) in [(0, 1.0), (1, 0.5), (5, 1.0 / 6.0)] {
            let mut processor = Processor::new(Seed::new(1));
            processor.rivals = rivals;

            let times = (0..60_000).map(Time::from_millis);
            let running = times.filter(|&now| processor.runs_at(now) == now).count();
            assert!((running as f64 / 60e3 - share).abs() < 0.02, "{rivals}");
        }
    }
}
