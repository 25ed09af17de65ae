//! The table of connected peers, and what the rest of the node reads from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use libp2p::{Multiaddr, PeerId, multiaddr::Protocol, swarm::ConnectionId};
use opus_core::NodeId;
use opus_swarm::meter::Route;

use super::Core;
use crate::net::{
    NetOptions,
    addr::{block_of, ip_of, is_global},
    limits::{Denied, Lists},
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
    /// Share of probes lost, if any were sent.
    pub loss: Option<f64>,
    /// The version that it reports.
    pub version: String,
}

/// One end of a connection.
#[derive(Debug)]
pub(super) struct End {
    /// Remote address.
    pub(super) address: Multiaddr,
    pub(super) is_relayed: bool,
    pub(super) is_dialled: bool,
    /// `None` for a circuit, whose bytes the connection to its relay counts.
    pub(super) route: Option<Route>,
    /// Public IP address of this node, as the peer observes it on this connection.
    pub(super) observed: Option<IpAddr>,
}

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) connections: BTreeMap<ConnectionId, End>,
    pub(super) ping: Option<Duration>,
    pub(super) version: String,
    /// Whether identify named dicast among its protocols.
    pub(super) in_tree: bool,
    /// Whether it is a circuit relay: only nodes that are proven public are.
    pub(super) is_relay: bool,
    /// Whether it tests the reachability of others.
    pub(super) is_tester: bool,
}

impl Link {
    fn direct(&self) -> impl Iterator<Item = &End> {
        self.connections.values().filter(|end| !end.is_relayed)
    }
}

/// Connected peers. Bounded by the connection limits.
#[derive(Debug, Default)]
pub(super) struct Links(pub(super) BTreeMap<PeerId, Link>);

impl Links {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Connected circuit relays, with their round trip and the address at which we dialled them.
    pub(super) fn relays(
        &self,
    ) -> impl Iterator<Item = (PeerId, Option<Duration>, Option<Multiaddr>)> {
        let relays = self.0.iter().filter(|(_, link)| link.is_relay);
        relays.filter_map(|(peer, link)| {
            let direct = link.direct().next()?;
            let dialled = direct.is_dialled.then(|| direct.address.clone());
            Some((*peer, link.ping, dialled))
        })
    }

    /// Whether a peer that is connected directly reports that it does not relay.
    pub(super) fn ceased_to_relay(&self, peer: &PeerId) -> bool {
        let link = self.0.get(peer);
        link.is_some_and(|link| !link.is_relay && link.direct().next().is_some())
    }

    /// Public IP addresses of peers that are connected directly.
    pub(super) fn public_ips(&self) -> impl Iterator<Item = IpAddr> {
        let ends = self.0.values().flat_map(Link::direct);
        let public = ends.filter(|end| is_global(&end.address));
        public.filter_map(|end| ip_of(&end.address))
    }

    /// Public IP address of a peer that is connected directly.
    pub(super) fn public_ip(&self, peer: &PeerId) -> Option<IpAddr> {
        let mut ends = self.0.get(peer)?.direct();
        ends.find_map(|end| ip_of(&end.address).filter(|_| is_global(&end.address)))
    }

    /// Address blocks of peers that can test whether strangers reach this node.
    pub(super) fn tester_blocks(&self) -> BTreeSet<IpAddr> {
        let testers = self.0.values().filter(|link| link.is_tester);
        let ends = testers.flat_map(Link::direct);
        let ips = ends.filter(|end| is_global(&end.address));
        ips.filter_map(|end| ip_of(&end.address))
            .map(block_of)
            .collect()
    }

    /// Public IP addresses of this node, as its peers observe them, with the number of peers.
    pub(super) fn observed(&self) -> BTreeMap<IpAddr, usize> {
        let mut peers = BTreeMap::new();
        for link in self.0.values() {
            let ips = link.connections.values().filter_map(|end| end.observed);
            for ip in ips.collect::<BTreeSet<_>>() {
                *peers.entry(ip).or_default() += 1;
            }
        }
        peers
    }

