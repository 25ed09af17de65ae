//! The agent's side of a cluster: admission, heartbeats, eviction, grants, splits, merges and role
//! transfers.

pub(crate) mod admit;
pub(crate) mod eviction;
pub(crate) mod fitness;
pub(crate) mod grant;
pub(crate) mod heartbeat;
pub(crate) mod maintenance;
pub(crate) mod merge;
pub(crate) mod role;
pub(crate) mod roster;
pub(crate) mod split;
pub(crate) mod transfer;
