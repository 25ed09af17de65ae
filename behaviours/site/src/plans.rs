//! Plans: redundant paths that give the sinks of a timed overlay their promised reliability.
//!
//! The tree suffices for most overlays. If the target is high, or a sink complains that it misses
//! frames, the root plans restricted flooding (Opus 3.4):
//!
//! 1. It selects *relay nodes*: the sinks and, if those are few, nearby nodes (`nodes.rs`). It
//!    stays connected to each, so the connection authenticates their messages.
//! 2. It assigns each relay node the peers to monitor (`mesh.rs`). The node's probe measures those
//!    links, and the node reports them to the root.
//! 3. It computes a plan of primary and standby links (`job.rs`). This happens two seconds after a
//!    change, and at growing intervals otherwise. A plan that still suffices is kept.
//! 4. It sends each node its part (`rollout.rs`). Once all have acknowledged, the source's frames
//!    follow the plan. A part is a lease of one minute, renewed every 20 s.
//! 5. Sinks report their delivery. The next plan has a higher target if they miss more than the
//!    promise allows, or if a higher target pays off (`target.rs`).
//! 6. If sinks miss far more frames than over the tree, the plan is suspended (`overload.rs`).
//!
//! The tree keeps serving the sinks that a plan omits or has not reached. After 30 s without
//! frames, the root releases all relay nodes. `source.rs` implements the root's side, and
//! `relay_node.rs` the other nodes' side.
//!
//! Limitations: link reports are trusted, and the sinks' feedback corrects them only slowly. A plan
//! covers at most 63 sinks, so in larger overlays it serves only the complaining ones. Only the
//! source plans, so it needs a connection to each sink, if only a circuit (`detour.rs`).
//!
//! Source: Opus 3.4; `docs/internals/relay.md`.

mod assignments;
mod delivery;
mod detour;
mod handle;
mod job;
mod mesh;
mod nodes;
mod overload;
mod planner;
mod relay_node;
mod repairs;
mod rollout;
mod source;
mod target;
mod target_watch;
mod view;

pub(crate) use self::{
    assignments::Assignments,
    delivery::{SinkDelivery, needs_redundancy},
    handle::Plans,
    nodes::RELAY_NODES_MAX,
    planner::Planner,
    repairs::TransportBits,
};
pub use self::{
    job::{Forecast, Job, Planned},
    repairs::LinkTransport,
    target::PlanTarget,
    view::PlanView,
};
