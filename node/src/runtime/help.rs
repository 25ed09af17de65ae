//! Input of the machine for helpers ([`opus_site::help`]): reachability of this node, and the peers
//! that can help it.

use std::collections::BTreeSet;

use libp2p::{PeerId, StreamProtocol, relay};
use opus_core::{Contact, Machine};
use opus_site::help::{self, Event, Help, Reach};
use opus_swarm::Event as Adapted;

use super::Core;

/// Overlays that a public node at home helps at a time.
const OVERLAYS_HOME: usize = 4;
/// Overlays that a node of another profile helps at a time.
const OVERLAYS_SERVER: usize = 16;

/// Peers that can help, and the last input of the machine.
#[derive(Debug, Default)]
pub(super) struct Helpers {
    /// Peers that support the protocol and are proven public. Bounded by the connections.
    public: BTreeSet<PeerId>,
    told: (Reach, Vec<Contact>),
}

impl Core {
    pub(super) fn on_help_event(&mut self, event: Adapted<Event>) {
        if let Some(event) = self.unwrap_adapted("help", event) {
            self.command(opus_stack::wiring::from_help(event));
        }
    }

    /// Takes the protocols of a peer, as identify named them. A node serves circuits only while it
    /// is proven public.
    pub(super) fn note_helper(&mut self, peer: PeerId, protocols: &[StreamProtocol]) {
        let speaks = |name: &str| protocols.iter().any(|protocol| protocol.as_ref() == name);
        if speaks(Help::PROTOCOL) && speaks(relay::HOP_PROTOCOL_NAME.as_ref()) {
            self.helpers.public.insert(peer);
        } else {
            self.helpers.public.remove(&peer);
        }
    }

    /// Reports changes to the machine. Called every second.
    pub(super) fn look_at_helpers(&mut self) {
        let public = self.reach() == "yes";
        let overlays_max = match (self.options.relay_server, self.options.home) {
            (false, _) => 0,
            (true, true) => OVERLAYS_HOME,
            (true, false) => OVERLAYS_SERVER,
        };
        let reach = Reach {
            public,
            overlays_max,
        };
        let links = &self.links;
        self.helpers.public.retain(|peer| links.has(peer));
        let relays = self.circuits.relays();
        let mut peers: Vec<PeerId> = self.helpers.public.iter().copied().collect();
        peers.sort_by_key(|peer| !relays.contains(peer));
        let contacts = peers.iter().filter_map(|peer| self.contact_of(peer));
        let now = (reach, contacts.collect::<Vec<_>>());
        if self.helpers.told == now {
            return;
        }
        self.helpers.told = now.clone();
        let help = &mut self.behaviour().opus.help;
        help.command(help::Command::Reach(now.0));
        help.command(help::Command::Helpers(now.1));
    }
}
