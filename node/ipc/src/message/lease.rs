//! `lease.watch`: the state of an application's slots on this node.

use serde::{Deserialize, Serialize};

use super::Lease;

/// `lease.watch`: streams the current leases, then changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseWatch {
    /// From `app.attach`.
    pub att: u64,
}

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseState {
    /// Its slots may be used.
    Active,
    /// Its slots may be used for another `left_ms`.
    Draining,
    /// The lease has ended.
    Ended,
}

/// Item of `lease.watch`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseItem {
    /// The lease, with the slots that this item concerns.
    pub lease: Lease,
    /// Its state.
    pub state: LeaseState,
    /// A short reason.
    pub why: String,
}

crate::body::bodies!(LeaseWatch, LeaseItem);
