//! Makes circuits use QUIC on the way to their relay. libp2p's client takes the oldest connection,
//! and a node usually meets its first relay over TCP.
//!
//! The client also panics if a relay confirms a reservation whose listener has been removed.

use std::collections::{BTreeMap, BTreeSet};

use libp2p::{
    Multiaddr, PeerId, relay,
    swarm::{
        ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, ToSwarm,
        behaviour::{ConnectionClosed, ConnectionEstablished},
    },
};
use opus_swarm::{is_dial_back, is_slowed_by_loss};

use super::{Correction, Output};

/// The connections that may change places. Bounded by the swarm's limits.
#[derive(Debug, Default)]
pub struct QuicFirst {
    /// The direct connections over TCP without a reservation.
    unused: BTreeMap<PeerId, Vec<ConnectionId>>,
    /// The client's own dials, which are in use from the start.
    dials: BTreeSet<ConnectionId>,
    /// The connections whose reservation was given up.
    released: BTreeSet<ConnectionId>,
}

impl QuicFirst {
    fn forget(&mut self, peer: PeerId, connection: ConnectionId) {
        if let Some(unused) = self.unused.get_mut(&peer) {
            unused.retain(|&other| other != connection);
            if unused.is_empty() {
                self.unused.remove(&peer);
            }
        }
    }
}

impl Correction for QuicFirst {
    type Inner = relay::client::Behaviour;
    type Handler = libp2p::swarm::THandler<Self::Inner>;

    fn passes_event(&mut self, inner: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        if let FromSwarm::ConnectionClosed(down) = event {
            self.forget(down.peer_id, down.connection_id);
            self.released.remove(&down.connection_id);
        } else if let FromSwarm::DialFailure(failed) = event {
            self.dials.remove(&failed.connection_id);
        }

        let FromSwarm::ConnectionEstablished(up) = event else {
            return true;
        };
        if self.dials.remove(&up.connection_id)
            || up.endpoint.is_relayed()
            || is_dial_back(up.endpoint)
        {
            return true;
        }
        if is_slowed_by_loss(up.endpoint) {
            self.unused
                .entry(up.peer_id)
                .or_default()
                .push(up.connection_id);
            return true;
        }

        inner.on_swarm_event(event);
        for &connection_id in self.unused.get(&up.peer_id).into_iter().flatten() {
            move_to_back(
                inner,
                ConnectionEstablished {
                    connection_id,
                    ..up
                },
            );
        }

        false
    }

    /// Inbound circuits inherit this address, and would not name a relay that has dialled us.
    fn inbound_address(peer: PeerId, remote: &Multiaddr) -> Multiaddr {
        let (Ok(address) | Err(address)) = remote.clone().with_p2p(peer);
        address
    }

    fn hears(&self, connection: ConnectionId) -> bool {
        !self.released.contains(&connection)
    }

    fn passes_output(&mut self, _: &mut Self::Inner, output: &Output<Self::Inner>) -> bool {
        if let ToSwarm::NotifyHandler {
            peer_id,
            handler: NotifyHandler::One(connection),
            event,
        } = output
        {
            // The type of the command is private.
            let command = format!("{event:?}");

            if command.contains("ResetReservation") {
                self.released.insert(*connection);
            } else if !command.contains("EstablishCircuit") {
                self.released.remove(connection);
                // A connection that seemed to close would lose its reservation.
                self.forget(*peer_id, *connection);
            }
        }
        if let ToSwarm::Dial { opts } = output {
            self.dials.insert(opts.connection_id());
        }

        true
    }
}

/// The client reads the endpoint only to tell circuits from direct connections.
fn move_to_back(client: &mut relay::client::Behaviour, up: ConnectionEstablished<'_>) {
    client.on_swarm_event(FromSwarm::ConnectionClosed(ConnectionClosed {
        peer_id: up.peer_id,
        connection_id: up.connection_id,
        endpoint: up.endpoint,
        cause: None,
        remaining_established: 1,
    }));
    client.on_swarm_event(FromSwarm::ConnectionEstablished(up));
}

#[cfg(test)]
mod tests {
    use libp2p::multiaddr::Protocol;

    use super::*;
    use crate::net::addr::relay_of;

    #[test]
    fn circuit_names_a_relay_that_has_dialled_us() {
        let relay = PeerId::random();
        let remote = "/ip4/192.0.2.1/udp/4801/quic-v1".parse().unwrap();

        let circuit = QuicFirst::inbound_address(relay, &remote).with(Protocol::P2pCircuit);

        assert_eq!(relay_of(&circuit), Some(relay));
    }
}
