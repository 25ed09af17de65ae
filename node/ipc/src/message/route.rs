//! `route.*` and `app.report`: service resolution and load reports.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::app::appref;
use crate::body::{bodies, maybe_num, num};

/// Maximum replicas per reply.
pub const NODES_MAX: u64 = 8;
/// Valid range of a report's period, ms.
const PERIOD_MS: std::ops::RangeInclusive<u64> = 100..=60_000;
/// Maximum buckets in a latency histogram.
const STEPS_MAX: usize = 64;

/// `route.resolve`: returns the replicas that should receive a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteResolve {
    /// `name.owner`, or `name` when no other owner has it.
    pub app: String,
    /// Maximum number of replicas, 1 to 8. Defaults to 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n: Option<u64>,
    /// Peer id of a node near the client. Defaults to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
}

/// `route.watch`: streams the result of `route.resolve` whenever it changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteWatch {
    /// See [`RouteResolve::app`].
    pub app: String,
    /// See [`RouteResolve::n`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n: Option<u64>,
    /// See [`RouteResolve::near`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
}

/// One replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RouteNode {
    /// Peer id of its node.
    pub node: String,
    /// Its addresses: `IP:PORT` for TCP, `udp:IP:PORT` for UDP.
    pub at: Vec<String>,
    /// Fraction of clients that it should receive, 0 to 1.
    #[serde(with = "num")]
    pub weight: f64,
    /// Human-readable reason.
    pub why: String,
}

/// Result of `route.resolve`, and item of `route.watch`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Routes {
    /// The replicas in the order to try, which is a weighted random order.
    pub nodes: Vec<RouteNode>,
    /// Time for which the result may be cached, ms.
    pub valid_ms: u64,
}

/// `app.report`: a program's recent load, sent every 1 to 10 s.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppReport {
    /// From `app.attach`.
    pub att: u64,
    /// Length of the reporting period, ms.
    pub period_ms: u64,
    /// Requests served in the period.
    pub served: u64,
    /// Requests served on time.
    pub in_time: u64,
    /// Latency histogram with ascending, non-cumulative buckets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hist: Option<Vec<Step>>,
    /// Utilisation, 0 to 1.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub load: Option<f64>,
}

/// One histogram bucket.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step(
    /// Upper bound, ms.
    #[serde(with = "num")]
    pub f64,
    /// Number of requests.
    pub u64,
);

bodies!(
    RouteResolve => resolve,
    RouteWatch => watch,
    Routes,
    AppReport => report,
);

fn resolve(params: &RouteResolve) -> Result<(), Malformed> {
    count(params.n)?;
    appref(&params.app)
}

fn watch(params: &RouteWatch) -> Result<(), Malformed> {
    count(params.n)?;
    appref(&params.app)
}

fn count(n: Option<u64>) -> Result<(), Malformed> {
    if n.is_some_and(|n| !(1..=NODES_MAX).contains(&n)) {
        return Err(Malformed::Invalid("n is from 1 to 8"));
    }
    Ok(())
}

fn report(params: &AppReport) -> Result<(), Malformed> {
    if !PERIOD_MS.contains(&params.period_ms) {
        return Err(Malformed::Invalid("period_ms is from 100 to 60000"));
    }
    if params.in_time > params.served {
        return Err(Malformed::Invalid("in_time is a part of served"));
    }
    if params.load.is_some_and(|load| !(0.0..=1.0).contains(&load)) {
        return Err(Malformed::Invalid("load is from 0 to 1"));
    }
    let steps = params.hist.as_deref().unwrap_or_default();
    let rises = steps.windows(2).all(|pair| pair[0].0 < pair[1].0);
    if steps.len() > STEPS_MAX || !rises {
        return Err(Malformed::Invalid("hist has at most 64 steps, rising"));
    }
    Ok(())
}
