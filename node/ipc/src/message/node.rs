//! `node.*` and `ipc.schema`: node status and administration.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::{AppTraffic, Lossy, NodeLimits, Resources, Traffic, dicast::Answer};
use crate::body::{bodies, maybe_num};

/// Maximum length of a log filter, bytes.
const FILTER_MAX: usize = 1_024;

/// `node.status`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {}

/// `node.peers`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePeers {}

/// `node.events`: a lossy stream of events, with optional filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEvents {
    /// Minimum level: `error`, `warn`, `info`, `debug` or `trace`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    /// Events of this kind only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

/// `node.doctor`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDoctor {}

/// `node.drain`, admin only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    /// Time to hand over, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ms: Option<u64>,
}

/// `node.log_set`, admin only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLogSet {
    /// A filter of `tracing`, such as `info,opus_overlay=debug`.
    pub filter: String,
    /// Time after which the previous filter is restored, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// `ipc.schema`: the CDDL as text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpcSchema {}

/// The overall health of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The node is healthy.
    Ok,
    /// The node works, but has a problem.
    Degraded,
    /// The node is not serving.
    Down,
}

/// Result of `node.status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// libp2p peer id.
    pub peer_id: String,
    /// Real addresses, each ending in `/p2p/ID`.
    pub listen: Vec<String>,
    /// Connected peers.
    pub peers: u64,
    /// Overall health.
    pub verdict: Verdict,
    /// Why the verdict is not `ok`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// A suggested command to fix the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// The node's software version.
    pub version: String,
    /// Network name.
    pub network: String,
    /// `home`, `server` or `isolated`.
    pub profile: String,
    /// The socket's path.
    pub socket: String,
    /// Process id.
    pub pid: u32,
    /// Uptime, ms.
    pub uptime_ms: u64,
    /// `yes`, `no`, `relayed` or `unknown`.
    pub reach: String,
    /// Whether the node is shutting down.
    pub draining: bool,
    /// Network size with error bounds. Absent until the node has joined a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Answer>,
    /// Connected peers that are reached through a circuit relay only. Part of `peers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers_relayed: Option<u64>,
    /// The applications that the node works for: `all`, `attached`, `own` or `nothing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub carry: Option<String>,
    /// URL of the node's page; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub page: Option<String>,
    /// Totals and current rates. This and the following fields are optional because `opus-node
    /// status` also reads a node that has not been restarted since an upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
    /// The active limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<NodeLimits>,
    /// `open`, or in a closed network `joining`, `member` or `expelled`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<String>,
    /// The estimate of the line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<super::UplinkStatus>,
    /// The key of the limit that holds back local programs, if one does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<String>,
    /// Use of memory and disk, and the outlook for the month.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// Traffic by application, including applications that have ended. Hidden from components.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apps: Option<Vec<AppTraffic>>,
    /// The result of `node.doctor`, from which `verdict` follows. Hidden from components.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks: Option<Vec<Check>>,
}

/// How a peer is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// A direct connection.
    Direct,
    /// Through a libp2p relay.
    Relay,
}

/// One element of the result of `node.peers`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeerLine {
    /// libp2p peer id.
    pub peer: String,
    /// Multiaddress in use.
    pub addr: String,
    /// How it is reached.
    pub via: Via,
    /// Smoothed round trip, ms.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub rtt_ms: Option<f64>,
    /// Fraction of recent packets to it that were lost, 0 to 1. For TCP, this needs Linux.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub loss: Option<f64>,
    /// Its software version.
    pub version: String,
}

/// One line of `node.events`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventLine {
    /// Age of the event, ms.
    pub age_ms: u64,
    /// `error` to `trace`.
    pub level: String,
    /// A stable name.
    pub kind: String,
    /// Human-readable description.
    pub msg: String,
}

/// Item of `node.events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EventMap", into = "EventMap")]
pub enum EventItem {
    /// An event.
    Event(EventLine),
    /// Number of dropped events.
    Lost(u64),
}

impl Lossy for EventItem {
    fn lost(n: u64) -> Self {
        Self::Lost(n)
    }
}

/// One element of the result of `node.doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Name of the check.
    pub name: String,
    /// Whether it passed.
    pub ok: bool,
    /// The cause of a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// A suggested command to fix the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

bodies!(
    NodeStatus,
    NodePeers,
    NodeEvents => events,
    NodeDoctor,
    NodeDrain,
    NodeLogSet => log_set,
    IpcSchema,
    Status,
    EventItem,
);

fn events(params: &NodeEvents) -> Result<(), Malformed> {
    let levels = ["error", "warn", "info", "debug", "trace"];
    match &params.level {
        Some(level) if !levels.contains(&level.as_str()) => Err(Malformed::Invalid(
            "level is error, warn, info, debug or trace",
        )),
        _ => Ok(()),
    }
}

fn log_set(params: &NodeLogSet) -> Result<(), Malformed> {
    if params.filter.len() > FILTER_MAX {
        return Err(Malformed::Invalid("filter of more than 1,024 bytes"));
    }
    Ok(())
}

/// The two shapes of an [`EventItem`] in one map.
#[derive(Clone, Serialize, Deserialize)]
struct EventMap {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    age_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    level: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    msg: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
}

impl From<EventItem> for EventMap {
    fn from(item: EventItem) -> Self {
        match item {
            EventItem::Event(line) => Self {
                age_ms: Some(line.age_ms),
                level: Some(line.level),
                kind: Some(line.kind),
                msg: Some(line.msg),
                lost: None,
            },
            EventItem::Lost(n) => Self {
                age_ms: None,
                level: None,
                kind: None,
                msg: None,
                lost: Some(n),
            },
        }
    }
}

impl TryFrom<EventMap> for EventItem {
    type Error = &'static str;

    fn try_from(map: EventMap) -> Result<Self, Self::Error> {
        match map {
            EventMap { lost: Some(n), .. } => Ok(Self::Lost(n)),
            EventMap {
                age_ms: Some(age_ms),
                level: Some(level),
                kind: Some(kind),
                msg: Some(msg),
                ..
            } => Ok(Self::Event(EventLine {
                age_ms,
                level,
                kind,
                msg,
            })),
            _ => Err("neither an event nor a count of lost ones"),
        }
    }
}
