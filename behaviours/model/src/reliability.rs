//! Two-terminal reliability under a deadline.
//!
//! [`reliability`] is the probability that some path of working links is fast enough, without
//! retransmissions. Over all links, it is the maximum that flooding can attain. Over the links of a
//! plan, it is the plan's reliability.

mod arrivals;
mod bounds;
mod interval;
mod reduce;
mod scenarios;
mod strata;
mod surest;
#[cfg(test)]
mod tests;

pub use self::bounds::Bounds;
use self::{
    interval::{draws_for, interval},
    reduce::Reduced,
    scenarios::{BLOCK_SCENARIOS, Fixed, Scenarios},
    strata::Strata,
};
use crate::network::{Flow, Network};

/// Maximum number of uncertain variables for full enumeration. 2^18 states take about a
/// millisecond.
const ENUMERATED_MAX: usize = 18;

/// Probability that an exact result may leave undecided: a tenth of its promised error.
const REST_MAX: f64 = 1e-10;

/// Maximum partial paths examined during stratification: 30 ms for 50 nodes and 200 links.
const LABELS_MAX: usize = 50_000;

/// Minimum number of sampled scenarios. They take less time than stratification.
const SCENARIOS_MIN: usize = 65_536;

/// Sampling parameters for results that cannot be exact.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampling {
    /// Equal seeds give equal answers.
    pub seed: u64,
    /// Minimum number of scenarios, rounded up to a multiple of 4,096.
    pub scenarios_min: usize,
    /// Probability that the truth is between `low` and `high`; above 0, below 1.
    pub confidence: f64,
    /// Maximum of `high - low`, which determines the number of scenarios; above 0.
    pub width_max: f64,
}

impl Default for Sampling {
    /// Seed 0, confidence .999, width .004.
    fn default() -> Self {
        Self {
            seed: 0,
            scenarios_min: 0,
            confidence: 0.999,
            width_max: 0.004,
        }
    }
}

/// The method behind an estimate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Enumeration of all relevant states; accurate to 1e-9.
    Exact,
    /// Enumeration of the most probable states, and sampling of the rest.
    Strata,
}

/// A probability with its confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    /// The method used.
    pub method: Method,
    /// The probability that a frame arrives in time.
    pub reliability: f64,
    /// Lower end of the confidence interval.
    pub low: f64,
    /// Upper end of the confidence interval.
    pub high: f64,
    /// Confidence level; 1 for an exact result.
    pub confidence: f64,
    /// Bounds that hold with certainty.
    pub bounds: Bounds,
    /// Number of sampled scenarios.
    pub scenarios: usize,
}

/// The probability that a frame of the flow is in time if it goes over all links of the network.
///
/// Panics if the flow's ends are out of range, its deadline is NaN, or `sampling` is invalid.
/// Source: Opus 3.4.
pub fn reliability(network: &Network, flow: Flow, sampling: Sampling) -> Estimate {
    reliability_over(network, 0..network.links().len(), flow, sampling)
}

/// As [`reliability`], if frames go over some links only.
///
/// `links` are distinct indices.
pub fn reliability_over(
    network: &Network,
    links: impl IntoIterator<Item = usize>,
    flow: Flow,
    sampling: Sampling,
) -> Estimate {
    assert!(
        flow.source.max(flow.destination) < network.nodes() && !flow.deadline_ms.is_nan(),
        "invalid flow for {} nodes: {flow:?}",
        network.nodes()
    );
    if flow.source == flow.destination {
        return exactly(
            1.0,
            Bounds {
                low: 1.0,
                high: 1.0,
            },
        );
    }
    let mut reduced = Reduced::new(network, links, flow);
    let bounds = bounds::bounds(&reduced);
    reduced.reduce();
    let mut worlds = Scenarios::new(&reduced);
    if reduced.variables().len() <= ENUMERATED_MAX {
        return exactly(worlds.enumerate(), bounds);
    }
    let strata = Strata::new(&reduced, REST_MAX, LABELS_MAX);
    if strata.rest() <= REST_MAX {
        return exactly(strata.on_time + strata.rest() / 2.0, bounds);
    }
    drawn(&mut worlds, &strata, bounds, sampling)
}

fn exactly(reliability: f64, bounds: Bounds) -> Estimate {
    Estimate {
        method: Method::Exact,
        reliability,
        low: reliability,
        high: reliability,
        confidence: 1.0,
        bounds,
        scenarios: 0,
    }
}

fn drawn(
    worlds: &mut Scenarios<'_>,
    strata: &Strata,
    bounds: Bounds,
    sampling: Sampling,
) -> Estimate {
    let Sampling {
        seed,
        scenarios_min,
        confidence,
        width_max,
    } = sampling;
    let alpha = 1.0 - confidence;
    let rest = strata.rest();
    let needed = usize::try_from(draws_for(width_max / rest, alpha)).unwrap_or(usize::MAX);
    let scenarios = needed.max(scenarios_min).max(SCENARIOS_MIN);
    let blocks = scenarios.div_ceil(BLOCK_SCENARIOS);
    let mut fixed = Fixed::default();
    let mut hits = 0;
    for block in 0..blocks {
        strata.fix(seed, block, blocks, &mut fixed);
        hits += arrivals::count(&worlds.draw(seed, block, &fixed));
    }
    let scenarios = blocks * BLOCK_SCENARIOS;
    let interval = interval(hits, scenarios as u64, alpha);
    let with = |share: f64| (strata.on_time + rest * share).clamp(bounds.low, bounds.high);
    Estimate {
        method: Method::Strata,
        reliability: with(hits as f64 / scenarios as f64),
        low: with(*interval.start()),
        high: with(*interval.end()),
        confidence,
        bounds,
        scenarios,
    }
}
