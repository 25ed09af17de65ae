//! Dispatch of the events of the swarm and of the libp2p protocols.

use std::time::Duration;

use libp2p::{
    Multiaddr, PeerId, StreamProtocol, autonat,
    core::ConnectedPoint,
    identify,
    kad::{self, QueryId, QueryResult},
    mdns, ping, relay,
    swarm::{ConnectionId, DialError, SwarmEvent},
};
use opus_core::{Machine, wire};
use opus_dicast::{Command, Dicast};
use opus_swarm::frames;
use opus_transport::net::{
    BehaviourEvent, ControlEvent, LinksEvent, OpusEvent, ReachEvent,
    addr::{self, ip_of, is_global, is_relayed},
    book::AddressSource,
    greeting::Greeting,
};

use super::Core;
use crate::runtime::{
    OtherWire, charter, ctx::COMMAND_ID, event_log::Level, peers::PeerConnection, successor,
};

/// Maximum number of addresses taken from one identify message.
const IDENTIFY_ADDRESSES_MAX: usize = 8;
/// The protocol that identifies a peer as a circuit relay.
const RELAY_PROTOCOL: StreamProtocol = relay::HOP_PROTOCOL_NAME;
/// Maximum number of peers added to Kademlia's routing table.
const KAD_PEERS_MAX: usize = 256;
/// Time for a peer of another network or wire to ask for our identify, and to read it. libp2p
/// discards an answer that arrives together with the end of its connection.
const FOREIGN_STAY: Duration = Duration::from_secs(3);

