//! The exchange protocol among many agents, on an emulated network.

mod common;
mod crowd;
mod failures;
mod hostile;
mod rules;
mod speed;
mod trades;
