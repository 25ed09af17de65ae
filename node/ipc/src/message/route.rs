//! `route.*`, `tunnel.open` and `app.report`: reaching the replicas of a service, and their load.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::app::{Proto, appref};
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
    /// `name.owner`, or a local name.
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

/// `app.report`: an [`AppReport`], a change of readiness, or both.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "ReportMap", into = "ReportMap")]
#[non_exhaustive]
pub struct ReportParams {
    /// From `app.attach`.
    pub att: u64,
    /// Feature `ports`: whether the replica accepts new clients. It does until it reports false.
    pub ready: Option<bool>,
    /// The work of the last period. It may be absent only with `ready`.
    pub work: Option<AppReport>,
    /// Feature `shares`: the indices of the replica's ports that take no new clients.
    pub down: Option<Vec<usize>>,
}

impl ReportParams {
    /// Returns a report of readiness alone.
    pub fn ready(att: u64, ready: bool) -> Self {
        Self {
            att,
            ready: Some(ready),
            work: None,
            down: None,
        }
    }
}

impl From<AppReport> for ReportParams {
    fn from(work: AppReport) -> Self {
        Self {
            att: work.att,
            ready: None,
            work: Some(work),
            down: None,
        }
    }
}

/// Result of `app.report`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Reported {
    /// Feature `ports`: the number of clients that the node has connected to this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<u64>,
}

impl Reported {
    /// Returns the result for a replica with `clients` open connections.
    pub fn new(clients: u64) -> Self {
        Self {
            clients: Some(clients),
        }
    }
}

/// `tunnel.open`, feature `tunnel`: connects to a replica. After the reply, the connection carries
/// [blocks](crate::tunnel).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelOpen {
    /// `name.owner`, or a local name.
    pub app: String,
    /// The port that clients request. Defaults to the replica's first port of the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Defaults to TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proto: Option<Proto>,
}

/// Result of `tunnel.open`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelOpened {
    /// `name.owner`.
    pub app: String,
    /// Peer id of the replica's node.
    pub node: String,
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
    ReportParams => report_params,
    TunnelOpen => tunnel,
    Reported,
    TunnelOpened,
);

/// A [`ReportParams`] as one flat map.
#[derive(Clone, Serialize, Deserialize)]
struct ReportMap {
    att: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    period_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    served: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    in_time: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hist: Option<Vec<Step>>,
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    load: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ready: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    down: Option<Vec<usize>>,
}

impl From<ReportParams> for ReportMap {
    fn from(
        ReportParams {
            att,
            ready,
            work,
            down,
        }: ReportParams,
    ) -> Self {
        Self {
            att,
            period_ms: work.as_ref().map(|work| work.period_ms),
            served: work.as_ref().map(|work| work.served),
            in_time: work.as_ref().map(|work| work.in_time),
            load: work.as_ref().and_then(|work| work.load),
            hist: work.and_then(|work| work.hist),
            ready,
            down,
        }
    }
}

impl TryFrom<ReportMap> for ReportParams {
    type Error = &'static str;

    fn try_from(map: ReportMap) -> Result<Self, Self::Error> {
        let work = match (map.period_ms, map.served, map.in_time) {
            (Some(period_ms), Some(served), Some(in_time)) => Some(AppReport {
                att: map.att,
                period_ms,
                served,
                in_time,
                hist: map.hist,
                load: map.load,
            }),
            (None, None, None) if map.ready.is_some() => None,
            _ => return Err("a report has period_ms, served and in_time, or only ready"),
        };
        Ok(Self {
            att: map.att,
            ready: map.ready,
            work,
            down: map.down,
        })
    }
}

fn report_params(params: &ReportParams) -> Result<(), Malformed> {
    if params
        .down
        .as_ref()
        .is_some_and(|it| it.len() > super::app::PORTS_MAX)
    {
        return Err(Malformed::Invalid("down has at most 16 ports"));
    }
    params.work.as_ref().map_or(Ok(()), report)
}

pub(super) fn tunnel(params: &TunnelOpen) -> Result<(), Malformed> {
    if params.port == Some(0) {
        return Err(Malformed::Invalid("port is from 1 to 65535"));
    }
    appref(&params.app)
}

fn resolve(params: &RouteResolve) -> Result<(), Malformed> {
    count(params.n)?;
    appref(&params.app)
}

fn watch(params: &RouteWatch) -> Result<(), Malformed> {
    count(params.n)?;
    appref(&params.app)
}

pub(super) fn count(n: Option<u64>) -> Result<(), Malformed> {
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
