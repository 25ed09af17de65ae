//! Turns of the knob: how long until all are within the new bound, and what that takes.

use std::time::Duration;

use opus_core::Time;
use opus_stack::OverlayNode;

use crate::{
    driver::Driver,
    outcome::Turn,
    tree::{Claims, Truth},
};

/// What nodes do is counted for so long after a turn: six ticks.
const COUNTED: Duration = Duration::from_secs(30);

/// What nodes have done so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effort {
    /// Changes of parent by node.
    moves: Vec<u32>,
    /// Delay measurements by node.
    probes: Vec<u64>,
}

/// All turns of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Turns {
    over: Vec<Turn>,
    last: Option<Last>,
}

/// The turn whose consequences are looked at.
#[derive(Clone, Debug)]
struct Last {
    at: Time,
    alpha: f64,
    before: Effort,
    /// At the end of what is counted.
    after: Option<Effort>,
    settled: Option<Time>,
}

impl Effort {
    pub(super) fn of(driver: &Driver<OverlayNode>, claims: &Claims) -> Self {
        let moves = claims
            .iter()
            .map(|claim| claim.as_ref().map_or(0, |claim| claim.moves));
        Self {
            moves: moves.collect(),
            probes: (0..claims.len())
                .map(|node| driver.tallies_of(node).probes)
                .collect(),
        }
    }

    /// Moves and probes of the mean node since `before`. A node that started anew since counts
    /// nothing that it did before.
    fn since(&self, before: &Self) -> (f64, f64) {
        let nodes = self.moves.len().max(1) as f64;
        let moves = self.moves.iter().zip(&before.moves);
        let moves: u32 = moves.map(|(now, before)| now.saturating_sub(*before)).sum();
        let probes = self.probes.iter().zip(&before.probes);
        let probes: u64 = probes
            .map(|(now, before)| now.saturating_sub(*before))
            .sum();
        (f64::from(moves) / nodes, probes as f64 / nodes)
    }
}

impl Turns {
    /// The knob is turned to `alpha`; `effort` is what nodes have done before.
    pub(super) fn begin(&mut self, at: Time, alpha: f64, effort: Effort) {
        self.over = self.all(&effort);
        self.last = Some(Last {
            at,
            alpha,
            before: effort,
            after: None,
            settled: None,
        });
    }

    /// Whether somebody may still be over the bound of the last turn.
    pub(super) fn awaited(&self) -> bool {
        self.last
            .as_ref()
            .is_some_and(|last| last.settled.is_none())
    }

    /// Looks whether all have heard of the knob and are within its bound. True: not yet.
    pub(super) fn watch(&mut self, now: Time, claims: &Claims, truth: &Truth) -> bool {
        let Some(last) = self.last.as_mut().filter(|last| last.settled.is_none()) else {
            return false;
        };
        let heard = |knob_milli: u32| (f64::from(knob_milli) / 1e3 - last.alpha).abs() < 1e-6;
        let all = claims
            .iter()
            .flatten()
            .all(|claim| heard(claim.alpha_milli));
        if all && truth.violators == 0 && truth.unattached == 0 {
            last.settled = Some(now);
        }
        last.settled.is_none()
    }

    /// The look of each second: ends the count when it is time.
    pub(super) fn look(&mut self, now: Time, effort: impl FnOnce() -> Effort) {
        if let Some(last) = &mut self.last
            && last.after.is_none()
            && last.at + COUNTED <= now
        {
            last.after = Some(effort());
        }
    }

    /// All turns, the last one up to here.
    pub(super) fn all(&self, effort: &Effort) -> Vec<Turn> {
        let seconds = |time: Time| time.as_micros() as f64 / 1e6;
        let last = self.last.iter().map(|last| {
            let after = last.after.as_ref().unwrap_or(effort);
            let (moves, probes) = after.since(&last.before);
            Turn {
                at_s: seconds(last.at),
                alpha: last.alpha,
                settled_s: last.settled.map(|at| seconds(at) - seconds(last.at)),
                moves,
                probes,
            }
        });
        self.over.iter().copied().chain(last).collect()
    }
}

/// The largest value; none if one turn has none, or there was no turn.
pub(super) fn worst(turns: &[Turn], value: impl Fn(&Turn) -> Option<f64>) -> Option<f64> {
    let values: Option<Vec<f64>> = turns.iter().map(value).collect();
    values?.into_iter().reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn effort(moves: [u32; 2], probes: [u64; 2]) -> Effort {
        Effort {
            moves: moves.to_vec(),
            probes: probes.to_vec(),
        }
    }

    #[test]
    fn each_turn_counts_what_was_done_until_the_next_or_for_thirty_seconds() {
        let mut turns = Turns::default();
        turns.begin(Time::from_secs(10), 1.1, effort([1, 1], [5, 5]));
        turns.begin(Time::from_secs(20), 2.0, effort([2, 1], [9, 5]));
        let all = turns.all(&effort([0, 4], [9, 15]));
        let counted: Vec<_> = all.iter().map(|turn| (turn.moves, turn.probes)).collect();
        assert_eq!(counted, [(0.5, 2.0), (1.5, 5.0)]);
        assert!(turns.awaited());
        turns.look(Time::from_secs(50), || effort([3, 1], [9, 5]));
        turns.look(Time::from_secs(51), || effort([9, 9], [99, 99]));
        let last = turns.all(&effort([9, 9], [99, 99]))[1];
        assert!((last.moves - 0.5).abs() < 1e-9 && last.probes < 1e-9);
    }

    #[test]
    fn a_turn_that_never_settles_leaves_no_worst_time() {
        let mut turns = Turns::default();
        assert_eq!(
            worst(&turns.all(&Effort::default()), |turn| turn.settled_s),
            None
        );
        turns.begin(Time::from_secs(10), 1.1, Effort::default());
        let all = turns.all(&Effort::default());
        assert_eq!(worst(&all, |turn| turn.settled_s), None);
        assert_eq!(worst(&all, |turn| Some(turn.alpha)), Some(1.1));
    }
}
