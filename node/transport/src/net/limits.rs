//! Connection limits per address and address block, which libp2p does not have.
//!
//! Also enforces the operator's `deny` and `allow` lists of peers and CIDR blocks.
//!
//! The limits keep one machine from filling the node's connection table. They are generous, because
//! internet providers put hundreds of customers behind one address. They apply before the Noise
//! handshake.
//!
//! Loopback and in-process addresses are exempt, since they belong to the operator's own machine.
//! All circuits together get one address's share of the total, since a whole town comes through one
//! relay. Members of this node's cluster are exempt from the block limits: they often share a
//! block, and all connect to its agent.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    net::IpAddr,
    task::{Context, Poll},
    time::Duration,
};

use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    swarm::{
        ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
        THandlerOutEvent, ToSwarm, dummy,
    },
};
use opus_config::Rule;
use opus_core::Time;
use opus_swarm::Clock;

use super::addr::{block_of, ip_of, is_name, is_relayed};

/// The limits; defaults as in docs/reference/settings.md.
#[derive(Clone, Copy, Debug)]
pub struct AddressLimits {
    /// Maximum connections per IP address.
    pub per_address: usize,
    /// Maximum connections per /24 (IPv4) or /56 (IPv6).
    pub per_block: usize,
    /// Maximum new connections per block and second.
    pub new_per_second: usize,
    /// Maximum part of the node's total connection limit that one IP address may use.
    pub share: usize,
}

/// Maximum concurrent handshakes per IP address. A stalled one counts for 10 s.
const HANDSHAKES_MAX: usize = 32;

impl Default for AddressLimits {
    fn default() -> Self {
        Self {
            per_address: 128,
            per_block: 256,
            new_per_second: 64,
            share: usize::MAX,
        }
    }
}

/// The operator's lists.
#[derive(Clone, Debug, Default)]
pub struct Lists {
    /// If not empty, only matching peers are admitted.
    pub allow: Vec<Rule>,
    /// Matching peers are never admitted.
    pub deny: Vec<Rule>,
}

impl Lists {
    /// Whether a peer at this address may be connected.
    pub fn admit(&self, peer: PeerId, address: &Multiaddr) -> bool {
        self.may_admit(Some(peer), address)
    }

    /// Whether an established connection may stay. The address behind a host name is unknown here,
    /// so an `allow` list that has address blocks is taken to admit it.
    pub fn may_keep(&self, peer: PeerId, address: &Multiaddr) -> bool {
        let is_unknown = is_name(address) && self.allow.iter().any(|rule| rule.peer().is_none());
        let is_denied = self.deny.iter().any(|rule| rule.matches(Some(peer), None));
        self.admit(peer, address) || (is_unknown && !is_denied)
    }

    /// Whether an address may be dialled. If `peer` is unknown, it may turn out to be on the
    /// `allow` list.
    pub(super) fn may_admit(&self, peer: Option<PeerId>, address: &Multiaddr) -> bool {
        let ip = ip_of(address);
        let named = |rules: &[Rule]| rules.iter().any(|rule| rule.matches(peer, ip));
        let unknown = || peer.is_none() && self.allow.iter().any(|rule| rule.peer().is_some());
        !named(&self.deny) && (self.allow.is_empty() || named(&self.allow) || unknown())
    }
}

/// Why a connection was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// Too many connections of this address.
    #[error("too many connections from {0}")]
    Address(IpAddr),
    /// Too many connections of this block.
    #[error("too many connections from the address block of {0}")]
    Block(IpAddr),
    /// This address has three quarters of all connections that the node admits.
    #[error("most of this node's connections are from {0}")]
    Share(IpAddr),
    /// Too many unfinished handshakes of this address.
    #[error("too many unfinished handshakes from {0}")]
    Handshakes(IpAddr),
    /// Too many new connections of this block within a second.
    #[error("connections from the address block of {0} come too fast")]
    Rate(IpAddr),
    /// On the operator's `deny` list, or not on the `allow` list.
    #[error("the operator's lists do not admit {0}")]
    Listed(PeerId),
    /// The node is close to `limits.memory`.
    #[error("the node is short of memory")]
    Memory,
}

impl Denied {
    /// The address, and the configuration key of the limit that it reached; `None` for the rate and
    /// the handshakes, whose limits are fixed, and for the operator's own lists.
    pub fn limit(&self) -> Option<(IpAddr, &'static str)> {
        match *self {
            Self::Address(ip) => Some((ip, "limits.per_address")),
            Self::Block(ip) => Some((ip, "limits.per_block")),
            Self::Share(ip) => Some((ip, "limits.connections")),
            Self::Rate(_) | Self::Handshakes(_) | Self::Listed(_) | Self::Memory => None,
        }
    }
}

