//! The address book: a bounded table of peer addresses, filtered by the address policy.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use libp2p::{Multiaddr, PeerId};
use opus_core::{Backoff, Time};

use super::{
    addr::{Policy, is_relayed, relay_of, without_peer},
    shared_port::fallback_of,
};

/// Maximum datagram addresses per peer; a request goes to all. Overflow: evicts the oldest.
const DATAGRAM_ADDRESSES_MAX: usize = 3;
/// Maximum peers. Overflow: evicts the least recently seen peer that is not configured.
const PEERS_MAX: usize = 4_096;
/// Maximum addresses per peer. Overflow: evicts the oldest learned one.
const ADDRESSES_MAX: usize = 8;
/// Wait after the first failed dial; doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff between the mesh's dials to one peer.
pub const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Maximum backoff for a configured peer. It may be the only way into the network, and users expect
/// recovery within 30 s of its return.
const BACKOFF_CONFIGURED_MAX: Duration = Duration::from_secs(8);

/// How an address became known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// From the local network: mDNS, or a peer that is connected over a private address.
    Local,
    /// From a hint, a record, or a peer elsewhere.
    Remote,
}

#[derive(Clone, Debug)]
struct Learned {
    address: Multiaddr,
    source: AddressSource,
}

#[derive(Debug, Default)]
struct Entry {
    /// Configured addresses. They bypass the policy and are never evicted.
    configured: Vec<Multiaddr>,
    /// Learned from others, oldest first; each allowed by the policy.
    learned: Vec<Learned>,
    /// Datagram addresses allowed by the policy, newest last; at most [`DATAGRAM_ADDRESSES_MAX`].
    datagram_addresses: Vec<SocketAddr>,
    /// Whether its hint or the last dial showed that it takes a circuit.
    is_behind_router: bool,
    last_seen: Time,
    failures: u32,
    retry_at: Time,
}

impl Entry {
    /// Whether a dial is likely to succeed without a circuit, or the operator has asked for it.
    fn is_dialable(&self) -> bool {
        let is_direct = |learned: &Learned| {
            !is_relayed(&learned.address)
                && (!self.is_behind_router || learned.source == AddressSource::Local)
        };
        !self.configured.is_empty() || self.learned.iter().any(is_direct)
    }
}

/// Addresses by peer.
#[derive(Debug)]
pub struct AddressBook {
    me: PeerId,
    policy: Policy,
    /// True while no peer is connected over a public address. Private addresses are then
    /// unambiguous, because no other home is in the network.
    is_secluded: bool,
    entries: BTreeMap<PeerId, Entry>,
}

impl AddressBook {
    /// An empty book of node `me`.
    pub fn new(me: PeerId, policy: Policy) -> Self {
        Self {
            me,
            policy,
            is_secluded: true,
            entries: BTreeMap::new(),
        }
    }

    /// Replaces the policy, and drops the learned addresses that it does not allow.
    pub fn set_policy(&mut self, policy: Policy) {
        self.policy = policy;
        self.apply_policy();
    }

    /// Sets whether all of this node's connections use private addresses. Private addresses from
    /// hints are accepted only in that case.
    pub fn set_secluded(&mut self, is_secluded: bool) {
        if std::mem::replace(&mut self.is_secluded, is_secluded) && !is_secluded {
            self.apply_policy();
        }
    }

    /// Drops addresses that the policy forbids.
    fn apply_policy(&mut self) {
        let (policy, is_secluded) = (&self.policy, self.is_secluded);
        for entry in self.entries.values_mut() {
            entry
                .learned
                .retain(|it| allows(policy, is_secluded, &it.address, it.source));
            entry
                .datagram_addresses
                .retain(|place| allows(policy, is_secluded, &at(place), AddressSource::Remote));
        }
    }

    /// This node.
    pub fn me(&self) -> PeerId {
        self.me
    }

    /// Adds a configured address.
    pub fn add_configured(&mut self, now: Time, peer: PeerId, address: Multiaddr) {
        let address = without_peer(address);
        if let Some(entry) = self.entry(now, peer)
            && !entry.configured.contains(&address)
            && entry.configured.len() < ADDRESSES_MAX
        {
            entry.configured.push(address);
        }
    }

    /// Removes all configured addresses.
    pub fn clear_configured(&mut self) {
        for entry in self.entries.values_mut() {
            entry.configured.clear();
        }
    }

