//! Connections and addresses: what the swarm says, and what the node makes of it.

use std::time::Duration;

use libp2p::{
    Multiaddr, PeerId, StreamProtocol, autonat,
    core::ConnectedPoint,
    identify, kad, mdns, ping, relay,
    swarm::{ConnectionId, SwarmEvent},
    upnp,
};
use opus_core::{Contact, NodeId};
use opus_swarm::frames;

use super::{Core, links::End, told::Level, tree::speaks_dicast};
use crate::net::{
    BehaviourEvent, ControlEvent, LinksEvent, OpusEvent, ReachEvent,
    addr::{self, ip_of, is_global, is_relayed},
    book::Source,
};

/// Streams in negotiation at once; the default is 128.
pub(super) const NEGOTIATING_STREAMS_MAX: usize = 32;
/// Time between two looks whether Kademlia should find neighbours.
pub(super) const SEEK_INTERVAL: Duration = Duration::from_secs(60);
/// Most addresses taken from one peer's identify message.
const IDENTIFY_ADDRESSES_MAX: usize = 8;
/// Spoken by circuit relays to those who want a reservation.
const RELAY_PROTOCOL: StreamProtocol = relay::HOP_PROTOCOL_NAME;
/// Most peers that Kademlia's table is fed with.
const KAD_PEERS_MAX: usize = 256;

