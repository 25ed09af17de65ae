//! Tracks the connections to one peer and selects the one to send on.

use libp2p::{
    Multiaddr,
    core::{ConnectedPoint, Endpoint, transport::PortUse},
    multiaddr::Protocol,
    swarm::ConnectionId,
};
use opus_core::NodeId;

/// Preference order of connections; the smallest rank is used. Both ends compute the same order,
/// except for the age.
///
/// Direct connections come first. Then comes QUIC, whose window survives random loss, except within
/// a LAN. Then come those dialled by the smaller identity, and then older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    relayed: bool,
    slowed_by_loss: bool,
    dialled_by_larger: bool,
    id: ConnectionId,
}

impl Rank {
    pub(crate) fn new(
        id: ConnectionId,
        endpoint: &ConnectedPoint,
        local: NodeId,
        remote: NodeId,
    ) -> Self {
        let dialled_by_us = match endpoint {
            // After hole punching both ends dialled; the roles were agreed on beforehand.
            ConnectedPoint::Dialer { role_override, .. } => *role_override == Endpoint::Dialer,
            ConnectedPoint::Listener { .. } => false,
        };
        Self {
            relayed: endpoint.is_relayed(),
            slowed_by_loss: is_slowed_by_loss(endpoint),
            dialled_by_larger: dialled_by_us != (local < remote),
            id,
        }
    }
}

/// Whether a connection may lose packets, and is not direct QUIC.
pub fn is_slowed_by_loss(end: &ConnectedPoint) -> bool {
    let is_safe = |part: Protocol<'_>| {
        part == Protocol::QuicV1
            || matches!(part, Protocol::Ip4(ip) if ip.is_loopback() || ip.is_private())
            || matches!(part, Protocol::Ip6(ip) if ip.is_loopback())
    };
    end.is_relayed() || !end.get_remote_address().iter().any(is_safe)
}

/// Whether a connection leads through a circuit relay, before its [`ConnectedPoint`] is known.
///
/// `over`: the local address of an inbound connection, the remote one of an outbound one. The
/// remote address of an inbound circuit is `/p2p/ID` and does not show it.
pub(crate) fn is_circuit(over: &Multiaddr) -> bool {
    over.iter().any(|part| part == Protocol::P2pCircuit)
}

/// Whether this end dialled from a new port to test the peer's reachability, as `AutoNAT` does.
/// Such a connection may close at any time, so it must not carry other traffic.
pub fn is_dial_back(end: &ConnectedPoint) -> bool {
    matches!(end, ConnectedPoint::Dialer { port_use, .. } if *port_use == PortUse::New)
}

/// The usable connections to one peer, each with a value of type `P`. The swarm's connection limits
/// bound their number.
#[derive(Debug)]
pub(crate) struct Connections<P> {
    /// Sorted by ascending rank. The first is the active connection.
    items: Vec<(Rank, P)>,
}

impl<P> Connections<P> {
    pub(crate) fn new() -> Self {
        Self { items: Vec::new() }
    }

    pub(crate) fn insert(&mut self, rank: Rank, port: P) {
        let index = self.items.partition_point(|(other, _)| *other < rank);
        // Most peers have one connection.
        self.items.reserve_exact(1);
        self.items.insert(index, (rank, port));
    }

    /// Removes a closed or unusable connection. Returns whether it was present.
    pub(crate) fn remove(&mut self, id: ConnectionId) -> bool {
        let before = self.items.len();
        self.items.retain(|(rank, _)| rank.id != id);
        self.items.len() < before
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<&P> {
        let found = self.items.iter().find(|(rank, _)| rank.id == id);
        found.map(|(_, port)| port)
    }

    /// All connections, the active one first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &P)> {
        self.items.iter().map(|(rank, port)| (rank.id, port))
    }

    /// The connection to send on.
    pub(crate) fn active(&self) -> Option<ConnectionId> {
        self.items.first().map(|(rank, _)| rank.id)
    }
}

#[cfg(test)]
mod tests {
    use libp2p::core::transport::PortUse;

    use super::*;

    const SMALL: NodeId = NodeId([1; 32]);
    const LARGE: NodeId = NodeId([2; 32]);

    fn id(id: usize) -> ConnectionId {
        ConnectionId::new_unchecked(id)
    }

    fn dialled(address: &str, role_override: Endpoint) -> ConnectedPoint {
        ConnectedPoint::Dialer {
            address: address.parse().unwrap(),
            role_override,
            port_use: PortUse::Reuse,
        }
    }

    fn accepted(address: &str) -> ConnectedPoint {
        let address: Multiaddr = address.parse().unwrap();
        ConnectedPoint::Listener {
            local_addr: address.clone(),
            send_back_addr: address,
        }
    }

    /// Returns the active connection at one end after simultaneous dials.
    fn active(local: NodeId, remote: NodeId, dialled_id: usize, accepted_id: usize) -> usize {
        let mut connections = Connections::new();
        let own = dialled("/memory/1", Endpoint::Dialer);
        let theirs = accepted("/memory/1");
        connections.insert(Rank::new(id(dialled_id), &own, local, remote), dialled_id);
        connections.insert(
            Rank::new(id(accepted_id), &theirs, local, remote),
            accepted_id,
        );
        let active = connections.active().unwrap();
        *connections.get(active).unwrap()
    }

    #[test]
    fn both_ends_prefer_the_smaller_nodes_dial() {
        assert_eq!(
            active(SMALL, LARGE, 1, 2),
            1,
            "the small node uses its own dial"
        );
        assert_eq!(
            active(LARGE, SMALL, 1, 2),
            2,
            "the large node uses the other's dial"
        );
    }

    #[test]
    fn both_ends_of_a_punched_hole_rank_it_alike() {
        let as_dialler = dialled("/memory/1", Endpoint::Dialer);
        let as_listener = dialled("/memory/1", Endpoint::Listener);
        let small = Rank::new(id(1), &as_dialler, SMALL, LARGE);
        let large = Rank::new(id(1), &as_listener, LARGE, SMALL);
        assert_eq!(small, large);
    }

    #[test]
    fn prefers_quic_to_older_tcp_except_in_a_lan() {
        for (ip, prefers_quic) in [("203.0.113.1", true), ("10.0.0.1", false)] {
            let tcp = dialled(&format!("/ip4/{ip}/tcp/1"), Endpoint::Dialer);
            let quic = accepted(&format!("/ip4/{ip}/udp/1/quic-v1"));

            let tcp = Rank::new(id(1), &tcp, SMALL, LARGE);
            let quic = Rank::new(id(2), &quic, SMALL, LARGE);

            assert_eq!(quic < tcp, prefers_quic, "{ip}");
        }
    }

    #[test]
    fn prefers_direct_connection_to_older_relayed_one() {
        let relayed = dialled("/memory/1/p2p-circuit", Endpoint::Dialer);
        let direct = dialled("/memory/1", Endpoint::Dialer);
        let mut connections = Connections::new();
        connections.insert(Rank::new(id(1), &relayed, SMALL, LARGE), ());
        assert_eq!(connections.active(), Some(id(1)));
        connections.insert(Rank::new(id(2), &direct, SMALL, LARGE), ());
        assert_eq!(connections.active(), Some(id(2)));
        assert!(connections.remove(id(2)));
        assert_eq!(connections.active(), Some(id(1)));
    }
}
