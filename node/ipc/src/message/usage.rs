//! `node.usage`: slot usage and charges per application.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::app::appref;
use crate::body::{bodies, num};

/// `node.usage`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    /// Only this application: `name.owner`, or `name` when no other owner has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// An additional grouping.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<UsageBy>,
    /// First epoch to include, limited by the node's per-epoch history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
}

/// A grouping of usage in addition to the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UsageBy {
    /// Group by epoch (ten seconds).
    Epoch,
    /// Group by the users' region.
    Region,
}

/// One element of the result of `node.usage`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UsageLine {
    /// `name.owner`, or `#` and the overlay id if the spec is gone. `*` sums up old applications.
    pub app: String,
    /// The epoch, if grouped by epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// The region, if grouped by region. Absent for the sum of old regions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Total active slot time, s.
    #[serde(with = "num")]
    pub slot_s: f64,
    /// Bytes carried.
    pub bytes: u64,
    /// Charges minus refunds.
    #[serde(with = "num")]
    pub credits: f64,
    /// Refunds for service below the agreed level.
    #[serde(with = "num")]
    pub refunded: f64,
    /// Requests or frames answered.
    pub served: u64,
    /// Requests or frames served on time.
    pub in_time: u64,
}

bodies!(NodeUsage => usage);

fn usage(params: &NodeUsage) -> Result<(), Malformed> {
    params.app.as_deref().map_or(Ok(()), appref)
}
