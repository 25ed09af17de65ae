//! Checks every live node's aggregates against the oracle.

use std::time::Duration;

use opus_dicast::{
    Scope,
    aggregate::{AggregateAnswer, KeyId, Value},
};
use opus_stack::DicastNode;

use super::{Monitor, PAST_MAX, Workload};
use crate::{
    dicast::{
        HistorySample, LOAD,
        history::median_and_p99,
        oracle::{Oracle, Participation},
        workload::RANGE,
    },
    driver::Driver,
    hierarchy::read_machines,
};

/// Statistics of the load aggregates in one second.
#[derive(Default)]
struct AnswerStats {
    ages: Vec<f64>,
    halves: Vec<f64>,
    errors: Vec<f64>,
    /// Largest distance from the range that the honest nodes alone could produce.
    shift: f64,
}

impl Monitor {
    pub(super) fn check_answers(
        &mut self,
        driver: &Driver<DicastNode>,
        second: u64,
        workload: &Workload,
        sample: &mut HistorySample,
    ) {
        let steady = self.scenario.is_steady(second);
        let alive = driver.hosts().count();
        let sum: f64 = driver.hosts().map(|(node, _)| workload.load(node)).sum();
        let truth = sum / alive.max(1) as f64;
        let eps = f64::from(self.scenario.eps);
        let mut seen = AnswerStats::default();
        let mut honest = steady.then(|| self.honest(workload)).flatten();
        let answers = answers(driver);
        for side in self.sides() {
            let mut oracle = Oracle::new(&workload.past, self.parts_of(side));
            for (node, load, members) in &answers {
                // Aggregates at a misreporting node carry no guarantee.
                if self.misreporters[*node] || !self.is_on(side, *node) {
                    continue;
                }
                if let Some(answer) = load {
                    self.out.answer_samples += 1;
                    self.out.bound_violations += u64::from(!is_valid_mean(&mut oracle, answer));
                    seen.ages.push(answer.age.as_secs_f64());
                    seen.halves.push((answer.hi - answer.lo) / 2.0 / eps);
                    if let Value::Number(value) = answer.value {
                        seen.errors.push((value - truth).abs() / eps);
                        if let Some(honest) = &mut honest {
                            seen.shift = seen.shift.max(shift(honest, value, answer));
                        }
                    }
                }
                if let Some(answer) = members {
                    self.out.answer_samples += 1;
                    self.out.count_violations += u64::from(!is_valid_count(&mut oracle, answer));
                }
            }
        }
        if steady {
            for &half in &seen.halves {
                self.half_widths.add(half);
            }
            for &error in &seen.errors {
                self.errors.add(error);
            }
            self.measure_shift(seen.shift, alive);
        }
        sample.age_s = median_and_p99(&mut seen.ages);
        sample.half_width_over_eps = median_and_p99(&mut seen.halves);
        sample.error_over_eps = median_and_p99(&mut seen.errors);
    }

    /// Records the shift of the mean, relative to the shift possible with values inside the range.
    fn measure_shift(&mut self, max: f64, alive: usize) {
        let misreporters = self
            .misreporters
            .iter()
            .filter(|&&is_misreporter| is_misreporter)
            .count();
        if misreporters == 0 {
            return;
        }
        let could = misreporters as f64 * (RANGE.1 - RANGE.0) / alive.max(1) as f64;
        let shift = (max - f64::from(self.scenario.eps)).max(0.0) / could;
        let before = self.out.shift_over_ranges.unwrap_or(0.0);
        self.out.shift_over_ranges = Some(before.max(shift));
    }

    /// Returns an oracle over the honest nodes only, or `None` if all nodes are honest.
    fn honest<'a>(&self, workload: &'a Workload) -> Option<Oracle<'a>> {
        if !self.misreporters.contains(&true) {
            return None;
        }
        let absent = |part: &Participation| Participation {
            member_s: part.member_s.filter(|_| !part.misreports),
            gone_s: if part.misreports {
                u64::MAX
            } else {
                part.gone_s
            },
            ..*part
        };
        let parts = self.parts.iter().map(absent).collect();
        Some(Oracle::new(&workload.past, parts))
    }

    /// Returns the sides to check separately. Without a partition, `None` stands for the whole
    /// network.
    fn sides(&self) -> Vec<Option<bool>> {
        match &self.cut {
            Some(cut) if !cut.over => vec![Some(false), Some(true)],
            Some(_) | None => vec![None],
        }
    }

    fn is_on(&self, side: Option<bool>, node: usize) -> bool {
        let cut = self.cut.as_ref();
        side.is_none_or(|side| cut.is_none_or(|cut| cut.sides[node] == side))
    }

    fn parts_of(&self, side: Option<bool>) -> Vec<Participation> {
        let parts = self.parts.iter().enumerate();
        let of = |(node, part): (usize, &Participation)| Participation {
            here: self.is_on(side, node),
            ..*part
        };
        parts.map(of).collect()
    }
}

/// Returns each running node with its aggregates of the load and of the member count.
fn answers(
    driver: &Driver<DicastNode>,
) -> Vec<(usize, Option<AggregateAnswer>, Option<AggregateAnswer>)> {
    let nodes: Vec<usize> = driver.hosts().map(|(node, _)| node).collect();
    read_machines(driver, &nodes, |node, dicast, now| {
        let view = |key| dicast.view(now, key, Scope::Root);
        (node, view(LOAD), view(KeyId::MEMBERS))
    })
}

/// Returns the distance of `value` from the means that honest nodes had within the aggregate's age.
fn shift(honest: &mut Oracle<'_>, value: f64, answer: &AggregateAnswer) -> f64 {
    let (min, max) = honest.mean(whole_seconds(answer.age), 0, 0);
    (value - max).max(min - value)
}

fn is_valid_mean(oracle: &mut Oracle<'_>, answer: &AggregateAnswer) -> bool {
    let seconds = whole_seconds(answer.age);
    let (min, max) = oracle.mean(seconds, answer.missing_max, answer.double_max);
    answer.lo <= max + 1e-9 && answer.hi >= min - 1e-9
}

fn is_valid_count(oracle: &mut Oracle<'_>, answer: &AggregateAnswer) -> bool {
    let seconds = whole_seconds(answer.age);
    let (min, max) = oracle.count(seconds, answer.missing_max, answer.double_max);
    answer.lo <= max && answer.hi >= min
}

/// Rounds an age up to whole seconds, which is the number of past values that it covers.
fn whole_seconds(age: Duration) -> u64 {
    let micros = age.as_micros();
    let seconds = u64::try_from(micros.div_ceil(1_000_000)).unwrap_or(u64::MAX);
    seconds.clamp(1, PAST_MAX as u64)
}
