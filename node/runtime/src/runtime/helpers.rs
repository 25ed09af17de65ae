//! Inputs of the helper protocol ([`opus_site::help`]): this node's reachability, and the peers
//! that can help it.

use std::collections::BTreeSet;

use libp2p::{PeerId, StreamProtocol, relay};
use opus_core::{Contact, Machine};
use opus_site::help::{self, Help, Reachability};

use super::ctx::RuntimeCtx;

/// Maximum number of overlays that a public home node helps.
const OVERLAYS_HOME: usize = 4;
/// Maximum number of overlays that a node of another profile helps.
const OVERLAYS_SERVER: usize = 16;

/// Peers that can help, and the last input of the machine.
#[derive(Debug, Default)]
pub(super) struct Helpers {
    /// Peers that support the protocol and are proven public. Bounded by the connections.
    public: BTreeSet<PeerId>,
    reported: (Reachability, Vec<Contact>),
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

    /// Reports changes to the machine. Called every second. `relays`, at which this node has
    /// reservations, are listed first.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx, public: bool, relays: &[PeerId]) {
        let overlays_max = match (ctx.options.relay_server, ctx.options.home) {
            (false, _) => 0,
            (true, true) => OVERLAYS_HOME,
            (true, false) => OVERLAYS_SERVER,
        };
        let reach = Reachability {
            public,
            overlays_max,
        };
        let links = &ctx.peers;
        self.public.retain(|peer| links.has(peer));
        let mut peers: Vec<PeerId> = self.public.iter().copied().collect();
        peers.sort_by_key(|peer| !relays.contains(peer));
        let contacts = peers.iter().filter_map(|peer| ctx.contact_of(peer));
        let now = (reach, contacts.collect::<Vec<_>>());
        if self.reported == now {
            return;
        }
        self.reported = now.clone();
        let help = &mut ctx.behaviour().opus.help;
        help.command(help::Command::Reach(now.0));
        help.command(help::Command::Helpers(now.1));
    }
}