/// Counts connections by address and block.
#[derive(Debug)]
pub struct Behaviour {
    clock: Clock,
    limits: AddressLimits,
    lists: Lists,
    /// Bounded by the swarm's limits on pending and established connections.
    connections: BTreeMap<ConnectionId, IpAddr>,
    /// Inbound connections through circuit relays.
    circuits: BTreeSet<ConnectionId>,
    /// Connections whose handshake is in progress.
    pending: BTreeSet<ConnectionId>,
    recent: VecDeque<(Time, IpAddr)>,
    /// Addresses of at most [`EXPECTED_MAX`] cluster members. Overflow: further members get no
    /// exemption.
    expected: BTreeMap<PeerId, Vec<IpAddr>>,
    /// The last connection that a configurable limit denied, and when.
    reached: Option<(Time, Denied)>,
    /// Whether other nodes may open new connections.
    accepts: bool,
}

/// Twice the maximum cluster size, to include departing members.
const EXPECTED_MAX: usize = 128;

/// Maximum recorded connection attempts of the last second. Overflow: further attempts are denied.
const RECENT_MAX: usize = 4_096;

impl Behaviour {
    /// Creates the behaviour, with no connections.
    pub fn new(limits: AddressLimits, lists: Lists, clock: Clock) -> Self {
        Self {
            clock,
            limits,
            lists,
            connections: BTreeMap::new(),
            circuits: BTreeSet::new(),
            pending: BTreeSet::new(),
            recent: VecDeque::new(),
            expected: BTreeMap::new(),
            reached: None,
            accepts: true,
        }
    }

    /// Replaces limits and lists, for new connections.
    pub fn reconfigure(&mut self, limits: AddressLimits, lists: Lists) {
        (self.limits, self.lists) = (limits, lists);
    }

    /// Sets whether other nodes may open new connections.
    pub fn accept(&mut self, accepts: bool) {
        self.accepts = accepts;
    }

    /// The configurable limit that was reached last, if that was within `age_max`.
    pub fn limit_reached(&self, age_max: Duration) -> Option<Denied> {
        let (at, denied) = self.reached?;
        (self.clock.now() - at <= age_max).then_some(denied)
    }

    /// Exempts the addresses of a cluster member from the block limits.
    pub fn expect(&mut self, peer: PeerId, addresses: &[Multiaddr]) {
        let room = self.expected.len() < EXPECTED_MAX || self.expected.contains_key(&peer);
        let ips: Vec<IpAddr> = addresses.iter().filter_map(ip_of).collect();
        if room && !ips.is_empty() {
            self.expected.insert(peer, ips);
        }
    }

    /// Ends the exemption of a former cluster member.
    pub fn forget(&mut self, peer: &PeerId) {
        self.expected.remove(peer);
    }

    fn is_expected(&self, ip: IpAddr) -> bool {
        self.expected.values().any(|ips| ips.contains(&ip))
    }

    fn admit(&mut self, connection: ConnectionId, remote: &Multiaddr) -> Result<(), Denied> {
        let Some(ip) = ip_of(remote).filter(|ip| !ip.is_loopback()) else {
            return Ok(());
        };
        let now = self.clock.now();
        while self
            .recent
            .front()
            .is_some_and(|(at, _)| now - *at >= Duration::from_secs(1))
        {
            self.recent.pop_front();
        }
        let result = self.check_limits(ip);
        if self.recent.len() < RECENT_MAX && !self.is_expected(ip) {
            self.recent.push_back((now, block_of(ip)));
        }
        match result {
            Ok(()) => {
                self.connections.insert(connection, ip);
                self.pending.insert(connection);
            }
            Err(denied) => {
                if denied.limit().is_some() {
                    self.reached = Some((now, denied));
                }
            }
        }
        result
    }

    fn admit_circuit(&mut self, connection: ConnectionId, relay: &Multiaddr) -> Result<(), Denied> {
        if self.circuits.len() >= self.limits.share
            && let Some(ip) = ip_of(relay)
        {
            self.reached = Some((self.clock.now(), Denied::Share(ip)));
            return Err(Denied::Share(ip));
        }

        self.circuits.insert(connection);
        Ok(())
    }

    fn remove(&mut self, connection: ConnectionId) {
        self.circuits.remove(&connection);
        self.connections.remove(&connection);
        self.pending.remove(&connection);
    }

