//! Follows a server that was set up again: a new identity at a bootstrap address, with a permit of
//! the network's key.

use libp2p::{Multiaddr, PeerId, multiaddr::Protocol, swarm::DialError};
use opus_transport::net::addr::{peer_of, without_peer};

use super::{ctx::RuntimeCtx, event_log::Level};

/// Dials the node that has answered in place of `dialled` from now on, if it is an inviter.
/// Returns whether it does.
///
/// The settings keep the old identity, so this repeats after each start.
pub(super) fn follow(ctx: &mut RuntimeCtx, dialled: Option<PeerId>, error: &DialError) -> bool {
    let (Some(former), DialError::WrongPeerId { obtained, .. }) = (dialled, error) else {
        return false;
    };

    // libp2p compares the identities only after the exchange of certificates.
    let (Some(gatekeeper), Some(node)) = (&ctx.gatekeeper, opus_swarm::node_id(obtained)) else {
        return false;
    };
    let is_successor = node != ctx.me && gatekeeper.read().is_inviter(node);
    if !is_successor || !replace(&mut ctx.options.bootstrap, former, *obtained) {
        return false;
    }

    let bootstrap = ctx.options.bootstrap.clone();
    ctx.book_mut().forget_learned(&former);
    let mesh = &mut ctx.behaviour().links.peers;
    mesh.set_bootstrap(&bootstrap);
    mesh.maintain_now();

    let msg = format!("{obtained} has replaced the server {former}, and proves the network's key");
    ctx.log.record(Level::Info, "peer", msg);
    true
}

/// Returns whether any address named `former`.
fn replace(bootstrap: &mut [Multiaddr], former: PeerId, successor: PeerId) -> bool {
    let mut is_found = false;
    for address in bootstrap {
        if peer_of(address) == Some(former) {
            *address = without_peer(address.clone()).with(Protocol::P2p(successor));
            is_found = true;
        }
    }
    is_found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_the_former_identity() {
        let [former, successor, other] = [(); 3].map(|()| PeerId::random());
        let at = |peer| {
            format!("/dns/example.org/tcp/1/p2p/{peer}")
                .parse()
                .unwrap()
        };
        let mut bootstrap = [at(former), at(other)];

        assert!(replace(&mut bootstrap, former, successor));
        assert_eq!(bootstrap, [at(successor), at(other)]);
        assert!(!replace(&mut bootstrap, former, successor));
    }
}
