//! `node.traffic`, and the parts of `node.status` that report traffic, limits and resources.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::app::appref;
use crate::body::bodies;

/// Bytes that a node has sent and received. Totals include headers and loopback traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes sent since the node started.
    pub sent: u64,
    /// Bytes received since the node started.
    pub received: u64,
    /// Payload bytes sent for others: the sum of [`AppTraffic::carried`].
    pub carried: u64,
    /// Sending rate over the last 10 s, bit/s.
    pub up: u64,
    /// Receiving rate over the last 10 s, bit/s.
    pub down: u64,
    /// Bytes that count against `limits.month` in this calendar month (UTC).
    pub month: u64,
}

/// What the node knows about the upload rate of its line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UplinkStatus {
    /// The estimate, including headers; 0 while it is unknown.
    pub bits_per_s: u64,
    /// `unknown`, `at_least` or `measured`.
    pub state: String,
    /// Seconds since traffic last supported the estimate; 0 while it is unknown.
    pub age_s: u64,
}

/// The active limits. `None` (null on the wire) means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLimits {
    /// Upload, bit/s.
    pub up: Option<u64>,
    /// Download, bit/s.
    pub down: Option<u64>,
    /// Bytes sent and received in a calendar month.
    pub month: Option<u64>,
    /// Resident memory, bytes.
    pub memory: Option<u64>,
    /// Files below the data directory, bytes.
    pub disk: Option<u64>,
}

/// Use of the resources that [`Traffic`] does not cover, and the outlook for the month.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Resident memory, bytes.
    pub memory: u64,
    /// Files below the data directory, bytes.
    pub disk: u64,
    /// What stores have reserved beyond their files, bytes. Absent if nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_reserved: Option<u64>,
    /// Start of the node, seconds since 1970.
    pub started_s: u64,
    /// Start of the next month, seconds since 1970.
    pub month_ends_s: u64,
    /// When `limits.month` runs out at the month's mean rate, seconds since 1970. Absent if the
    /// budget lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub month_runs_out_s: Option<u64>,
    /// Limits that exempt the local network because they are a profile's defaults: any of `up`,
    /// `down` and `month`.
    pub local_exempt: Vec<String>,
}

/// The payload that a node has sent for one application since it started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppTraffic {
    /// `name.owner`. Empty for circuits; `*` sums up the applications that overflowed the table.
    pub app: String,
    /// The latest reason: `attached`, `plan`, `slots`, `gateway`, `program` or `circuit`.
    pub why: String,
    /// Payload bytes sent to other nodes for local programs.
    pub own: u64,
    /// Payload bytes sent for others.
    pub carried: u64,
    /// Number of nodes that currently receive the payload.
    pub to: u64,
    /// Timed frames that this node dropped because they waited too long or arrived late.
    #[serde(default)]
    pub dropped: u64,
}

/// `node.traffic`: the payload of the last three months, by application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTraffic {
    /// Only this application: `name.owner`, or `name` for all of its owners.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
}

/// One element of the result of `node.traffic`: [`AppTraffic`] over a calendar month.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficLine {
    /// The month (UTC), as `2027-01`.
    pub month: String,
    /// See [`AppTraffic::app`].
    pub app: String,
    /// See [`AppTraffic::why`].
    pub why: String,
    /// Payload bytes sent for local programs.
    pub own: u64,
    /// Payload bytes sent for others.
    pub carried: u64,
    /// Number of nodes that currently receive the payload; 0 in earlier months.
    pub to: u64,
}

bodies!(NodeTraffic => traffic);

fn traffic(params: &NodeTraffic) -> Result<(), Malformed> {
    params.app.as_deref().map_or(Ok(()), appref)
}