    fn check_lists(&mut self, peer: PeerId, remote: &Multiaddr) -> Result<(), Denied> {
        if self.lists.admit(peer, remote) {
            return Ok(());
        }
        Err(Denied::Listed(peer))
    }

    fn check_limits(&self, ip: IpAddr) -> Result<(), Denied> {
        let block = block_of(ip);
        let expected = self.is_expected(ip);
        let recent = self
            .recent
            .iter()
            .filter(|(_, other)| *other == block)
            .count();
        let fast = recent >= self.limits.new_per_second && !expected;
        if fast || self.recent.len() >= RECENT_MAX {
            return Err(Denied::Rate(ip));
        }
        let of_address = self.connections.iter().filter(|(_, other)| **other == ip);
        let (count, pending) = of_address.fold((0, 0), |(count, pending), (id, _)| {
            (count + 1, pending + usize::from(self.pending.contains(id)))
        });
        if pending >= HANDSHAKES_MAX {
            return Err(Denied::Handshakes(ip));
        }
        if count >= self.limits.per_address {
            return Err(Denied::Address(ip));
        }
        if count >= self.limits.share {
            return Err(Denied::Share(ip));
        }
        if expected {
            return Ok(());
        }
        let in_block = self
            .connections
            .values()
            .filter(|other| block_of(**other) == block && !self.is_expected(**other));
        if in_block.count() >= self.limits.per_block {
            return Err(Denied::Block(ip));
        }
        Ok(())
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = dummy::ConnectionHandler;
    type ToSwarm = Infallible;

    fn handle_pending_inbound_connection(
        &mut self,
        connection: ConnectionId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        if !self.accepts {
            return Err(ConnectionDenied::new(Denied::Memory));
        }
        // For a circuit, the local address names the relay and the remote address only the peer.
        let admitted = if is_relayed(local) {
            self.admit_circuit(connection, local)
        } else {
            self.admit(connection, remote)
        };
        admitted.map_err(ConnectionDenied::new)
    }

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.check_lists(peer, remote)
            .map_err(ConnectionDenied::new)?;
        Ok(dummy::ConnectionHandler)
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        // The transport has already checked the resolved addresses of DNS names.
        if is_relayed(remote) || !is_name(remote) {
            self.check_lists(peer, remote)
                .map_err(ConnectionDenied::new)?;
        }
        Ok(dummy::ConnectionHandler)
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive; only connections concern this behaviour"
    )]
    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(up) => {
                self.pending.remove(&up.connection_id);
            }
            FromSwarm::ConnectionClosed(closed) => self.remove(closed.connection_id),
            FromSwarm::ListenFailure(failed) => self.remove(failed.connection_id),
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        _: PeerId,
        _: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        match event {}
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Infallible, THandlerInEvent<Self>>> {
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use libp2p::multiaddr::Protocol;

    use super::*;

    const SMALL: AddressLimits = AddressLimits {
        per_address: 4,
        per_block: 16,
        new_per_second: 10,
        share: usize::MAX,
    };

    fn at(ip: &str) -> Multiaddr {
        format!("/ip4/{ip}/tcp/1").parse().unwrap()
    }

    fn admit(behaviour: &mut Behaviour, id: usize, ip: &str) -> Result<(), Denied> {
        behaviour.admit(ConnectionId::new_unchecked(id), &at(ip))
    }

    /// Admits one connection from each of these hosts of one block.
    #[track_caller]
    fn assert_admits_hosts(behaviour: &mut Behaviour, hosts: std::ops::Range<usize>) {
        for id in hosts {
            assert_eq!(admit(behaviour, id, &format!("203.0.113.{id}")), Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn denies_fifth_connection_per_address_until_one_closes() {
        let mut behaviour = Behaviour::new(SMALL, Lists::default(), Clock::new());
        for id in 0..4 {
            assert_eq!(admit(&mut behaviour, id, "203.0.113.9"), Ok(()));
        }
        let ip = "203.0.113.9".parse().unwrap();
        let denied = Denied::Address(ip);
        assert_eq!(admit(&mut behaviour, 4, "203.0.113.9"), Err(denied));
        let minute = Duration::from_secs(60);
        assert_eq!(behaviour.limit_reached(minute), Some(denied));
        assert_eq!(denied.limit(), Some((ip, "limits.per_address")));
        behaviour
            .connections
            .remove(&ConnectionId::new_unchecked(0));
        assert_eq!(admit(&mut behaviour, 5, "203.0.113.9"), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_cannot_exhaust_handshakes_or_connections() {
        let limits = AddressLimits {
            share: 40,
            ..AddressLimits::default()
        };
        let mut behaviour = Behaviour::new(limits, Lists::default(), Clock::new());
        let ip = "203.0.113.9".parse().unwrap();
        for id in 0..HANDSHAKES_MAX {
            assert_eq!(admit(&mut behaviour, id, "203.0.113.9"), Ok(()));
        }
        let denied = admit(&mut behaviour, 100, "203.0.113.9");
        assert_eq!(denied, Err(Denied::Handshakes(ip)));
        assert_eq!(admit(&mut behaviour, 101, "203.0.114.9"), Ok(()));
        behaviour.pending.clear();
        for id in HANDSHAKES_MAX..40 {
            assert_eq!(admit(&mut behaviour, id, "203.0.113.9"), Ok(()));
        }
        let denied = admit(&mut behaviour, 102, "203.0.113.9");
        assert_eq!(denied, Err(Denied::Share(ip)));
        assert_eq!(admit(&mut behaviour, 103, "203.0.114.9"), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_block_is_limited_in_rate_and_in_number() {
        let mut behaviour = Behaviour::new(SMALL, Lists::default(), Clock::new());
        assert_admits_hosts(&mut behaviour, 0..10);
        let denied = admit(&mut behaviour, 10, "203.0.113.99");
        assert!(matches!(denied, Err(Denied::Rate(_))));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_admits_hosts(&mut behaviour, 10..16);
        let denied = admit(&mut behaviour, 16, "203.0.113.99");
        assert!(matches!(denied, Err(Denied::Block(_))));
        assert_eq!(admit(&mut behaviour, 17, "203.0.114.1"), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn only_cluster_members_are_exempt_from_block_limits() {
        let mut behaviour = Behaviour::new(SMALL, Lists::default(), Clock::new());
        let members: Vec<PeerId> = (0..47).map(|_| PeerId::random()).collect();
        for (id, member) in members.iter().enumerate() {
            behaviour.expect(*member, &[at(&format!("203.0.113.{id}"))]);
            let admitted = admit(&mut behaviour, id, &format!("203.0.113.{id}"));
            assert_eq!(admitted, Ok(()), "member {id}");
        }
        for id in 47..50 {
            assert_eq!(admit(&mut behaviour, id, "203.0.113.0"), Ok(()), "{id}");
        }
        let ip = "203.0.113.0".parse().unwrap();
        let fifth = admit(&mut behaviour, 50, "203.0.113.0");
        assert_eq!(fifth, Err(Denied::Address(ip)));
        assert_admits_hosts(&mut behaviour, 100..110);
        let outsider = admit(&mut behaviour, 110, "203.0.113.110");
        assert!(matches!(outsider, Err(Denied::Rate(_))));
        behaviour.forget(&members[1]);
        let once = admit(&mut behaviour, 111, "203.0.113.1");
        assert!(matches!(once, Err(Denied::Rate(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn circuits_are_limited_only_by_their_share() {
        let limits = AddressLimits {
            share: 200,
            ..SMALL
        };
        let mut behaviour = Behaviour::new(limits, Lists::default(), Clock::new());
        let relay = at("203.0.113.9").with(Protocol::P2p(PeerId::random()));
        let local = relay.with(Protocol::P2pCircuit);
        for id in 0..=200 {
            let peer = Multiaddr::from(Protocol::P2p(PeerId::random()));
            let id = ConnectionId::new_unchecked(id);
            let admitted = behaviour.handle_pending_inbound_connection(id, &local, &peer);
            assert_eq!(admitted.is_ok(), id < ConnectionId::new_unchecked(200));
        }
    }

    #[test]
    fn deny_overrides_allow_and_allow_excludes_others() {
        let (friend, foe) = (PeerId::random(), PeerId::random());
        let rule = |text: String| text.parse::<Rule>().unwrap();
        let lists = Lists {
            allow: vec![rule(friend.to_string()), rule("203.0.113.0/24".to_owned())],
            deny: vec![rule(foe.to_string())],
        };
        let near = "/ip4/203.0.113.9/tcp/1".parse().unwrap();
        let far = "/ip4/198.51.100.9/tcp/1".parse().unwrap();
        assert!(lists.admit(friend, &far) && lists.admit(PeerId::random(), &near));
        assert!(!lists.admit(foe, &near) && !lists.admit(PeerId::random(), &far));
    }

    #[tokio::test(start_paused = true)]
    async fn loopback_is_exempt() {
        let mut behaviour = Behaviour::new(SMALL, Lists::default(), Clock::new());
        for id in 0..100 {
            assert_eq!(admit(&mut behaviour, id, "127.0.0.1"), Ok(()));
        }
    }
}
