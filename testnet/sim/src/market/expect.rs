//! Expectations of a market scenario and their evaluation.

use serde::{Deserialize, Serialize};

use super::outcome::Outcome;

/// Bounds on the results. Absent bounds are not checked. A bound on an unmeasured value fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Expect {
    /// Maximum rounds to reach 99 % of the optimum.
    pub rounds_to_99_max: Option<f64>,
    /// Maximum median over all seeds of the rounds to reach 99 %.
    pub rounds_to_99_median_max: Option<f64>,
    /// Maximum rounds to reach 99.9 % of the optimum.
    pub rounds_to_999_max: Option<f64>,
    /// Maximum median over all seeds of the rounds to reach 99.9 %.
    pub rounds_to_999_median_max: Option<f64>,
    /// Minimum final fraction of the optimum.
    pub end_min: Option<f64>,
    /// Maximum number of rounds in which utility falls.
    pub drops_max: Option<f64>,
    /// Maximum number of trades that gain less than was verified.
    pub negative_trades_max: Option<f64>,
    /// Maximum number of incomplete trades per crashed agent.
    pub torn_per_crash_max: Option<f64>,
    /// Maximum optimality gap in the last certificate.
    pub cert_gap_max: Option<f64>,
    /// Maximum number of certificates with wrong bounds.
    pub cert_violations_max: Option<f64>,
    /// Maximum number of oversold cells observed.
    pub oversold_max: Option<f64>,
    /// Maximum number of missed floors.
    pub floor_misses_max: Option<f64>,
    /// Maximum number of late notices.
    pub notice_short_max: Option<f64>,
    /// Maximum number of ledger errors.
    pub ledger_error_max: Option<f64>,
    /// Maximum price announcements per cell and round.
    pub price_per_cell_round_max: Option<f64>,
    /// Maximum messages per moved slot.
    pub trade_per_move_max: Option<f64>,
    /// Maximum number of moves under constant input.
    pub calm_moves_max: Option<f64>,
    /// Maximum rounds until a new cell is in use.
    pub new_cell_rounds_max: Option<f64>,
    /// Minimum mean fraction of the optimum while demand changes.
    pub mean_min: Option<f64>,
    /// Maximum seconds to return to 99 % of the optimum after a crisis.
    pub recovery_s_max: Option<f64>,
    /// Maximum number of moves per demand change.
    pub moves_per_step_max: Option<f64>,
    /// Maximum number of slots on which cells and bidders disagree at the end.
    pub leases_lost_max: Option<f64>,
    /// Maximum rounds until each side of a partition reaches 99 % of its own optimum.
    pub side_rounds_to_99_max: Option<f64>,
    /// Minimum fraction of its own optimum that each side has when the partition ends.
    pub side_end_min: Option<f64>,
    /// Maximum relative gain from misreporting.
    pub surplus_max: Option<f64>,
    /// Maximum distance from the optimal split, in slots.
    pub slots_off_max: Option<f64>,
}

/// Selects a round count from an outcome.
type Rounds = fn(&Outcome) -> Option<u32>;

/// Collects the names of failed expectations.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    /// Checks an upper bound. An unmeasured value fails.
    fn at_most(&mut self, name: &str, bound: Option<f64>, got: Option<f64>) {
        if bound.is_some_and(|bound| got.is_none_or(|got| got > bound)) {
            self.0.push(name.to_owned());
        }
    }

    fn at_least(&mut self, name: &str, bound: Option<f64>, got: Option<f64>) {
        self.at_most(name, bound.map(|bound| -bound), got.map(|got| -got));
    }
}

impl Expect {
    /// Returns the names of the expectations that failed in one run.
    pub fn failed(&self, out: &Outcome) -> Vec<String> {
        let mut failed = Failures::default();
        let rounds = |rounds: Option<u32>| rounds.map(f64::from);
        let (most, end) = (self.rounds_to_99_max, out.rounds_to_99);
        failed.at_most("rounds_to_99", most, rounds(end));
        let (most, end) = (self.rounds_to_999_max, out.rounds_to_999);
        failed.at_most("rounds_to_999", most, rounds(end));
        let (most, new) = (self.new_cell_rounds_max, out.new_cell_rounds);
        failed.at_most("new_cell_rounds", most, rounds(new));
        failed.at_most("slots_off", self.slots_off_max, rounds(out.slots_off));
        failed.at_least("end", self.end_min, out.end);
        failed.at_least("mean", self.mean_min, out.mean);
        failed.at_most("cert_gap", self.cert_gap_max, out.cert_gap);
        failed.at_most("surplus", self.surplus_max, out.surplus);
        let (most, announced) = (self.price_per_cell_round_max, out.price_per_cell_round);
        failed.at_most("price_per_cell_round", most, announced);
        failed.at_most(
            "trade_per_move",
            self.trade_per_move_max,
            out.trade_per_move,
        );
        let (slowest, worst) = out.sides();
        failed.at_most("side_rounds_to_99", self.side_rounds_to_99_max, slowest);
        failed.at_least("side_end", self.side_end_min, worst);
        self.count(out, &mut failed);
        failed.0
    }

