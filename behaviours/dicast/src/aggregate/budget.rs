//! Accuracy budgets: from a key's tolerance to the width of each sender's filter.
//!
//! Half of a key's tolerance is reserved for the downward path. There each change costs every node
//! a message, whereas upward it rides on a heartbeat. The rest is split among the levels by their
//! number of senders, and within a cluster by each child's volatility. The closed forms minimise
//! reports for random walks: the sum over a subtree varies with the square root of its size, and a
//! walk with step `s` leaves a filter of width `w` at the rate `(s/w)^2`.
//!
//! Roots come from `libm` and are rounded to `f32`, and widths round down. All platforms therefore
//! agree, and no budget is exceeded.
//!
//! Source: Opus 3.3 (a target for each level); Olston, Jiang, Widom 2003; Jain et al. 2007, "STAR".

use super::{
    float::{floor32, round32},
    key::{Adds, Function, KeySpec, LEVELS_MAX, Mode, Tolerance},
};

/// Fraction of the tolerance reserved for the downward path.
pub const DOWN_SHARE: f64 = 0.5;
/// STAR's rule: a child whose width is below this fraction of its step reports with every heartbeat
/// anyway, so its width goes to the other children.
const WIDTH_MIN: f64 = 0.8;
/// Step assumed for a constant child, to avoid division by zero.
const STEP_MIN: f32 = 1e-6;

/// A key's budget, divided among the levels.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Split {
    /// Mean filter width per sender for each level, leaves first, in the unit of the error bound.
    /// Zero for a level without senders or filters.
    pub widths: [f32; LEVELS_MAX],
    /// Width of the downward filter, in the unit of the value.
    pub down: f32,
}

/// Splits a key's tolerance over levels.
///
/// `mass` is the divisor of the result: the count, or the total weight for a weighted mean. Sums
/// and extremes ignore it. `senders` is the number of senders per level, leaves first; excess
/// levels are ignored.
pub fn split(spec: &KeySpec, mass: f64, senders: &[u64]) -> Split {
    let unit = match spec.function {
        Function::Mean | Function::WeightedMean | Function::Variance | Function::Quantiles => mass,
        Function::Sum | Function::Distinct | Function::Min | Function::Max | Function::TopK(_) => {
            1.0
        }
        Function::Count => 0.0,
    };
    // The downward filter applies to values, which are ranks for a distribution.
    let unit_down = match spec.function {
        Function::Quantiles => mass,
        Function::Count => 0.0,
        Function::Sum
        | Function::Mean
        | Function::WeightedMean
        | Function::Variance
        | Function::Min
        | Function::Max
        | Function::TopK(_)
        | Function::Distinct => 1.0,
    };
    let first = usize::from(spec.exact_in_cluster);
    let mut count = [0.0; LEVELS_MAX];
    for (level, n) in senders.iter().enumerate().take(LEVELS_MAX).skip(first) {
        count[level] = *n as f64;
    }
    let up = unit * (1.0 - DOWN_SHARE);
    let (widths, eps) = match spec.tolerance {
        Tolerance::Total(eps) => {
            let eps = f64::from(eps);
            (over_levels(eps * up, &count, spec), eps)
        }
        Tolerance::PerLevel(levels) => {
            let mut widths = [0.0; LEVELS_MAX];
            for (level, eps) in levels.iter().enumerate().filter(|it| count[it.0] > 0.0) {
                let mut only = [0.0; LEVELS_MAX];
                only[level] = count[level];
                widths[level] = over_levels(f64::from(*eps) * up, &only, spec)[level];
            }
            (widths, levels.iter().map(|eps| f64::from(*eps)).sum())
        }
    };
    Split {
        widths: widths.map(floor32),
        down: floor32(eps * unit_down * DOWN_SHARE),
    }
}