    /// Adds an address learned from a peer. Returns whether it may be dialled.
    pub fn learn(
        &mut self,
        now: Time,
        peer: PeerId,
        address: Multiaddr,
        source: AddressSource,
    ) -> bool {
        let address = without_peer(address);
        // A peer with a reservation at this node is already connected to it.
        let is_ours = relay_of(&address) == Some(self.me);
        if is_ours || !allows(&self.policy, self.is_secluded, &address, source) {
            return false;
        }
        let Some(entry) = self.entry(now, peer) else {
            return false;
        };
        entry.last_seen = now;
        let known = entry.learned.iter().position(|it| it.address == address);
        let mut learned = Learned { address, source };
        if let Some(known) = known.map(|at| entry.learned.remove(at)) {
            if known.source == AddressSource::Local {
                learned.source = AddressSource::Local;
            }
        } else if entry.learned.len() >= ADDRESSES_MAX {
            entry.learned.remove(0);
        }
        entry.learned.push(learned);
        true
    }

    /// Adds datagram addresses learned from a peer.
    pub fn learn_datagram_addresses(
        &mut self,
        now: Time,
        peer: PeerId,
        mut places: Vec<SocketAddr>,
    ) {
        let (policy, is_secluded) = (&self.policy, self.is_secluded);
        places.retain(|place| allows(policy, is_secluded, &at(place), AddressSource::Remote));
        let Some(entry) = self.entry(now, peer).filter(|_| !places.is_empty()) else {
            return;
        };
        // New addresses may be wrong, so keep the old ones while there is room.
        entry
            .datagram_addresses
            .retain(|place| !places.contains(place));
        entry.datagram_addresses.append(&mut places);
        let beyond = entry
            .datagram_addresses
            .len()
            .saturating_sub(DATAGRAM_ADDRESSES_MAX);
        entry.datagram_addresses.drain(..beyond);
    }

    /// The known datagram addresses of `peer`.
    pub fn datagram_addresses(&self, peer: &PeerId) -> &[SocketAddr] {
        let entry = self.entries.get(peer);
        entry.map_or(&[], |entry| &entry.datagram_addresses)
    }

    fn entry(&mut self, now: Time, peer: PeerId) -> Option<&mut Entry> {
        if peer == self.me {
            return None;
        }
        if !self.entries.contains_key(&peer) && self.entries.len() >= PEERS_MAX {
            self.evict()?;
        }
        Some(self.entries.entry(peer).or_insert_with(|| Entry {
            last_seen: now,
            ..Entry::default()
        }))
    }

