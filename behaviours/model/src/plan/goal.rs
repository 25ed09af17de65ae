//! The goal of a plan and its miss budget.

/// Fraction of the allowed misses that a plan may use. The margin covers optimistic estimates.
const BUDGET: f64 = 0.9;

/// Minimum miss budget. Smaller miss rates cannot be measured.
const BUDGET_MIN: f64 = 1e-7;

/// Fraction of the gain over the best path that is kept if the target is unattainable.
pub(super) const GAIN: f64 = 0.99;

/// The requirements for a plan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Goal {
    /// Fraction of the frames that must arrive in time, 0 to 1.
    pub target: f64,
    /// Whether nodes await acknowledgements and retransmit.
    pub recovery: bool,
}

/// The miss budget: the fraction of frames that a plan for `goal` may miss.
pub(crate) fn budget(goal: Goal) -> f64 {
    (BUDGET * (1.0 - goal.target)).max(BUDGET_MIN)
}
