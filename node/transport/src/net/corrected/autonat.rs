//! Lets the event loop choose the server, address family and transport of each `AutoNAT` test.
//!
//! libp2p's client asks a random peer, and sends every listen address although servers read only
//! 1,024 bytes. Its server dials the IP address of an arbitrary connection. Here, the client sends
//! only requested tests, and the server dials the IP address of the newest connection.

use std::{collections::BTreeMap, time::Duration};

use libp2p::{
    Multiaddr, PeerId,
    autonat::v1::{Behaviour, Config, Event, OutboundProbeEvent},
    core::ConnectedPoint,
    swarm::{
        AddressChange, ConnectionId, DialError, FromSwarm, NetworkBehaviour, THandlerOutEvent,
        ToSwarm,
    },
};

use super::{Corrected, Correction, Output, ShownListeners};
use crate::net::{addr::is_global, transport::Guard};

/// libp2p starts tests only by its timer, so a requested test waits up to this long.
const TICK: Duration = Duration::from_secs(1);

/// The next test of the client, and the connections of the server.
#[derive(Debug)]
pub struct DirectedTests {
    guard: Guard,
    next_server: Option<PeerId>,
    shown: ShownListeners,
    /// Direct connections over public addresses. Ids ascend with time.
    connections: BTreeMap<ConnectionId, (PeerId, ConnectedPoint)>,
    /// Dials in progress, at most one for each peer.
    dials: Vec<ConnectionId>,
}

impl DirectedTests {
    /// Client and server of the node `me`.
    pub fn autonat(me: PeerId, dial_backs_per_s: usize, guard: Guard) -> Corrected<Self> {
        let config = Config {
            boot_delay: TICK,
            retry_interval: TICK,
            // libp2p slows its timer at this confidence.
            confidence_max: usize::MAX,
            throttle_server_period: Duration::ZERO,
            use_connected: false,
            throttle_clients_global_max: dial_backs_per_s,
            throttle_clients_peer_max: 1,
            ..Config::default()
        };
        let correction = Self {
            guard,
            next_server: None,
            shown: ShownListeners::default(),
            connections: BTreeMap::new(),
            dials: Vec::new(),
        };
        Corrected::new(Behaviour::new(me, config), correction)
    }
}

impl Corrected<DirectedTests> {
    /// Asks `server` to dial the ports of `listeners`. Returns `false` while an earlier request
    /// waits to be sent.
    pub fn request_test(&mut self, server: PeerId, listeners: Vec<Multiaddr>) -> bool {
        if self.correction.next_server.is_some() || listeners.is_empty() {
            return false;
        }
        self.correction.next_server = Some(server);
        self.correction.shown.set(&mut self.inner, listeners);
        self.inner.add_server(server, None);
        true
    }
}

impl Correction for DirectedTests {
    type Inner = Behaviour;
    type Handler = libp2p::swarm::THandler<Self::Inner>;

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive"
    )]
    fn passes_event(&mut self, _: &mut Behaviour, event: FromSwarm<'_>) -> bool {
        match event {
            FromSwarm::ConnectionEstablished(up) => {
                self.dials.retain(|id| *id != up.connection_id);

                // libp2p's server refuses to test a node that it has dialled by name.
                let mut end = up.endpoint.clone();
                end.set_remote_address(self.guard.resolve(&up.peer_id, end.get_remote_address()));
                if !end.is_relayed() && is_global(end.get_remote_address()) {
                    self.connections.insert(up.connection_id, (up.peer_id, end));
                }
                true
            }
            FromSwarm::ConnectionClosed(down) => {
                self.connections.remove(&down.connection_id);
                true
            }
            // The server would report its client as unreachable after any failed dial, even one of
            // another behaviour, or one that this node itself refused.
            FromSwarm::DialFailure(failed) => {
                let is_own = self.dials.contains(&failed.connection_id);
                self.dials.retain(|id| *id != failed.connection_id);
                is_own && !matches!(failed.error, DialError::Denied { .. } | DialError::Aborted)
            }
            _ => false,
        }
    }

    /// Gives all connections to `peer` the address of the newest one.
    fn before_handler_event(
        &mut self,
        inner: &mut Behaviour,
        peer_id: PeerId,
        _: ConnectionId,
        _: &THandlerOutEvent<Behaviour>,
    ) {
        let all = self.connections.iter();
        let of_peer = all.filter(|(_, (peer, _))| *peer == peer_id);
        let Some((_, (_, new))) = of_peer.clone().next_back() else {
            return;
        };
        for (&connection_id, (_, old)) in of_peer {
            let change = AddressChange {
                peer_id,
                connection_id,
                old,
                new,
            };
            inner.on_swarm_event(FromSwarm::AddressChange(change));
        }
    }

    fn passes_output(&mut self, inner: &mut Behaviour, output: &Output<Behaviour>) -> bool {
        if let ToSwarm::Dial { opts } = output {
            self.dials.push(opts.connection_id());
        }
        if let ToSwarm::GenerateEvent(Event::OutboundProbe(event)) = output
            && let OutboundProbeEvent::Request { peer, .. } = event
        {
            inner.remove_server(peer);
            self.next_server = None;
        }
        // libp2p confirms an address on one server's report. The event loop decides instead.
        !matches!(output, ToSwarm::ExternalAddrConfirmed(_))
    }
}
