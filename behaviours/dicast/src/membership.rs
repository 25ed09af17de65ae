//! The member's side of a cluster: joining, following the agent, replacing it, and relocating.

pub(crate) mod events;
pub(crate) mod join;
pub(crate) mod rejoin;
pub(crate) mod relocation;
pub(crate) mod search;
pub(crate) mod takeover;
pub(crate) mod updates;