    fn evict(&mut self) -> Option<()> {
        let learned = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.configured.is_empty());
        let oldest = learned
            .min_by_key(|(_, entry)| entry.last_seen)
            .map(|(peer, _)| *peer)?;
        self.entries.remove(&oldest).map(|_| ())
    }

    /// The addresses to dial for `peer`: configured ones, then learned ones (newest first), and
    /// circuits last.
    pub fn addresses(&self, peer: &PeerId) -> Vec<Multiaddr> {
        let Some(entry) = self.entries.get(peer) else {
            return Vec::new();
        };
        let learned = entry.learned.iter().rev().map(|it| &it.address);
        let (circuits, direct): (Vec<_>, Vec<_>) = learned.partition(|address| is_relayed(address));
        let all = entry.configured.iter().chain(direct).chain(circuits);
        all.cloned().collect()
    }

    /// Like [`Self::addresses`]. After a failed dial, it adds the ports of gateways.
    pub fn addresses_to_dial(&self, peer: &PeerId) -> Vec<Multiaddr> {
        let mut addresses = self.addresses(peer);
        if let Some(entry) = self.entries.get(peer).filter(|entry| entry.failures > 0) {
            addresses.extend(entry.configured.iter().filter_map(fallback_of));
        }
        addresses
    }

    /// Drops the addresses of `peer` that others have reported.
    pub fn forget_learned(&mut self, peer: &PeerId) {
        if let Some(entry) = self.entries.get_mut(peer) {
            entry.learned.clear();
        }
    }

    /// The addresses of `peer` that may be shared with other nodes.
    pub fn shareable(&self, peer: &PeerId) -> Vec<Multiaddr> {
        let mut addresses = self.addresses(peer);
        addresses.retain(|address| self.is_secluded || !self.policy.is_local(address));
        addresses
    }

    /// Records a failed dial and extends the peer's backoff.
    pub fn failed(&mut self, now: Time, peer: &PeerId) {
        if let Some(entry) = self.entries.get_mut(peer) {
            let backoff_max = if entry.configured.is_empty() {
                BACKOFF_MAX
            } else {
                BACKOFF_CONFIGURED_MAX
            };
            let wait = Backoff::new(BACKOFF_MIN, backoff_max).nth(entry.failures);
            entry.failures = entry.failures.saturating_add(1);
            entry.retry_at = now + wait;
        }
    }

    /// Applies the maximum backoff to a peer of another network or wire.
    pub fn back_off_fully(&mut self, now: Time, peer: &PeerId) {
        if let Some(entry) = self.entries.get_mut(peer) {
            entry.retry_at = now + BACKOFF_MAX;
        }
    }

    /// Resets all backoffs after a change of the local network.
    pub fn reset_backoffs(&mut self) {
        for entry in self.entries.values_mut() {
            entry.failures = 0;
            entry.retry_at = Time::ZERO;
        }
    }

    /// Records a new connection and resets the peer's backoff.
    pub fn connected(&mut self, now: Time, peer: &PeerId) {
        if let Some(entry) = self.entries.get_mut(peer) {
            entry.failures = 0;
            entry.retry_at = Time::ZERO;
            entry.last_seen = now;
        }
    }

    /// Records whether `peer` takes a circuit, whatever its other addresses are.
    pub fn set_behind_router(&mut self, peer: &PeerId, is_behind_router: bool) {
        if let Some(entry) = self.entries.get_mut(peer) {
            entry.is_behind_router = is_behind_router;
        }
    }

    /// Whether the operator has configured an address of `peer`.
    pub fn is_configured(&self, peer: &PeerId) -> bool {
        self.entries
            .get(peer)
            .is_some_and(|entry| !entry.configured.is_empty())
    }

    /// Peers that need no circuit and are not in backoff, each with whether it is configured.
    pub fn dialable(&self, now: Time) -> impl Iterator<Item = (&PeerId, bool)> {
        self.entries
            .iter()
            .filter(move |(_, entry)| entry.retry_at <= now)
            .filter(|(_, entry)| entry.is_dialable())
            .map(|(peer, entry)| (peer, !entry.configured.is_empty()))
    }
}

fn allows(policy: &Policy, is_secluded: bool, address: &Multiaddr, source: AddressSource) -> bool {
    let is_valid_here = source == AddressSource::Local || is_secluded || !policy.is_local(address);
    policy.allows(address) && is_valid_here
}

fn at(place: &SocketAddr) -> Multiaddr {
    Multiaddr::from(place.ip())
}

#[cfg(test)]
mod tests {
    use libp2p::multiaddr::Protocol;

    use super::*;

    fn addr(port: u16) -> Multiaddr {
        format!("/ip4/203.0.113.9/tcp/{port}").parse().unwrap()
    }

    fn book() -> AddressBook {
        AddressBook::new(PeerId::random(), Policy::GlobalOnly)
    }

    #[test]
    fn configured_addresses_bypass_the_policy() {
        let (mut book, peer) = (book(), PeerId::random());
        let private: Multiaddr = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
        assert!(!book.learn(Time::ZERO, peer, private.clone(), AddressSource::Local));
        book.add_configured(Time::ZERO, peer, private.clone());
        assert_eq!(book.addresses(&peer), [private]);
    }

    #[test]
    fn datagrams_go_only_where_the_policy_would_dial() {
        let (mut book, peer) = (book(), PeerId::random());
        let places = ["10.0.0.1:1", "203.0.113.9:1"].map(|text| text.parse().unwrap());
        book.learn_datagram_addresses(Time::ZERO, peer, places.to_vec());
        assert_eq!(book.datagram_addresses(&peer), &places[1..]);
        book.set_policy(Policy::LoopbackOnly);
        assert!(book.datagram_addresses(&peer).is_empty());
    }

