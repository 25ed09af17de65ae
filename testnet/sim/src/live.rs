//! Live-stream scenarios: complete nodes behind limited uplinks carry a stream of video segments.
//!
//! A source and a standby attach as senders, and every relay as a sink. The source publishes each
//! segment as one burst of frames. Relays die and are replaced by new nodes. Each node sends
//! through its own line, which it measures as the daemon does. Only frames wait in its queue.
//!
//! The result covers the overlay alone: relays do not fetch missing segments over HTTP. There are
//! no permits, window lists or home routers, and download rates are unlimited.

mod audience;
mod host;
mod lateness;
mod outcome;
mod run;
mod scenario;
mod uplink;

pub use self::{
    lateness::LateBranch,
    outcome::LiveOutcome,
    scenario::{Faulty, Scenario, SourceLoss, World},
};