    /// The route of each direct connection, with its peer.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&PeerId, Route)> {
        self.0.iter().flat_map(|(peer, link)| {
            let routes = link.connections.values().filter_map(|end| end.route);
            routes.map(move |route| (peer, route))
        })
    }

    /// Connections that `lists` do not admit. One to a host name is judged by its peer alone.
    pub(super) fn unlisted(&self, lists: &Lists) -> Vec<ConnectionId> {
        let ends = self.0.iter().flat_map(|(peer, link)| {
            link.connections
                .iter()
                .map(move |(id, end)| (*peer, *id, &end.address))
        });
        let unlisted = ends.filter(|(peer, _, address)| !lists.may_keep(*peer, address));
        unlisted.map(|(_, id, _)| id).collect()
    }

    /// Peers that support dicast.
    pub(super) fn speakers(&self) -> impl Iterator<Item = PeerId> {
        let speak = |(peer, link): (&PeerId, &Link)| link.in_tree.then_some(*peer);
        self.0.iter().filter_map(speak)
    }

    /// Whether a peer is connected.
    pub(super) fn has(&self, peer: &PeerId) -> bool {
        self.0.contains_key(peer)
    }
}

impl Core {
    /// Addresses of connected peers, each ending in `/p2p/ID`: worth trying at the next start.
    /// Public nodes first.
    pub fn anchors(&self) -> Vec<Multiaddr> {
        let book = &self.swarm.behaviour().links.peers.book;
        let known = |peer: &PeerId| book.addresses(peer).into_iter().next();
        let full = |peer: &PeerId| Some(known(peer)?.with(Protocol::P2p(*peer)));
        let (relays, others): (Vec<_>, Vec<_>) =
            self.links.0.iter().partition(|(_, link)| link.is_relay);
        let peers = relays.into_iter().chain(others);
        peers.filter_map(|(peer, _)| full(peer)).collect()
    }

    /// Connections that the limits per address block denied.
    pub fn connections_denied(&self) -> u64 {
        self.swarm.behaviour().links.addresses.denied()
    }

    /// The limit per address or block that was reached within `age_max`, if one was.
    pub fn limit_reached(&self, age_max: Duration) -> Option<Denied> {
        let limits = &self.swarm.behaviour().links.addresses;
        limits.limit_reached(age_max)
    }

    /// Since the node was built.
    pub fn uptime_ms(&self) -> u64 {
        self.clock.now().as_micros() / 1_000
    }

    /// Number of connected peers.
    pub fn peer_count(&self) -> usize {
        self.links.0.len()
    }

    /// Number of peers that are connected through a circuit relay only.
    pub fn relayed_peer_count(&self) -> usize {
        let links = self.links.0.values();
        links.filter(|link| link.direct().next().is_none()).count()
    }

    /// Applies the connection limits, lists and bootstrap addresses of `options`, and closes the
    /// connections that the lists no longer admit. All other options need a restart.
    pub fn reconfigure(&mut self, options: NetOptions) {
        self.guard
            .reconfigure(&options.bootstrap, options.lists.clone());
        self.behaviour().links.reconfigure(&options);
        for connection in self.links.unlisted(&options.lists) {
            self.swarm.close_connection(connection);
        }
        if self.options.bootstrap != options.bootstrap {
            self.vigil.bootstrap_failure = None;
        }
        self.options.bootstrap = options.bootstrap;
        self.options.lists = options.lists;
    }

    /// Whether the operator has configured bootstrap addresses.
    pub fn has_bootstrap(&self) -> bool {
        !self.options.bootstrap.is_empty()
    }

    /// Connected peers, ascending by id.
    pub fn peer_rows(&self) -> Vec<PeerRow> {
        self.links
            .0
            .iter()
            .map(|(peer, link)| self.row(*peer, link))
            .collect()
    }

    fn row(&self, peer: PeerId, link: &Link) -> PeerRow {
        let now = self.clock.now();
        let path = opus_swarm::node_id(&peer).and_then(|id: NodeId| self.probe().path(now, id));
        let ping_ms = link.ping.map(|rtt| rtt.as_secs_f64() * 1_000.0);
        let probed_ms = path.map(|path| f64::from(path.rtt_smoothed_us) / 1_000.0);
        let sent = path.filter(|path| path.sent > 0);
        // The direct connection is in use if there is one.
        let newest = link.direct().last();
        let newest = newest.or_else(|| link.connections.values().next_back());
        let address = newest.map_or_else(Multiaddr::empty, |end| end.address.clone());
        PeerRow {
            peer,
            relayed: link.direct().next().is_none(),
            address,
            rtt_ms: probed_ms.or(ping_ms),
            loss: sent.map(|path| f64::from(path.lost) / f64::from(path.sent)),
            version: link.version.clone(),
        }
    }
}
