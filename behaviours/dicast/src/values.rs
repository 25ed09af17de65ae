//! The transport of values: reports go up the tree, and records, widths and snapshots come down.
//! The computation is in [`crate::aggregate`].

pub(crate) mod key_sync;
pub(crate) mod own;
pub(crate) mod pacing;
pub(crate) mod push;
pub(crate) mod query;
pub(crate) mod report;
pub(crate) mod siblings;
pub(crate) mod snapshot;
pub(crate) mod widths;