    #[test]
    fn private_addresses_of_other_homes_are_not_dialled() {
        let own = "192.168.1.20/24".parse().unwrap();
        let mut book = AddressBook::new(PeerId::random(), Policy::GlobalAndOwn(vec![own]));
        let private: Multiaddr = "/ip4/192.168.1.77/tcp/1".parse().unwrap();
        let [remote, near] = [PeerId::random(), PeerId::random()];
        // In a network without public addresses there is no other home.
        assert!(book.learn(Time::ZERO, remote, private.clone(), AddressSource::Remote));
        assert!(book.learn(Time::ZERO, near, private.clone(), AddressSource::Local));
        assert_eq!(book.shareable(&near).len(), 1);
        book.set_secluded(false);
        assert!(book.addresses(&remote).is_empty());
        assert!(!book.learn(Time::ZERO, remote, private.clone(), AddressSource::Remote));
        assert_eq!(book.addresses(&near), [private]);
        assert!(book.shareable(&near).is_empty());
    }

    #[test]
    fn dials_circuits_last_and_never_through_itself() {
        let me = PeerId::random();
        let (mut book, peer) = (AddressBook::new(me, Policy::GlobalOnly), PeerId::random());
        let via = |relay| {
            let relay = addr(1).with(Protocol::P2p(relay));
            relay.with(Protocol::P2pCircuit)
        };
        let circuit = via(PeerId::random());
        assert!(!book.learn(Time::ZERO, peer, via(me), AddressSource::Remote));
        assert!(book.learn(Time::ZERO, peer, addr(2), AddressSource::Remote));
        assert!(book.learn(Time::ZERO, peer, circuit.clone(), AddressSource::Remote));
        assert_eq!(book.addresses(&peer), [addr(2), circuit]);
    }

    #[test]
    fn dials_newest_address_first_and_evicts_oldest() {
        let (mut book, peer) = (book(), PeerId::random());
        for port in 0..20 {
            book.learn(Time::ZERO, peer, addr(port), AddressSource::Remote);
        }
        let expected: Vec<_> = (12..20).rev().map(addr).collect();
        assert_eq!(book.addresses(&peer), expected);
    }

    #[test]
    fn full_book_evicts_least_recent_unconfigured_peer() {
        let (mut book, friend) = (book(), PeerId::random());
        book.add_configured(Time::ZERO, friend, addr(1));
        let peers: Vec<_> = (0..PEERS_MAX).map(|_| PeerId::random()).collect();
        for (second, peer) in (1..).zip(&peers) {
            book.learn(
                Time::from_secs(second),
                *peer,
                addr(2),
                AddressSource::Remote,
            );
        }
        assert_eq!(book.entries.len(), PEERS_MAX);
        assert!(book.addresses(&peers[0]).is_empty());
        assert!(!book.addresses(&friend).is_empty());
    }

    #[test]
    fn failed_dials_back_off_up_to_a_minute() {
        let (mut book, peer) = (book(), PeerId::random());
        book.learn(Time::ZERO, peer, addr(1), AddressSource::Remote);
        let dialable = |book: &AddressBook, now| book.dialable(now).count() == 1;
        book.failed(Time::ZERO, &peer);
        assert!(!dialable(&book, Time::from_millis(999)));
        assert!(dialable(&book, Time::from_secs(1)));
        for _ in 0..40 {
            book.failed(Time::ZERO, &peer);
        }
        assert!(!dialable(&book, Time::from_secs(59)));
        assert!(dialable(&book, Time::from_secs(60)));
        book.connected(Time::ZERO, &peer);
        assert!(dialable(&book, Time::ZERO));
    }

    #[test]
    fn mesh_dials_no_peer_that_takes_a_circuit() {
        let mut book = AddressBook::new(PeerId::random(), Policy::Any);
        let peer = PeerId::random();
        let mut learn = |address: &str, source, is_behind_router| {
            book.learn(Time::ZERO, peer, address.parse().unwrap(), source);
            book.set_behind_router(&peer, is_behind_router);
            book.dialable(Time::ZERO).count()
        };
        let circuit = format!("/ip4/11.0.0.1/tcp/1/p2p/{}/p2p-circuit", PeerId::random());

        assert_eq!(learn(&circuit, AddressSource::Remote, false), 0);
        assert_eq!(learn("/ip6/3fff::1/tcp/1", AddressSource::Remote, false), 1);
        assert_eq!(learn(&circuit, AddressSource::Remote, true), 0);
        assert_eq!(
            learn("/ip4/192.168.1.2/tcp/1", AddressSource::Local, true),
            1
        );
    }
}
