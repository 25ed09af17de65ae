//! The table of connected peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use libp2p::{Multiaddr, PeerId, swarm::ConnectionId};
use opus_congestion::{QuicUpgrade, is_distant};
use opus_core::{FlatMap, Time};
use opus_swarm::{frames::is_quic, meter::Route};
use opus_transport::net::{
    addr::{ip_of, is_global},
    limits::Lists,
};

/// One connected peer, for `node.peers`.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerRow {
    /// The peer.
    pub peer: PeerId,
    /// The remote address of the newest connection.
    pub address: Multiaddr,
    /// Whether it goes through a circuit relay.
    pub relayed: bool,
    /// Round trip in milliseconds, if known.
    pub rtt_ms: Option<f64>,
    /// Fraction of recent packets to it that were lost, if the transport tells.
    pub loss: Option<f64>,
    /// The version that it reports.
    pub version: String,
}

/// One connection to a peer.
#[derive(Debug)]
pub(super) struct PeerConnection {
    /// Remote address.
    pub(super) address: Multiaddr,
    pub(super) is_relayed: bool,
    pub(super) is_dialled: bool,
    /// `None` for a circuit, whose bytes the connection to its relay counts.
    pub(super) route: Option<Route>,
    /// Public IP address of this node, as the peer observes it on this connection.
    pub(super) observed: Option<IpAddr>,
    /// The port that goes with it.
    pub(super) observed_port: Option<u16>,
    /// Whether the peer has dialled a name, and so reports that instead of an IP address.
    pub(super) is_called_by_name: bool,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent protocols")]
pub(super) struct ConnectedPeer {
    pub(super) connections: FlatMap<ConnectionId, PeerConnection>,
    pub(super) ping: Option<Duration>,
    /// The least ping so far, which no queue has lengthened.
    pub(super) ping_min: Option<Duration>,
    pub(super) upgrade: QuicUpgrade,
    pub(super) version: String,
    /// When it is disconnected at the latest, because it has another network or wire.
    pub(super) leaves_at: Option<Time>,
    /// Whether it has another network, and so is disconnected once it `has_our_identify`.
    pub(super) has_other_network: bool,
    pub(super) has_our_identify: bool,
    /// Whether identify named dicast among its protocols.
    pub(super) supports_dicast: bool,
    /// Whether it is a circuit relay, which implies that it is proven public.
    pub(super) is_relay: bool,
    /// Whether it accepts circuits, and has no role of a public node.
    pub(super) needs_relay: bool,
    /// Whether it tests the reachability of others.
    pub(super) is_autonat_server: bool,
}

impl ConnectedPeer {
    /// Whether the peer is distant, and has no connection over QUIC.
    pub(super) fn lacks_quic(&self) -> bool {
        self.ping_min.is_some_and(is_distant) && !self.direct().any(|end| is_quic(&end.address))
    }

    /// Whether to dial QUIC, given that the peer is busy.
    pub(super) fn wants_quic(&self, now: Time) -> bool {
        self.lacks_quic()
            && self
                .ping_min
                .is_some_and(|rtt| self.upgrade.is_due(now, rtt))
    }

    pub(super) fn direct(&self) -> impl Iterator<Item = &PeerConnection> {
        self.connections.values().filter(|end| !end.is_relayed)
    }
}

/// Connected peers. Bounded by the connection limits.
#[derive(Debug)]
pub(super) struct PeerTable {
    peers: BTreeMap<PeerId, ConnectedPeer>,
    is_secluded: bool,
}

impl PeerTable {
    pub(super) const fn new() -> Self {
        Self {
            peers: BTreeMap::new(),
            is_secluded: true,
        }
    }

    pub(super) fn insert(&mut self, peer: PeerId, id: ConnectionId, connection: PeerConnection) {
        self.peers
            .entry(peer)
            .or_default()
            .connections
            .insert(id, connection);
    }

    /// Removes a connection, and the peer with its last one.
    pub(super) fn remove(&mut self, peer: &PeerId, id: ConnectionId) {
        if let Some(state) = self.peers.get_mut(peer) {
            state.connections.remove(&id);
            if state.connections.is_empty() {
                self.peers.remove(peer);
            }
        }
    }

    /// Recomputes [`Self::is_secluded`], and returns whether it has changed.
    pub(super) fn update_seclusion(&mut self) -> bool {
        let is_secluded = self.public_ips().next().is_none();
        std::mem::replace(&mut self.is_secluded, is_secluded) != is_secluded
    }