impl Core {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "libp2p's enum is non-exhaustive, and the other events need no handling"
    )]
    pub(in crate::runtime) fn on_swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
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
                endpoint,
                cause,
                ..
            } => {
                tracing::debug!(%peer_id, ?cause, "connection closed");
                self.on_closed(peer_id, connection_id, &endpoint);
            }
            SwarmEvent::ListenerClosed {
                listener_id,
                addresses,
                ..
            } => {
                for address in &addresses {
                    self.addresses.on_listening(&mut self.ctx, address, false);
                }
                self.addresses.on_reservation_ended(
                    &mut self.ctx,
                    listener_id,
                    !addresses.is_empty(),
                );
            }
            SwarmEvent::NewListenAddr { address, .. } => {
                self.addresses.on_listening(&mut self.ctx, &address, true);
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                self.addresses.on_listening(&mut self.ctx, &address, false);
            }
            SwarmEvent::ExternalAddrConfirmed { address } => {
                self.log_external_address("reachable at", &address);
                self.addresses.refresh_hint(&mut self.ctx);
            }
            SwarmEvent::ExternalAddrExpired { address } => {
                self.log_external_address("no longer reachable at", &address);
                self.addresses.refresh_hint(&mut self.ctx);
            }
            SwarmEvent::ListenerError { error, .. } => {
                self.ctx
                    .log
                    .record(Level::Warn, "reach", format!("a listener failed: {error}"));
            }
            SwarmEvent::OutgoingConnectionError { peer_id, error, .. } => {
                self.on_dial_failed(peer_id, &error);
            }
            SwarmEvent::IncomingConnectionError {
                error,
                send_back_addr,
                ..
            } => {
                tracing::debug!(%send_back_addr, %error, "incoming connection failed");
                self.relaying.on_incoming_failed(&self.ctx, &error);
            }
            _ => {}
        }
    }

    /// Logs a change of an external address. Circuits use the debug level, because reservations
    /// have their own messages.
    fn log_external_address(&mut self, what: &str, address: &Multiaddr) {
        let level = if is_relayed(address) {
            Level::Debug
        } else {
            Level::Info
        };
        let msg = format!("{what} {address}");
        self.ctx.log.record(level, "reach", msg);
    }

    fn on_dial_failed(&mut self, peer_id: Option<PeerId>, error: &DialError) {
        tracing::debug!(?peer_id, %error, "dial failed");
        self.redials.on_dial_failed(self.ctx.now(), peer_id, error);

        if successor::follow(&mut self.ctx, peer_id, error) {
            self.health.forget_bootstrap_failure();
        } else {
            self.health.on_dial_failed(&self.ctx, error);
        }
    }

    fn on_connected(&mut self, peer: PeerId, connection: ConnectionId, end: &ConnectedPoint) {
        if let Some(node) = opus_swarm::node_id(&peer) {
            charter::on_connected(&mut self.ctx, node);
        }

        let traffic = self.ctx.guard.traffic();
        let end = PeerConnection {
            address: end.get_remote_address().clone(),
            // A circuit that the peer opened has the remote address `/p2p/ID`.
            is_relayed: end.is_relayed(),
            is_dialled: end.is_dialer(),
            route: (!end.is_relayed()).then(|| traffic.route_of(end.get_remote_address())),
            observed: None,
            observed_port: None,
            is_called_by_name: false,
        };
        self.ctx.peers.insert(peer, connection, end);
        self.addresses.on_connected(&mut self.ctx);
    }

    fn on_closed(&mut self, peer: PeerId, connection: ConnectionId, end: &ConnectedPoint) {
        self.health
            .on_closed(&self.ctx, peer, end.get_remote_address());
        self.ctx.peers.remove(&peer, connection);
        self.addresses.refresh_seclusion(&mut self.ctx);
    }

    fn on_behaviour_event(&mut self, event: BehaviourEvent) {
        match event {
            BehaviourEvent::Control(event) => self.on_control_event(event),
            BehaviourEvent::Frames(frames::Event::Violated { peer, what }) => {
                self.ctx
                    .log_abuse(&peer, &format!("frames:{}", what.replace(' ', "-")), 0);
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
                OpusEvent::Access(event) => self.on_access_event(event),
                OpusEvent::Trader(event) => self.market.on_trader_event(&mut self.ctx, event),
                OpusEvent::Spread(event) => self.content().on_event(event),
                OpusEvent::Fetch(event) => self.on_fetch_event(event),
                OpusEvent::Roster(event) => {
                    if let Some(never) = self.ctx.unwrap_adapted("roster", event) {
                        match never {}
                    }
                }
                OpusEvent::Tunnels(never)
                | OpusEvent::Survey(never)
                | OpusEvent::Gateways(never)
                | OpusEvent::Direct(never) => match never {},
            },
        }
    }

    fn on_links_event(&mut self, event: LinksEvent) {
        match event {
            LinksEvent::Identify(event) => self.on_identify(event),
            LinksEvent::Ping(event) => self.on_ping(&event),
            LinksEvent::Twins(event) => self.health.on_twins(&self.ctx, event),
            LinksEvent::Limits(event) | LinksEvent::Addresses(event) | LinksEvent::Peers(event) => {
                match event {}
            }
        }
    }

    fn on_ping(&mut self, event: &ping::Event) {
        match &event.result {
            Ok(rtt) => {
                if let Some(link) = self.ctx.peers.get_mut(&event.peer) {
                    link.ping = Some(*rtt);
                    link.ping_min = Some(link.ping_min.unwrap_or(*rtt).min(*rtt));
                }
            }
            Err(ping::Failure::Unsupported) => {}
            // libp2p reports the second failure in a row. Closing the connection lets its users
            // retry.
            Err(ping::Failure::Timeout | ping::Failure::Other { .. }) => {
                self.ctx.swarm.close_connection(event.connection);
            }
        }
    }

    fn on_reach_event(&mut self, event: ReachEvent) {
        match event {
            ReachEvent::Kad(event) => self.on_kademlia(event),
            ReachEvent::Mdns(mdns::Event::Discovered(found)) => {
                for (peer, address) in found {
                    self.ctx.learn(peer, &address, AddressSource::Local);
                }
                self.ctx.behaviour().links.peers.maintain_now();
            }
            ReachEvent::Autonat(event) => self.addresses.on_autonat(&mut self.ctx, event),
            ReachEvent::Dcutr(event) => {
                let outcome = event
                    .result
                    .map_or_else(|e| e.to_string(), |_| "direct".to_owned());
                let peer = event.remote_peer_id;
                self.ctx.log.record(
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
                if !renewal {
                    let msg = format!("reachable through relay {relay_peer_id}");
                    self.ctx.log.record(Level::Info, "reach", msg);
                }
            }
            ReachEvent::Mdns(mdns::Event::Expired(_))
            | ReachEvent::RelayClient(_)
            | ReachEvent::RelayServer(_) => {}
        }
    }

    fn on_identify(&mut self, event: identify::Event) {
        let peer = match event {
            identify::Event::Received {
                connection_id,
                peer_id,
                info,
            } => {
                if self.admits(peer_id, &info) {
                    return self.on_identified(peer_id, connection_id, info);
                }
                peer_id
            }
            identify::Event::Sent { peer_id, .. } => {
                if let Some(link) = self.ctx.peers.get_mut(&peer_id) {
                    link.has_our_identify = true;
                }
                peer_id
            }
            identify::Event::Pushed { .. } | identify::Event::Error { .. } => return,
        };

        // Our identify is the peer's only explanation, and its request may come after its answer.
        // Another network must go then, because our machines understand its messages.
        let link = self.ctx.peers.get(&peer);
        if link.is_some_and(|link| link.has_other_network && link.has_our_identify) {
            self.disconnect(peer);
        }
    }

    pub(super) fn disconnect(&mut self, peer: PeerId) {
        if self.ctx.swarm.disconnect_peer_id(peer).is_err() {
            tracing::debug!(%peer, "already disconnected");
        }
    }

    fn on_identified(
        &mut self,
        peer_id: PeerId,
        connection_id: ConnectionId,
        info: identify::Info,
    ) {
        let supports_kad = self.ctx.behaviour().reach.kad.as_ref().is_some_and(|kad| {
            info.protocols
                .iter()
                .any(|name| kad.protocol_names().contains(name))
        });
        let mut source = AddressSource::Remote;
        if let Some(link) = self.ctx.peers.get_mut(&peer_id) {
            // An upgraded peer may return while its old connection lingers.
            (link.leaves_at, link.has_other_network) = (None, false);
            link.version = info.agent_version.chars().take(64).collect();
            link.is_relay = info.protocols.contains(&RELAY_PROTOCOL);
            link.needs_relay = info.protocols.contains(&relay::STOP_PROTOCOL_NAME)
                && !link.is_relay
                && !supports_kad;
            link.is_autonat_server = info.protocols.contains(&autonat::v1::DEFAULT_PROTOCOL_NAME);
            if let Some(end) = link.connections.get_mut(&connection_id) {
                let observed = (!end.is_relayed).then_some(&info.observed_addr);
                end.observed = observed.filter(|at| is_global(at)).and_then(ip_of);
                end.observed_port = observed.and_then(addr::port_of);
                end.is_called_by_name = observed.is_some_and(addr::is_name);
                if !end.is_relayed && !is_global(&end.address) {
                    source = AddressSource::Local;
                }
            }
        }
        // Their order is random, and a peer may send more than are taken.
        let mut addresses = info.listen_addrs;
        addresses.sort_by_key(|at| (!is_global(at), ip_of(at).is_some_and(addr::is_link_local)));
        for address in addresses.iter().take(IDENTIFY_ADDRESSES_MAX) {
            if self.ctx.learn(peer_id, address, source) && supports_kad {
                self.add_to_kademlia(peer_id, address);
            }
        }
        self.helpers.on_identified(peer_id, &info.protocols);
        let mut protocols = info.protocols.iter();
        let is_supported = protocols.any(|name| name.as_ref() == Dicast::PROTOCOL);
        let link = self.ctx.peers.get_mut(&peer_id).filter(|_| is_supported);
        // Identify repeats its messages, so report the peer only once.
        if link.is_some_and(|link| !std::mem::replace(&mut link.supports_dicast, true)) {
            self.on_neighbour(&peer_id);
        }
    }

    /// Whether a peer has this node's network and wire. Marks any other, but does not ban it.
    fn admits(&mut self, peer: PeerId, info: &identify::Info) -> bool {
        let theirs = Greeting::parse(&info.protocol_version);
        let has_our_network = theirs.wire.is_some() && theirs.network == self.ctx.options.network;
        match theirs.wire {
            Some(number) if has_our_network => {
                if number == wire::NUMBER {
                    self.health.on_same_wire(&self.ctx, peer);
                    return true;
                }
                let other = OtherWire::new(number, &info.agent_version);
                self.health.on_other_wire(&self.ctx, peer, other);
            }
            Some(_) | None => self
                .health
                .on_other_network(&self.ctx, peer, theirs.network),
        }

        let now = self.ctx.now();
        self.ctx.book_mut().back_off_fully(now, &peer);
        if let Some(link) = self.ctx.peers.get_mut(&peer) {
            link.leaves_at.get_or_insert(now + FOREIGN_STAY);
            link.has_other_network = !has_our_network;
        }
        false
    }

    fn add_to_kademlia(&mut self, peer: PeerId, address: &Multiaddr) {
        let Some(kad) = self.ctx.swarm.behaviour_mut().reach.kad.as_mut() else {
            return;
        };
        let known: usize = kad.kbuckets().map(|bucket| bucket.num_entries()).sum();
        if known < KAD_PEERS_MAX {
            kad.add_address(&peer, addr::without_peer(address.clone()));
        }
    }

    fn on_kademlia(&mut self, event: kad::Event) {
        if let kad::Event::InboundRequest { request } = event {
            self.directory.on_record_offered(&mut self.ctx, request);
        } else if let kad::Event::OutboundQueryProgressed {
            id, result, step, ..
        } = event
        {
            if let QueryResult::GetClosestPeers(Ok(found)) = result {
                self.on_peers_found(found.peers);
            } else {
                self.on_lookup(id, result, step.last);
            }
        }
    }

    fn on_peers_found(&mut self, found: Vec<kad::PeerInfo>) {
        for peer in found {
            for address in peer.addrs.iter().take(IDENTIFY_ADDRESSES_MAX) {
                self.ctx.learn(peer.peer_id, address, AddressSource::Remote);
            }
        }
    }

    /// Routes one step of a Kademlia lookup to the part that started it.
    fn on_lookup(&mut self, query: QueryId, result: QueryResult, last: bool) {
        if !self.directory.has_lookup(query) {
            self.endpoints
                .on_search_step(&mut self.ctx, &self.routes, query, &result, last);
        } else if let Some((name, contacts)) =
            self.directory
                .on_lookup_step(&mut self.ctx, query, result, last)
            && !self.downloads.on_holders(&mut self.ctx, name, &contacts)
        {
            self.ctx.dicast_command(Command::Found {
                id: COMMAND_ID,
                name: Some(name),
                contacts,
            });
        }
    }
}
