//! Measures the convergence time and the work that follow a change of the knob.

use std::time::Duration;

use opus_core::Time;
use opus_stack::OverlayNode;

use crate::{
    driver::Driver,
    outcome::KnobChange,
    tree::{ReportedPositions, TreeMetrics},
};

/// Period after a knob change in which work is counted: six ticks.
const COUNTED: Duration = Duration::from_secs(30);

/// Cumulative work of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effort {
    /// Parent switches per node.
    moves: Vec<u32>,
    /// Delay measurements by node.
    probes: Vec<u64>,
}

/// All knob changes of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Turns {
    over: Vec<KnobChange>,
    last: Option<CurrentTurn>,
}

/// The most recent knob change, which is still being measured.
#[derive(Clone, Debug)]
struct CurrentTurn {
    at: Time,
    alpha: f64,
    before: Effort,
    /// Cumulative work at the end of the counting period.
    after: Option<Effort>,
    settled: Option<Time>,
}

impl Effort {
    pub(super) fn of(driver: &Driver<OverlayNode>, claims: &ReportedPositions) -> Self {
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

    /// Returns the mean parent switches and probes per node since `before`. The difference
    /// saturates at zero, because a restart resets a node's counter.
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
    /// Records a knob change to `alpha`. `effort` is the cumulative work up to now.
    pub(super) fn begin(&mut self, at: Time, alpha: f64, effort: Effort) {
        self.over = self.all(&effort);
        self.last = Some(CurrentTurn {
            at,
            alpha,
            before: effort,
            after: None,
            settled: None,
        });
    }

    /// Whether a member may still exceed the most recent bound.
    pub(super) fn awaited(&self) -> bool {
        self.last
            .as_ref()
            .is_some_and(|last| last.settled.is_none())
    }

    /// Checks whether all members know the new bound and satisfy it. Returns true if they do not
    /// yet.
    pub(super) fn watch(
        &mut self,
        now: Time,
        claims: &ReportedPositions,
        truth: &TreeMetrics,
    ) -> bool {
        let Some(last) = self.last.as_mut().filter(|last| last.settled.is_none()) else {
            return false;
        };
        let is_current = |knob_milli: u32| (f64::from(knob_milli) / 1e3 - last.alpha).abs() < 1e-6;
        let all = claims
            .iter()
            .flatten()
            .all(|claim| is_current(claim.alpha_milli));
        if all && truth.violators == 0 && truth.unattached == 0 {
            last.settled = Some(now);
        }
        last.settled.is_none()
    }

    /// Ends the counting period when it expires. Called once per second.
    pub(super) fn observe(&mut self, now: Time, effort: impl FnOnce() -> Effort) {
        if let Some(last) = &mut self.last
            && last.after.is_none()
            && last.at + COUNTED <= now
        {
            last.after = Some(effort());
        }
    }

    /// Returns all knob changes, with the last one measured up to now.
    pub(super) fn all(&self, effort: &Effort) -> Vec<KnobChange> {
        let seconds = |time: Time| time.as_micros() as f64 / 1e6;
        let last = self.last.iter().map(|last| {
            let after = last.after.as_ref().unwrap_or(effort);
            let (moves, probes) = after.since(&last.before);
            KnobChange {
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

/// Returns the largest value, or `None` if `turns` is empty or any value is missing.
pub(super) fn worst(
    turns: &[KnobChange],
    value: impl Fn(&KnobChange) -> Option<f64>,
) -> Option<f64> {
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
    fn counts_work_until_next_change_or_thirty_seconds() {
        let mut turns = Turns::default();
        turns.begin(Time::from_secs(10), 1.1, effort([1, 1], [5, 5]));
        turns.begin(Time::from_secs(20), 2.0, effort([2, 1], [9, 5]));
        let all = turns.all(&effort([0, 4], [9, 15]));
        let counted: Vec<_> = all.iter().map(|turn| (turn.moves, turn.probes)).collect();
        assert_eq!(counted, [(0.5, 2.0), (1.5, 5.0)]);
        assert!(turns.awaited());
        turns.observe(Time::from_secs(50), || effort([3, 1], [9, 5]));
        turns.observe(Time::from_secs(51), || effort([9, 9], [99, 99]));
        let last = turns.all(&effort([9, 9], [99, 99]))[1];
        assert!((last.moves - 0.5).abs() < 1e-9 && last.probes < 1e-9);
    }

    #[test]
    fn unsettled_change_has_no_worst_time() {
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
