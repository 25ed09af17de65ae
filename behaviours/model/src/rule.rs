//! The standard rule by which nodes forward the frames of a planned flow, and its predicted
//! outcome.
//!
//! *remaining(v)* is the minimum delay from v to the destination over all links. A link *fits* at
//! time t if t + its delay + remaining(its head) <= deadline. The *rto* of a link is 1.06 times its
//! round-trip time, plus 1.5 ms.
//!
//! 1. On its first copy, v tries its hot links in plan order. It skips a link that does not fit or
//!    leads to the frame's sender. An eager link always sends. A lazy link sends if it is the first
//!    to send, or if it would not fit at t + rto(first link).
//! 2. Later copies are not forwarded; their sender is known to hold the frame.
//! 3. If the plan has a standby entry for v, even an empty one, v awaits an acknowledgement for rto
//!    after each send. It then uses the first standby link that is untried, fits and leads to no
//!    known holder. Failing that, it retransmits once over the same link, if that fits.
//! 4. A v without hot links uses its first usable standby link.
//!
//! An outage of a link or shared-risk group affects every send of a frame; loss affects each send
//! independently. An acknowledgement is subject to the outages and loss of the reverse link, and
//! always arrives if there is no such link.
//!
//! [`predict`] explores all states of a frame, and merges states with the same future. States that
//! are too improbable to explore are sampled, as strata with exact weights.
//!
//! Weaknesses: delays are constant, and a relay that runs out of options does not notify upstream
//! nodes.
//!
//! Source: Opus 3.4, restricted flooding.

mod compiled;
mod explore;
mod frame_state;
mod sample;
#[cfg(test)]
pub(crate) mod tests;

use self::{
    compiled::CompiledPlan,
    explore::{Explorer, Precision},
};
use crate::{
    flow::{Mode, Plan, Reach},
    reliability::{Method, Sampling, reliability_over},
};

/// The predicted performance of a plan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Prediction {
    /// Fraction of the frames that reach the destination in time.
    pub reliability: f64,
    /// Lower bound of the reliability.
    pub low: f64,
    /// Upper bound of the reliability.
    pub high: f64,
    /// Expected sends per frame, over all links.
    pub sends: f64,
    /// Expected cost of these sends.
    pub cost: f64,
    /// The method used.
    pub method: Method,
}

/// A result counts as exact if the unexplored states have at most this probability.
const EXACT: f64 = 1e-9;
/// Allowed sampling error for plans without recovery, as a fraction of the misses.
const DOUBT: f64 = 0.1;
/// Minimum width of the confidence interval for such plans.
const WIDTH_MIN: f64 = 2e-5;

/// Predicts the performance of `plan` for the flow of `reach`.
///
/// `high - low` is at most 0.001, and far below the miss rate of a reliable plan. Deterministic for
/// a given `seed`. Panics if the plan contains an unknown link or node.
pub fn predict(reach: &Reach<'_>, plan: &Plan, seed: u64) -> Prediction {
    predict_within(reach, plan, seed, 0.0)
}

/// Like [`predict`], but `high - low` may reach a tenth of the misses. A plan over poor links then
/// takes thousands of draws instead of millions.
pub(crate) fn predict_roughly(reach: &Reach<'_>, plan: &Plan) -> Prediction {
    predict_within(reach, plan, 0, DOUBT)
}

fn predict_within(reach: &Reach<'_>, plan: &Plan, seed: u64, doubt: f64) -> Prediction {
    let stage = CompiledPlan::new(reach, plan);
    let spread = Explorer::default().spread(&stage, Precision::FINE, true);
    let prediction = sample::finish(&stage, spread, seed, doubt);
    let is_eager = plan.hot.iter().all(|hot| hot.mode == Mode::Eager);
    if prediction.method == Method::Exact || !is_eager || !plan.standby.is_empty() {
        return prediction;
    }
    by_links(reach, plan, seed, doubt, prediction)
}

/// Without lazy links or recovery, a frame is in time if any path is. Network reliability estimates
/// that more precisely than sampling frames.
fn by_links(
    reach: &Reach<'_>,
    plan: &Plan,
    seed: u64,
    doubt: f64,
    drawn: Prediction,
) -> Prediction {
    let misses = 1.0 - drawn.reliability;
    let sampling = Sampling {
        seed,
        width_max: (DOUBT * misses).clamp(WIDTH_MIN, sample::WIDTH.max(doubt * misses)),
        ..Sampling::default()
    };
    let links = plan.hot.iter().map(|hot| hot.link);
    let estimate = reliability_over(reach.network, links, reach.flow, sampling);
    Prediction {
        reliability: estimate.reliability,
        low: estimate.low,
        high: estimate.high,
        method: estimate.method,
        ..drawn
    }
}

/// A fast, approximate prediction for use during the plan search.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct QuickPrediction {
    /// Lower bound of the fraction of frames in time.
    pub(crate) low: f64,
    /// Cost of the sends.
    pub(crate) cost: f64,
    /// Events evaluated.
    pub(crate) events: usize,
}

/// Computes fast predictions, reusing its allocations.
#[derive(Debug, Default)]
pub(crate) struct QuickPredictor(Explorer);

impl QuickPredictor {
    /// Explores only probable states. The undecided ones have a total probability of about `doubt`.
    pub(crate) fn glance(&mut self, reach: &Reach<'_>, plan: &Plan, doubt: f64) -> QuickPrediction {
        let stage = CompiledPlan::new(reach, plan);
        let grain = Precision {
            undecided: doubt / 50.0,
            delivered: 1e-3,
            events_max: 20_000,
        };
        let spread = self.0.spread(&stage, grain, false);
        QuickPrediction {
            low: spread.delivered,
            cost: spread.sent.cost,
            events: spread.events,
        }
    }
}
