//! The `doctor` check for the paths of this node's clients.

use opus_core::NodeId;
use opus_ipc::message::Check;

use crate::tunnel::Via;

/// Fails while clients wait for a path. A circuit relay is a mere note.
pub(super) fn check(paths: &[(NodeId, Via)]) -> Option<Check> {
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
            "for a direct path, forward the node's port at one of the routers",
        )
    };
    Some(Check {
        name: "tunnels".to_owned(),
        ok: waiting.is_none(),
        cause: Some(cause),
        fix: Some(fix.to_owned()),
    })
}