impl Core {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "libp2p's enum is open; what is not named here needs no answer"
    )]
    pub(super) fn on_swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(event) => self.on_behaviour_event(event),
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => {
                self.on_connected(peer_id, connection_id, &endpoint);
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                ..
            } => {
                if let Some(link) = self.links.0.get_mut(&peer_id) {
                    link.connections.remove(&connection_id);
                    if link.connections.is_empty() {
                        self.links.0.remove(&peer_id);
                    }
                }
                self.refresh_seclusion();
            }
            SwarmEvent::ListenerClosed {
                listener_id,
                addresses,
                ..
            } => {
                for address in &addresses {
                    self.on_listening(address, false);
                }
                self.on_reservation_ended(listener_id, !addresses.is_empty());
            }
            SwarmEvent::NewListenAddr { address, .. } => self.on_listening(&address, true),
            SwarmEvent::ExpiredListenAddr { address, .. } => self.on_listening(&address, false),
            SwarmEvent::ExternalAddrConfirmed { address } => {
                self.tell_external("reachable at", &address);
                self.refresh_hint();
            }
            SwarmEvent::ExternalAddrExpired { address } => {
                self.tell_external("no longer reachable at", &address);
                self.refresh_hint();
            }
            SwarmEvent::ListenerError { error, .. } => {
                self.tellers
                    .tell(Level::Warn, "reach", format!("a listener failed: {error}"));
            }
            SwarmEvent::OutgoingConnectionError { peer_id, error, .. } => {
                tracing::debug!(?peer_id, %error, "dial failed");
                self.on_dial_failed(&error);
            }
            SwarmEvent::IncomingConnectionError {
                error,
                send_back_addr,
                ..
            } => {
                tracing::debug!(%send_back_addr, %error, "incoming connection failed");
            }
            _ => {}
        }
    }

    /// What happens to reservations at relays is told in other words.
    fn tell_external(&mut self, what: &str, address: &Multiaddr) {
        let level = if is_relayed(address) {
            Level::Debug
        } else {
            Level::Info
        };
        let msg = format!("{what} {address}");
        self.tellers.tell(level, "reach", msg);
    }

    fn on_connected(&mut self, peer: PeerId, connection: ConnectionId, end: &ConnectedPoint) {
        let link = self.links.0.entry(peer).or_default();
        let traffic = self.guard.traffic();
        let end = End {
            address: end.get_remote_address().clone(),
            // A circuit that the peer opened has the remote address `/p2p/ID`.
            is_relayed: end.is_relayed(),
            is_dialled: end.is_dialer(),
            route: (!end.is_relayed()).then(|| traffic.route_of(end.get_remote_address())),
            observed: None,
        };
        link.connections.insert(connection, end);
        self.refresh_seclusion();
    }

    fn on_behaviour_event(&mut self, event: BehaviourEvent) {
        match event {
            BehaviourEvent::Control(event) => self.on_control_event(event),
            BehaviourEvent::Frames(frames::Event::Violated { peer, what }) => {
                self.tell_abuse(&peer, &format!("frames:{}", what.replace(' ', "-")), 0);
            }
        }
    }

    fn on_control_event(&mut self, event: ControlEvent) {
        match event {
            ControlEvent::Links(event) => self.on_links_event(event),
            ControlEvent::Reach(event) => self.on_reach_event(event),
            ControlEvent::Opus(event) => match event {
                OpusEvent::Probe(event) => self.on_probe_event(event),
                OpusEvent::Dicast(event) => self.on_dicast_event(event),
                OpusEvent::Overlay(event) => self.on_overlay_event(event),
                OpusEvent::Site(event) => self.on_site_event(event),
                OpusEvent::Help(event) => self.on_help_event(event),
                OpusEvent::Trader(event) => self.on_trader_event(event),
                OpusEvent::Fetch(event) => self.on_fetch_event(event),
                OpusEvent::Tunnels(never) => match never {},
            },
        }
    }

    fn on_links_event(&mut self, event: LinksEvent) {
        match event {
            LinksEvent::Identify(event) => self.on_identify(event),
            LinksEvent::Ping(event) => self.on_ping(&event),
            LinksEvent::Twins(event) => self.on_twins(event),
            LinksEvent::Limits(event) | LinksEvent::Addresses(event) | LinksEvent::Peers(event) => {
                match event {}
            }
        }
    }

    fn on_ping(&mut self, event: &ping::Event) {
        match &event.result {
            Ok(rtt) => {
                if let Some(link) = self.links.0.get_mut(&event.peer) {
                    link.ping = Some(*rtt);
                }
            }
            Err(ping::Failure::Unsupported) => {}
            // Two in a row. Whatever still waits on that connection is told so, and may try anew.
            Err(ping::Failure::Timeout | ping::Failure::Other { .. }) => {
                self.swarm.close_connection(event.connection);
            }
        }
    }

    fn on_reach_event(&mut self, event: ReachEvent) {
        match event {
            ReachEvent::Kad(event) => self.on_kademlia(event),
            ReachEvent::Mdns(mdns::Event::Discovered(found)) => {
                for (peer, address) in found {
                    self.learn(peer, &address, Source::Near);
                }
                self.behaviour().links.peers.hurry();
            }
            ReachEvent::Autonat(event) => self.on_autonat(event),
            ReachEvent::Upnp(event) => {
                if let upnp::Event::NewExternalAddr { external_addr, .. } = &event
                    && !self.options.autonat_client
                {
                    // Nobody tests it.
                    self.swarm.add_external_address(external_addr.clone());
                }
                self.tellers
                    .tell(Level::Debug, "reach", format!("UPnP: {event:?}"));
            }
            ReachEvent::Dcutr(event) => {
                let outcome = event
                    .result
                    .map_or_else(|e| e.to_string(), |_| "direct".to_owned());
                let peer = event.remote_peer_id;
                self.tellers.tell(
                    Level::Info,
                    "reach",
                    format!("hole punch to {peer}: {outcome}"),
                );
            }
            ReachEvent::RelayClient(relay::client::Event::ReservationReqAccepted {
                relay_peer_id,
                renewal,
                ..
            }) => {
                self.on_reservation(&relay_peer_id);
                if !renewal {
                    let msg = format!("relay {relay_peer_id} leads others here");
                    self.tellers.tell(Level::Info, "reach", msg);
                }
            }
            ReachEvent::Mdns(mdns::Event::Expired(_))
            | ReachEvent::AutonatV2(_)
            | ReachEvent::RelayClient(_)
            | ReachEvent::RelayServer(_) => {}
        }
    }

    /// The line that ban tools read (docs/operations.md).
    pub(super) fn tell_abuse(&mut self, peer: &NodeId, reason: &str, score: u32) {
        let peer = opus_swarm::peer_id(peer);
        let mut addresses = self
            .links
            .0
            .get(&peer)
            .into_iter()
            .flat_map(|link| link.connections.values());
        let ip = addresses.find_map(|end| ip_of(&end.address));
        let ip = ip.map_or_else(|| "unknown".to_owned(), |ip| ip.to_string());
        let msg = format!("PEER_ABUSE peer={peer} ip={ip} reason={reason} score={score}");
        self.tellers.tell(Level::Warn, "peer", msg);
    }

    fn on_identify(&mut self, event: identify::Event) {
        let identify::Event::Received {
            connection_id,
            peer_id,
            info,
        } = event
        else {
            return;
        };
        if info.protocol_version != self.options.protocol_version() {
            let theirs: String = info.protocol_version.chars().take(64).collect();
            let link = self.links.0.get(&peer_id);
            let end = link.and_then(|link| link.connections.values().next());
            let address = end.map(|end| end.address.clone());
            self.on_other_network(address, &theirs);
            self.tellers.tell(
                Level::Debug,
                "peer",
                format!("{peer_id} belongs to another network ({theirs:?}); disconnected"),
            );
            let now = self.now();
            self.behaviour().links.peers.book.shun(now, &peer_id);
            if self.swarm.disconnect_peer_id(peer_id).is_err() {
                tracing::debug!(%peer_id, "gone already");
            }
            return;
        }
        let mut source = Source::Told;
        if let Some(link) = self.links.0.get_mut(&peer_id) {
            link.version = info.agent_version.chars().take(64).collect();
            link.is_relay = info.protocols.contains(&RELAY_PROTOCOL);
            link.is_tester = info.protocols.contains(&autonat::v1::DEFAULT_PROTOCOL_NAME);
            if let Some(end) = link.connections.get_mut(&connection_id) {
                let observed = Some(&info.observed_addr).filter(|_| !end.is_relayed);
                end.observed = observed.filter(|at| is_global(at)).and_then(ip_of);
                if !end.is_relayed && !is_global(&end.address) {
                    source = Source::Near;
                }
            }
        }
        let speaks_kad = self.behaviour().reach.kad.as_ref().is_some_and(|kad| {
            info.protocols
                .iter()
                .any(|name| kad.protocol_names().contains(name))
        });
        for address in info.listen_addrs.iter().take(IDENTIFY_ADDRESSES_MAX) {
            if self.learn(peer_id, address, source) && speaks_kad {
                self.feed_kademlia(peer_id, address);
            }
        }
        self.note_helper(peer_id, &info.protocols);
        let speaks = speaks_dicast(&info.protocols);
        let link = self.links.0.get_mut(&peer_id).filter(|_| speaks);
        // Told once: identify repeats itself.
        if link.is_some_and(|link| !std::mem::replace(&mut link.in_tree, true)) {
            self.on_tree_neighbour(&peer_id);
        }
    }

    /// Takes an address that somebody told. Returns whether it is good for dialling.
    pub(super) fn learn(&mut self, peer: PeerId, address: &Multiaddr, source: Source) -> bool {
        let now = self.clock.now();
        let book = &mut self.behaviour().links.peers.book;
        book.learn(now, peer, address.clone(), source)
    }

    /// Takes where a contact may be reached. Returns whether any of it is good for dialling.
    pub fn learn_hint(&mut self, contact: &Contact) -> bool {
        let peer = opus_swarm::peer_id(&contact.id);
        let mut known = false;
        for address in addr::addresses_of(&contact.hint) {
            known |= self.learn(peer, &address, Source::Told);
        }
        let (now, places) = (self.clock.now(), addr::places_of(&contact.hint));
        self.behaviour()
            .links
            .peers
            .book
            .learn_places(now, peer, places);
        known
    }

    fn feed_kademlia(&mut self, peer: PeerId, address: &Multiaddr) {
        let Some(kad) = self.swarm.behaviour_mut().reach.kad.as_mut() else {
            return;
        };
        let known: usize = kad.kbuckets().map(|bucket| bucket.num_entries()).sum();
        if known < KAD_PEERS_MAX {
            kad.add_address(&peer, addr::without_peer(address.clone()));
        }
    }

    fn on_kademlia(&mut self, event: kad::Event) {
        if let kad::Event::InboundRequest { request } = event {
            self.on_record_offered(request);
        } else if let kad::Event::OutboundQueryProgressed {
            id, result, step, ..
        } = event
        {
            if let kad::QueryResult::GetClosestPeers(Ok(found)) = result {
                self.on_peers_found(found.peers);
            } else {
                self.on_lookup(id, result, step.last);
            }
        }
    }

    fn on_peers_found(&mut self, found: Vec<kad::PeerInfo>) {
        for peer in found {
            for address in peer.addrs.iter().take(IDENTIFY_ADDRESSES_MAX) {
                self.learn(peer.peer_id, address, Source::Told);
            }
        }
    }

    /// Asks Kademlia for peers near ourselves while the mesh is short of neighbours.
    pub(super) fn fill_mesh(&mut self) {
        let kept = self.swarm.behaviour().links.peers.kept();
        if kept < self.options.mesh.mesh_min {
            self.seek(self.peer_id());
        }
    }

    /// Asks Kademlia for peers near a name: to fill the mesh, or to find one peer's address.
    pub fn seek(&mut self, near: PeerId) {
        if let Some(kad) = self.behaviour().reach.kad.as_mut() {
            kad.get_closest_peers(near);
        }
    }
}