    fn count(&self, out: &Outcome, failed: &mut Failures) {
        let counts = [
            ("drops", self.drops_max, out.drops),
            (
                "negative_trades",
                self.negative_trades_max,
                out.negative_trades,
            ),
            (
                "cert_violations",
                self.cert_violations_max,
                out.cert_violations,
            ),
            ("oversold", self.oversold_max, out.oversold),
            ("floor_misses", self.floor_misses_max, out.floor_misses),
            ("notice_short", self.notice_short_max, out.notice_short),
            ("ledger_error", self.ledger_error_max, out.ledger_error),
            ("calm_moves", self.calm_moves_max, out.calm_moves),
            (
                "moves_per_step",
                self.moves_per_step_max,
                out.moves_per_step,
            ),
            ("recovery_s", self.recovery_s_max, out.recovery_s),
            ("leases_lost", self.leases_lost_max, out.leases_lost),
        ];
        for (name, most, count) in counts {
            failed.at_most(name, most, count.map(|count| count as f64));
        }
        let torn = out.torn.zip(out.crashes);
        let torn = torn.map(|(torn, crashes)| torn as f64 / crashes as f64);
        failed.at_most("torn", self.torn_per_crash_max, torn);
    }

    /// Returns the names of the failed expectations on medians over several runs.
    pub fn failed_of_all(&self, runs: &[Outcome]) -> Vec<&'static str> {
        let to_99: Rounds = |run| run.rounds_to_99;
        let to_999: Rounds = |run| run.rounds_to_999;
        let checks = [
            ("rounds_to_99_median", self.rounds_to_99_median_max, to_99),
            (
                "rounds_to_999_median",
                self.rounds_to_999_median_max,
                to_999,
            ),
        ];
        let fails = checks.into_iter().filter(|(_, bound, of)| {
            let mut rounds: Vec<u32> = runs.iter().map(|run| of(run).unwrap_or(u32::MAX)).collect();
            rounds.sort_unstable();
            let median = rounds.get(rounds.len() / 2).copied();
            bound.is_some_and(|bound| median.is_some_and(|median| f64::from(median) > bound))
        });
        fails.map(|(name, ..)| name).collect()
    }
}

impl Outcome {
    /// Returns the rounds of the slowest side (`None` if a side never converged) and the lowest
    /// final fraction.
    fn sides(&self) -> (Option<f64>, Option<f64>) {
        let sides = self.sides.as_deref().unwrap_or_default();
        let rounds: Option<Vec<u32>> = sides.iter().map(|side| side.rounds_to_99).collect();
        let slowest = rounds.unwrap_or_default().into_iter().max();
        let ends = sides.iter().map(|side| side.end);
        (slowest.map(f64::from), ends.min_by(f64::total_cmp))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_or_unmeasured_bound_fails() {
        let expect = Expect {
            rounds_to_99_max: Some(7.0),
            rounds_to_99_median_max: Some(3.0),
            end_min: Some(0.999),
            drops_max: Some(0.0),
            ..Expect::default()
        };
        let good = Outcome {
            rounds_to_99: Some(3),
            end: Some(0.999),
            drops: Some(0),
            ..Outcome::default()
        };
        assert_eq!(expect.failed(&good), Vec::<String>::new());
        let bad = Outcome {
            rounds_to_99: Some(8),
            end: Some(0.9989),
            drops: None,
            ..good.clone()
        };
        assert_eq!(expect.failed(&bad), ["rounds_to_99", "end", "drops"]);
        let runs = [bad.clone(), good.clone(), good];
        assert_eq!(expect.failed_of_all(&runs), Vec::<&str>::new());
        assert_eq!(expect.failed_of_all(&[bad]), ["rounds_to_99_median"]);
    }
}
