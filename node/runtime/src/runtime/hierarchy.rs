//! Recognises the peers that support dicast, and logs this node's changes in the hierarchy.

use opus_core::{Machine, NodeId};
use opus_dicast::Dicast;

use super::{ctx::RuntimeCtx, event_log::Level};

/// Whether a peer's identify protocols include dicast.
pub(super) fn supports_dicast(protocols: &[libp2p::StreamProtocol]) -> bool {
    let mut names = protocols.iter();
    names.any(|name| name.as_ref() == Dicast::PROTOCOL)
}

pub(super) fn log_joined(ctx: &RuntimeCtx, cluster: u64) {
    let msg = format!("joined cluster {cluster:016x}");
    ctx.log.record(Level::Info, "dicast", msg);
}

pub(super) fn log_left(ctx: &RuntimeCtx) {
    let msg = if ctx.draining {
        "left the tree"
    } else {
        "lost cluster membership; searching for another cluster"
    };
    ctx.log.record(Level::Info, "dicast", msg);
}

pub(super) fn log_removed_agent(ctx: &RuntimeCtx, agent: NodeId) {
    let peer = opus_swarm::peer_id(&agent);
    let msg = format!("{peer} was removed as a cluster's agent for misreporting");
    ctx.log.record(Level::Warn, "dicast", msg);
}

pub(super) fn log_root(ctx: &RuntimeCtx, cluster: u64) {
    let msg = format!("the root cluster is {cluster:016x}");
    ctx.log.record(Level::Debug, "dicast", msg);
}
