//! `opus-plan reliability`: computes the probability of on-time delivery when flooding all links.
//!
//! Each link is used once, without retransmissions, so no choice of paths can do better. The JSON
//! keys and their order are stable.
//!
//! Source: Opus 3.4.

use std::{fmt::Write, path::PathBuf};

use clap::Args;
use opus_model::{Estimate, Method};
use serde::Serialize;

use crate::{
    graph::{self, FlowQuery, GraphArgs, GraphError},
    output::{self, Figure},
};

/// Options of `reliability`.
#[derive(Args, Debug)]
pub(crate) struct ReliabilityArgs {
    #[command(flatten)]
    graph: GraphArgs,
    /// Write the result as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The JSON form of the estimate.
#[derive(Debug, Serialize)]
struct EstimateJson {
    format: &'static str,
    method: &'static str,
    reliability: Figure,
    low: Figure,
    high: Figure,
    confidence: Figure,
    bounds: AnswerBounds,
    scenarios: usize,
    seed: u64,
}

#[derive(Debug, Serialize)]
struct AnswerBounds {
    low: Figure,
    high: Figure,
}

/// A query and its estimate.
#[derive(Debug)]
pub(crate) struct Estimated {
    query: FlowQuery,
    estimate: Estimate,
    seed: u64,
}

/// Reads the graph and estimates the reliability.
pub(crate) fn answer(args: &ReliabilityArgs) -> Result<Estimated, GraphError> {
    let query = graph::read(&args.graph)?;
    let sampling = args.graph.sampling();
    Ok(Estimated {
        estimate: opus_model::reliability(&query.network, query.flow, sampling),
        seed: sampling.seed,
        query,
    })
}

/// Writes the result to the requested outputs.
pub(crate) fn write(args: &ReliabilityArgs, estimated: &Estimated) -> anyhow::Result<()> {
    let answer = EstimateJson::new(&estimated.estimate, estimated.seed);
    output::write(args.json.as_deref(), &answer, || text(estimated))
}

impl EstimateJson {
    fn new(estimate: &Estimate, seed: u64) -> Self {
        Self {
            format: "opus-reliability/1",
            method: method_name(estimate.method),
            reliability: Figure(estimate.reliability),
            low: Figure(estimate.low),
            high: Figure(estimate.high),
            confidence: Figure(estimate.confidence),
            bounds: AnswerBounds {
                low: Figure(not_above(estimate.bounds.low)),
                high: Figure(1.0 - not_above(1.0 - estimate.bounds.high)),
            },
            scenarios: estimate.scenarios,
            seed,
        }
    }
}

pub(crate) fn method_name(method: Method) -> &'static str {
    match method {
        Method::Exact => "exact",
        Method::Strata => "strata",
    }
}

/// Rounds down to ten decimals, so that a bound remains valid. Tolerates floating-point error.
fn not_above(probability: f64) -> f64 {
    (probability * 1e10 + 1e-3).floor() / 1e10
}

/// Formats the estimate as text.
fn text(estimated: &Estimated) -> String {
    let Estimated {
        query, estimate, ..
    } = estimated;
    let flow = query.flow;
    let within = if flow.deadline_ms.is_finite() {
        format!("within {} ms", flow.deadline_ms)
    } else {
        "without a deadline".to_owned()
    };
    let mut text = format!(
        "Frames from node {} to node {} {within}, over {} links at once\n\n",
        flow.source,
        flow.destination,
        query.links.len(),
    );
    let mut row = |name: &str, figure: f64, remark: &str| {
        let padding = if remark.is_empty() { "" } else { "  " };
        writeln!(text, "  {name:<24}{figure:>14.10}{padding}{remark}")
            .expect("writing into a string cannot fail");
    };
    let source = match estimate.method {
        Method::Exact => "exact".to_owned(),
        Method::Strata => format!("from {} sampled scenarios", estimate.scenarios),
    };
    row("on time", estimate.reliability, &source);
    if estimate.method != Method::Exact {
        let sure = format!("with confidence {}", estimate.confidence);
        row("at least", estimate.low, &sure);
        row("at most", estimate.high, &sure);
    }
    row("late or lost", 1.0 - estimate.reliability, "");
    row("most reliable path", estimate.bounds.low, "lower bound");
    row("most likely cut", estimate.bounds.high, "upper bound");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_round_outward_but_ignore_float_error() {
        let is = |probability: f64, rounded: f64| {
            assert!(
                (not_above(probability) - rounded).abs() < 1e-15,
                "{probability}"
            );
        };
        is(0.97 * 0.97 * 0.99, 0.931_491);
        is(0.123_456_789_09, 0.123_456_789_0);
        is(0.123_456_789_01, 0.123_456_789_0);
        is(1.0, 1.0);
        is(0.0, 0.0);
    }
}
