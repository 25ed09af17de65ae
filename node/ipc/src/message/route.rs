//! `tunnel.open` and `app.report`: reaching the replicas of a service, and their load.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::{
    app::{Proto, appref},
    attach::PERMIT_MAX,
};
use crate::body::{bodies, maybe_num, num};

/// Maximum replicas per reply.
pub const NODES_MAX: u64 = 8;
/// Valid range of a report's period, ms.
const PERIOD_MS: std::ops::RangeInclusive<u64> = 100..=60_000;
/// Maximum buckets in a latency histogram.
const STEPS_MAX: usize = 64;
/// Maximum bytes of a DNS name, with its final dot.
const HOST_BYTES_MAX: usize = 254;

/// The feature of [`TunnelParams::https`]. Only the socket of a hosted process has it.
pub const OUTBOUND_FEATURE: &str = "outbound";

/// A program's recent load, reported every 1 to 10 s.
#[derive(Clone, Debug, PartialEq)]
pub struct WorkReport {
    /// Length of the reporting period, ms.
    pub period_ms: u64,
    /// Requests served in the period.
    pub served: u64,
    /// Requests served on time.
    pub in_time: u64,
    /// Latency histogram with ascending, non-cumulative buckets.
    pub hist: Option<Vec<Step>>,
    /// Utilisation, 0 to 1.
    pub load: Option<f64>,
}

/// `app.report`: a program's work, a change of readiness, or both.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "ReportMap", into = "ReportMap")]
#[non_exhaustive]
pub struct AppReport {
    /// From `app.attach`.
    pub att: u64,
    /// Feature `ports`: whether the replica accepts new clients. It does until it reports false.
    pub ready: Option<bool>,
    /// The work of the last period. It may be absent only with `ready`.
    pub work: Option<WorkReport>,
    /// Feature `shares`: the indices of the replica's ports that take no new clients.
    pub down: Option<Vec<usize>>,
}

impl AppReport {
    /// Returns a report of work alone.
    pub fn work(att: u64, work: WorkReport) -> Self {
        Self {
            att,
            ready: None,
            work: Some(work),
            down: None,
        }
    }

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

/// The longest name of a host, bytes.
const HOST_MAX: usize = 128;

/// The port of a service to which a tunnel leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelOpen {
    /// `name.owner`, or a local name. Feature `reach`: or `NAME.opus`, or an address in a LAN.
    pub app: String,
    /// The port that clients request. Defaults to the replica's first port of the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Defaults to TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proto: Option<Proto>,
}

/// `tunnel.open`, feature `tunnel`: connects to a replica. After the reply, the connection carries
/// [blocks](crate::tunnel).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TunnelParams {
    /// See [`TunnelOpen::app`]. With `https`, the calling application.
    pub app: String,
    /// Feature `outbound`: the DNS name or IP address of an HTTPS server, in place of a replica.
    /// The node speaks TLS to it, so the tunnel carries plain HTTP/1.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https: Option<String>,
    /// See [`TunnelOpen::port`]. With `https`, it defaults to 443.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// See [`TunnelOpen::proto`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proto: Option<Proto>,
    /// Feature `private`: the owner's permit for this node.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub permit: Option<Vec<u8>>,
}

impl TunnelParams {
    /// Returns the port of the service.
    pub fn target(&self) -> TunnelOpen {
        TunnelOpen {
            app: self.app.clone(),
            port: self.port,
            proto: self.proto,
        }
    }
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
    AppReport => report,
    TunnelOpen => tunnel,
    TunnelParams => tunnel_params,
    Reported,
    TunnelOpened,
);

/// An [`AppReport`] as one flat map.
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

impl From<AppReport> for ReportMap {
    fn from(
        AppReport {
            att,
            ready,
            work,
            down,
        }: AppReport,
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

impl TryFrom<ReportMap> for AppReport {
    type Error = &'static str;

    fn try_from(map: ReportMap) -> Result<Self, Self::Error> {
        let work = match (map.period_ms, map.served, map.in_time) {
            (Some(period_ms), Some(served), Some(in_time)) => Some(WorkReport {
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

fn report(params: &AppReport) -> Result<(), Malformed> {
    if params
        .down
        .as_ref()
        .is_some_and(|it| it.len() > super::app::PORTS_MAX)
    {
        return Err(Malformed::Invalid("down has at most 16 ports"));
    }
    params.work.as_ref().map_or(Ok(()), work)
}

fn tunnel_params(params: &TunnelParams) -> Result<(), Malformed> {
    if let Some(host) = &params.https
        && !(1..=HOST_BYTES_MAX).contains(&host.len())
    {
        return Err(Malformed::Invalid("https has 1 to 254 bytes"));
    }
    if params.permit.as_ref().map_or(0, Vec::len) > PERMIT_MAX {
        return Err(Malformed::Invalid("permit has at most 1024 bytes"));
    }
    tunnel(&params.target())
}

pub(super) fn tunnel(params: &TunnelOpen) -> Result<(), Malformed> {
    if params.port == Some(0) {
        return Err(Malformed::Invalid("port is from 1 to 65535"));
    }
    app_or_host(&params.app)
}

/// Feature `reach`: the name of a host may be longer, and a peer id has capitals.
pub(super) fn app_or_host(app: &str) -> Result<(), Malformed> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    let has_zone = app.to_ascii_lowercase().contains(".opus");
    if has_zone && app.len() <= HOST_MAX && app.bytes().all(is_plain) {
        return Ok(());
    }
    appref(app)
}

fn work(params: &WorkReport) -> Result<(), Malformed> {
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