    pub(super) fn get_mut(&mut self, peer: &PeerId) -> Option<&mut ConnectedPeer> {
        self.peers.get_mut(peer)
    }

    pub(super) fn get(&self, peer: &PeerId) -> Option<&ConnectedPeer> {
        self.peers.get(peer)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&PeerId, &ConnectedPeer)> {
        self.peers.iter()
    }

    /// Whether no peer is connected over a public address.
    pub(super) const fn is_secluded(&self) -> bool {
        self.is_secluded
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Connected circuit relays, each with its round trip and the address that this node dialled.
    pub(super) fn relays(
        &self,
    ) -> impl Iterator<Item = (PeerId, Option<Duration>, Option<Multiaddr>)> {
        let relays = self.peers.iter().filter(|(_, state)| state.is_relay);
        relays.filter_map(|(peer, state)| {
            let direct = state.direct().next()?;
            let dialled = direct.is_dialled.then(|| direct.address.clone());
            Some((*peer, state.ping, dialled))
        })
    }

    /// The ports of this node that its relays observe.
    pub(super) fn ports_at_relays(&self) -> impl Iterator<Item = u16> {
        let relays = self.peers.values().filter(|state| state.is_relay);
        relays
            .flat_map(ConnectedPeer::direct)
            .filter_map(|end| end.observed_port)
    }

    /// Number of public IP addresses behind which a connected peer needs a relay.
    pub(super) fn homes(&self) -> usize {
        let peers = self.peers.values().filter(|state| state.needs_relay);
        let ends = peers.filter_map(|state| state.direct().find(|end| is_global(&end.address)));
        ends.filter_map(|end| ip_of(&end.address))
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// Whether a peer that is connected directly reports that it does not relay.
    pub(super) fn stopped_relaying(&self, peer: &PeerId) -> bool {
        let state = self.peers.get(peer);
        state.is_some_and(|state| !state.is_relay && state.direct().next().is_some())
    }

    /// Public IP addresses of peers that are connected directly.
    fn public_ips(&self) -> impl Iterator<Item = IpAddr> {
        let ends = self.peers.values().flat_map(ConnectedPeer::direct);
        let public = ends.filter(|end| is_global(&end.address));
        public.filter_map(|end| ip_of(&end.address))
    }

    /// Public IP addresses of this node, as its peers observe them, with the number of peers.
    pub(super) fn observed(&self) -> BTreeMap<IpAddr, usize> {
        let mut peers = BTreeMap::new();
        for state in self.peers.values() {
            let ips = state.connections.values().filter_map(|end| end.observed);
            for ip in ips.collect::<BTreeSet<_>>() {
                *peers.entry(ip).or_default() += 1;
            }
        }
        peers
    }

    /// The route of each direct connection, with its peer.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&PeerId, Route)> {
        self.peers.iter().flat_map(|(peer, state)| {
            let routes = state.connections.values().filter_map(|end| end.route);
            routes.map(move |route| (peer, route))
        })
    }

    /// Connections that `lists` do not admit. For a host name, only the peer id is checked.
    pub(super) fn unlisted(&self, lists: &Lists) -> Vec<ConnectionId> {
        let ends = self.peers.iter().flat_map(|(peer, state)| {
            state
                .connections
                .iter()
                .map(move |(id, end)| (*peer, *id, &end.address))
        });
        let unlisted = ends.filter(|(peer, _, address)| !lists.may_keep(*peer, address));
        unlisted.map(|(_, id, _)| id).collect()
    }

    /// Peers of another network or wire whose time is up.
    pub(super) fn leaving(&self, now: Time) -> Vec<PeerId> {
        let is_due = |state: &ConnectedPeer| state.leaves_at.is_some_and(|at| at <= now);
        let due = self.peers.iter().filter(|(_, state)| is_due(state));
        due.map(|(peer, _)| *peer).collect()
    }

    /// Peers that support dicast.
    pub(super) fn dicast_peers(&self) -> impl Iterator<Item = PeerId> {
        let speak =
            |(peer, state): (&PeerId, &ConnectedPeer)| state.supports_dicast.then_some(*peer);
        self.peers.iter().filter_map(speak)
    }

    /// Whether a peer is connected.
    pub(super) fn has(&self, peer: &PeerId) -> bool {
        self.peers.contains_key(peer)
    }
}
