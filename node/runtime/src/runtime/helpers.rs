//! Inputs of the helper protocol ([`opus_site::help`]): this node's reachability, and the peers
//! that can help it.

use std::collections::BTreeSet;

use libp2p::{PeerId, StreamProtocol, relay};
use opus_core::Machine;
use opus_site::{help::Help, lending::Connectivity};

use super::ctx::RuntimeCtx;

/// Peers that can help.
#[derive(Debug, Default)]
pub(super) struct Helpers {
    /// Peers that support the protocol and are proven public. Bounded by the connections.
    public: BTreeSet<PeerId>,
}

impl Helpers {
    /// Records whether a peer can help, from its identify protocols. A node offers circuits only
    /// while it is proven public.
    pub(super) fn on_identified(&mut self, peer: PeerId, protocols: &[StreamProtocol]) {
        let supports = |name: &str| protocols.iter().any(|protocol| protocol.as_ref() == name);
        if supports(Help::PROTOCOL) && supports(relay::HOP_PROTOCOL_NAME.as_ref()) {
            self.public.insert(peer);
        } else {
            self.public.remove(&peer);
        }
    }

    /// The inputs of the wiring. `relays`, at which this node has reservations, are listed first.
    pub(super) fn connectivity(
        &mut self,
        ctx: &RuntimeCtx,
        is_public: bool,
        relays: &[PeerId],
    ) -> Connectivity {
        self.public.retain(|peer| ctx.peers.has(peer));
        let mut peers: Vec<&PeerId> = self.public.iter().collect();
        peers.sort_by_key(|peer| !relays.contains(peer));
        Connectivity {
            is_public,
            is_tested: ctx.options.autonat_client,
            relays: ctx.options.relay_server,
            helpers: peers.iter().filter_map(|it| ctx.contact_of(it)).collect(),
        }
    }
}
