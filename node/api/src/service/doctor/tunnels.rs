//! The `doctor` check for the paths of this node's clients.

use libp2p::PeerId;
use opus_core::NodeId;
use opus_ipc::message::Check;
use opus_runtime::{paths::full_relay, tunnel::Via};

use crate::service::checks::bad;

/// Fails while clients wait for a path. A circuit relay is a mere note.
pub(super) fn check(paths: &[(NodeId, Via)], behind_full_relay: Option<PeerId>) -> Option<Check> {
    if let Some((cause, fix)) = behind_full_relay.map(full_relay) {
        return Some(bad("tunnels", cause, fix.to_owned()));
    }
    let waiting = paths.iter().find(|(_, via)| *via == Via::Waiting);
    let (peer, _) = waiting.or_else(|| paths.iter().find(|(_, via)| *via == Via::Relay))?;
    let peer = opus_swarm::peer_id(peer);
    let (cause, fix) = if waiting.is_some() {
        (
            format!("connections to {peer} have no path, and are reset after 120 s without one"),
            "check the lines of both nodes; two homes also need a running public node",
        )
    } else {
        (
            format!("connections to {peer} use a circuit relay, whose limits bound their speed"),
            "for a direct path, forward the node's port at one of the routers; `opus-node peers` \
             shows whether an existing one is lossy or slow",
        )
    };
    Some(Check {
        name: "tunnels".to_owned(),
        ok: waiting.is_none(),
        cause: Some(cause),
        fix: Some(fix.to_owned()),
    })
}