/// Returns the widths that give a total error of `up` over all levels with senders.
fn over_levels(up: f64, count: &[f64; LEVELS_MAX], spec: &KeySpec) -> [f64; LEVELS_MAX] {
    // (relative width of a level, its contribution to the total)
    let form = |n: f64| match (spec.adds(), spec.mode) {
        // sum of n w <= up, steps ~ n^(-1/2)
        (Adds::OverSenders, Mode::Hard) => (1.0 / cube_root(n), n / cube_root(n)),
        // sum of n w^2 / 3 <= (up / 3)^2
        (Adds::OverSenders, Mode::Statistical) => (1.0 / square_root(square_root(n)), 0.0),
        // sum of w <= up over one path, equal steps
        (Adds::AlongPath, _) => (cube_root(n), cube_root(n)),
        (Adds::Nowhere, _) => (0.0, 0.0),
    };
    let used = || count.iter().filter(|n| **n > 0.0);
    let scale = match (spec.adds(), spec.mode) {
        (Adds::OverSenders, Mode::Statistical) => {
            up / square_root(3.0 * used().map(|n| square_root(*n)).sum::<f64>())
        }
        _ => up / used().map(|n| form(*n).1).sum::<f64>(),
    };
    count.map(|n| {
        let width = if n > 0.0 { scale * form(n).0 } else { 0.0 };
        if width.is_finite() { width } else { 0.0 }
    })
}

/// Splits a cluster's budget among its children, so that the widths add up to `budget` at most.
///
/// `budget` is in the unit of the error bound. `steps` is each child's change per heartbeat, as
/// measured by `Slots::steps`. A child that would report with every heartbeat anyway gets 0.
pub fn within_cluster(budget: f64, steps: &[f32]) -> Vec<f32> {
    let moved = |step: f32| if step > STEP_MIN { step } else { STEP_MIN };
    let shares: Vec<f64> = steps
        .iter()
        .map(|step| {
            let root = cube_root(f64::from(moved(*step)));
            root * root
        })
        .collect();
    // The most volatile child comes first: it has the smallest width relative to its step, and
    // excluding it may lift the others above their threshold.
    let mut order: Vec<usize> = (0..steps.len()).collect();
    order.sort_by(|a, b| steps[*b].total_cmp(&steps[*a]).then(a.cmp(b)));
    let mut widths = vec![0.0; steps.len()];
    for first in 0..order.len() {
        let rest = &order[first..];
        let total: f64 = rest.iter().map(|child| shares[*child]).sum();
        let scale = budget.max(0.0) / total;
        let restless = order[first];
        if scale * shares[restless] >= WIDTH_MIN * f64::from(steps[restless]) {
            for child in rest {
                widths[*child] = floor32(scale * shares[*child]);
            }
            break;
        }
    }
    widths
}

/// Splits a maximum age among the levels. Returns how long a change within the filter may wait at
/// each level, in the unit of `age`; the sum is at most `age`. Waits of `t ~ N^(1/2)` minimise the
/// number of reports.
pub fn waits(age: f64, senders: &[u64]) -> [f32; LEVELS_MAX] {
    let shares = WaitShares::new(senders);
    std::array::from_fn(|level| shares.wait(age, level).unwrap_or(0.0))
}

/// The part of [`waits`] that is the same for all keys.
pub(crate) struct WaitShares {
    roots: [f64; LEVELS_MAX],
    total: f64,
}

impl WaitShares {
    pub(crate) fn new(senders: &[u64]) -> Self {
        let mut roots = [0.0; LEVELS_MAX];
        for (root, &n) in roots.iter_mut().zip(senders).filter(|(_, n)| **n > 0) {
            *root = square_root(n as f64);
        }
        let total = roots.iter().sum();
        Self { roots, total }
    }

    /// Returns the entry of [`waits`] with the index `level`.
    pub(crate) fn wait(&self, age: f64, level: usize) -> Option<f32> {
        let root = self.roots.get(level)?;
        let any = self.total > 0.0;
        Some(if any {
            floor32(age * root / self.total)
        } else {
            0.0
        })
    }
}

fn cube_root(x: f64) -> f64 {
    f64::from(round32(libm::cbrt(x)))
}

fn square_root(x: f64) -> f64 {
    f64::from(round32(libm::sqrt(x)))
}

#[cfg(test)]
mod tests;
