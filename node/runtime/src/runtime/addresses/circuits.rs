//! Circuit reservations. A node that cannot be dialled stays reachable through two relays.
//!
//! Relays are connected peers that are proven public. The node makes its reservations 3 s after
//! its first connection, and does not wait for a definite `no`: by then, identify has reported the
//! observed addresses that hole punching needs. libp2p renews a reservation, but does not replace
//! one that ended with its connection; this module does.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use libp2p::{Multiaddr, PeerId, core::transport::ListenerId, multiaddr::Protocol};
use opus_core::{Rng, Time};
use opus_transport::net::addr::{Stack, block_of, ip_of, is_global, is_relayed, relay_of};
use rand::seq::IteratorRandom;

use super::detours::DetourReservations;
use crate::runtime::{ctx::RuntimeCtx, event_log::Level, peers::ConnectedPeer};

/// Number of reservations. There are two because a relay can stop at any time.
const RESERVATIONS: usize = 2;
/// Time after the first connection until a node that is not known to be public makes reservations.
const FIRST_WAIT: Duration = Duration::from_secs(3);
/// The same wait for a node that listens on a public IPv4 address, which will probably be proven
/// public. Home computers have public IPv6 addresses too, but most routers block inbound dials.
const FIRST_WAIT_PUBLIC: Duration = Duration::from_secs(60);
/// Longest wait for a connection over QUIC to a distant relay: two polls.
const QUIC_WAIT: Duration = Duration::from_millis(1_500);

/// A relay that refused is asked again after this time.
const REFUSED_FOR: Duration = Duration::from_secs(60);
/// The relay is chosen at random among this many with the lowest delays. Otherwise all nodes would
/// use the nearest one, or the bootstrap node.
const CANDIDATES_MAX: usize = 4;

/// The reservations of this node.
#[derive(Debug)]
pub(super) struct Circuits {
    rng: Rng,
    /// By relay; at most [`RESERVATIONS`].
    held: BTreeMap<PeerId, ListenerId>,
    /// Relays that refused, with the end of their backoff. Bounded by the connections, because
    /// disconnected relays are removed.
    refused: BTreeMap<PeerId, Time>,
    connected_at: Option<Time>,
    /// Whether the last run had no public address, so that this one need not wait for its tests.
    pub(super) was_private: bool,
    /// The chosen relay while its reservation waits for QUIC, and the end of that wait.
    next: Option<(PeerId, Time)>,
}

/// A connected peer that relays.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RelayPeer {
    pub(super) peer: PeerId,
    /// The address at which other nodes can dial it.
    pub(super) address: Multiaddr,
    pub(super) rtt: Duration,
}

impl RelayPeer {
    pub(super) fn circuit_address(&self) -> Multiaddr {
        self.address
            .clone()
            .with(Protocol::P2p(self.peer))
            .with(Protocol::P2pCircuit)
    }
}

impl Circuits {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            held: BTreeMap::new(),
            refused: BTreeMap::new(),
            connected_at: None,
            was_private: false,
            next: None,
        }
    }

    /// Relays at which this node has a reservation, or has asked for one.
    pub(super) fn relays(&self) -> Vec<PeerId> {
        self.held.keys().copied().collect()
    }

    pub(super) fn next_relay(&self) -> Option<PeerId> {
        self.next.map(|(relay, _)| relay)
    }

    /// Chooses the relay for a missing reservation. Prefers IPv4, which most peers have, and then
    /// an address block without a reservation.
    fn choose(&mut self, now: Time, relays: &[RelayPeer]) -> Option<RelayPeer> {
        self.refused
            .retain(|peer, until| *until > now && relays.iter().any(|relay| relay.peer == *peer));
        if self.held.len() >= RESERVATIONS {
            return None;
        }
        let block = |relay: &RelayPeer| ip_of(&relay.address).map(block_of);
        let held = |relay: &&RelayPeer| self.held.contains_key(&relay.peer);
        let blocks: Vec<Option<IpAddr>> = relays.iter().filter(held).map(block).collect();
        let free = |relay: &&RelayPeer| !held(relay) && !self.refused.contains_key(&relay.peer);
        let mut free: Vec<&RelayPeer> = relays.iter().filter(free).collect();
        let rank = |relay: &RelayPeer| {
            let block = block(relay);
            (
                block.is_some_and(|ip| ip.is_ipv6()),
                blocks.contains(&block),
            )
        };
        free.sort_by_key(|relay| (rank(relay), relay.rtt));
        let best = rank(free.first()?);
        let near = free.iter().filter(|relay| rank(relay) == best);
        let chosen = near.take(CANDIDATES_MAX).choose(&mut self.rng)?;
        Some((*chosen).clone())
    }

    pub(super) fn on_connected(&mut self, now: Time) {
        self.connected_at.get_or_insert(now);
    }

    /// Drops the reservations that are no longer valid. Returns whether a relay has stopped
    /// relaying.
    pub(super) fn expire(&mut self, ctx: &RuntimeCtx) -> bool {
        if ctx.peers.is_empty() {
            self.connected_at = None;
            return false;
        }
        // A relay that loses its public address announces that through identify. The listener
        // stays, because libp2p panics if a relay replies to the request of a removed one.
        let (before, peers) = (self.held.len(), &ctx.peers);
        let held = &mut self.held;
        held.retain(|relay, _| !peers.stopped_relaying(relay));
        held.len() < before
    }

    /// Makes a reservation if one is missing.
    pub(super) fn reserve(
        &mut self,
        ctx: &mut RuntimeCtx,
        now: Time,
        is_public: Option<bool>,
        detours: &mut DetourReservations,
    ) {
        let next = self.next.take();
        let Some(since) = self.connected_at else {
            return;
        };
        let is_public = is_public.or(self.was_private.then_some(false));
        match is_public {
            // A public node needs no relay. Existing reservations only cost an idle connection
            // each.
            Some(true) => return,
            None if now - since + QUIC_WAIT < first_wait(ctx) => return,
            Some(false) | None => {}
        }
        let relays = connected_relays(ctx);
        let awaited = next.and_then(|(peer, until)| {
            Some((
                relays.iter().find(|relay| relay.peer == peer)?.clone(),
                until,
            ))
        });
        let Some((relay, until)) =
            awaited.or_else(|| Some((self.choose(now, &relays)?, now + QUIC_WAIT)))
        else {
            return;
        };

        // Circuits stay on the connection of their reservation.
        let is_early = is_public.is_none() && now - since < first_wait(ctx);
        if is_early
            || (now < until
                && ctx
                    .peers
                    .get(&relay.peer)
                    .is_some_and(ConnectedPeer::lacks_quic))
        {
            self.next = Some((relay.peer, until));
            return;
        }

        match detours
            .take(relay.peer)
            .map_or_else(|| ctx.swarm.listen_on(relay.circuit_address()), Ok)
        {
            Ok(listener) => {
                self.held.insert(relay.peer, listener);
            }
            Err(error) => {
                tracing::debug!(relay = %relay.peer, %error, "failed to request a reservation");
                self.refused.insert(relay.peer, now + REFUSED_FOR);
            }
        }
    }

    /// A reservation ended, with its connection or because the relay refused it. Returns `false` if
    /// the listener did not belong to a reservation.
    pub(super) fn on_listener_closed(
        &mut self,
        ctx: &RuntimeCtx,
        listener: ListenerId,
        was_held: bool,
    ) -> bool {
        let held = self.held.iter();
        let ended = held.filter(|(_, id)| **id == listener);
        let Some(relay) = ended.map(|(relay, _)| *relay).next() else {
            return false;
        };
        self.held.remove(&relay);
        if was_held {
            let msg = format!("the reservation at relay {relay} ended");
            ctx.log.record(Level::Info, "reach", msg);
        } else {
            let until = ctx.now() + REFUSED_FOR;
            self.refused.insert(relay, until);
        }
        true
    }

    /// One circuit address for each relay with a reservation.
    pub(super) fn addresses(&self, ctx: &RuntimeCtx) -> Vec<Multiaddr> {
        let held =
            |at: &&Multiaddr| relay_of(at).is_some_and(|relay| self.held.contains_key(&relay));
        let circuits = ctx.swarm.external_addresses().filter(held);
        let mut by_relay = BTreeMap::new();
        for circuit in circuits {
            by_relay.entry(relay_of(circuit)).or_insert(circuit);
        }
        by_relay.into_values().cloned().collect()
    }
}

fn first_wait(ctx: &RuntimeCtx) -> Duration {
    let is_v4 = |at: &Multiaddr| ip_of(at).is_some_and(|ip| ip.is_ipv4());
    let mut own = ctx.swarm.listeners().filter(|at| !is_relayed(at));
    if own.any(|at| is_global(at) && is_v4(at)) {
        FIRST_WAIT_PUBLIC
    } else {
        FIRST_WAIT
    }
}

/// The connected circuit relays that have a public address.
pub(super) fn connected_relays(ctx: &RuntimeCtx) -> Vec<RelayPeer> {
    let prefers_v6 = !super::swarm::has_family(ctx, false);
    let book = ctx.book();
    let relays = ctx.nearest_relays().into_iter();
    let relay = |(peer, rtt, dialled): (PeerId, Option<Duration>, Option<Multiaddr>)| {
        let known = dialled.into_iter().chain(book.addresses(&peer));
        let known = known.filter(|address| is_global(address) && !is_relayed(address));
        // Few networks block TCP. Dialers that know the relay try its other addresses too.
        let address =
            known.min_by_key(|at| Stack::of(at).map(|it| (it.is_v6 != prefers_v6, it.is_udp)))?;
        Some(RelayPeer {
            peer,
            address: opus_transport::net::addr::without_peer(address),
            rtt: rtt.unwrap_or(Duration::MAX),
        })
    };
    relays.filter_map(relay).collect()
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    fn relay(third: u8, rtt_ms: u64) -> RelayPeer {
        RelayPeer {
            peer: PeerId::random(),
            address: format!("/ip4/203.0.{third}.9/tcp/1").parse().unwrap(),
            rtt: Duration::from_millis(rtt_ms),
        }
    }

    impl Circuits {
        fn hold(&mut self, relay: &RelayPeer) {
            self.held.insert(relay.peer, ListenerId::next());
        }
    }

    fn circuits() -> Circuits {
        Circuits::new(Seed::from_entropy([1; 32]).rng())
    }

    #[test]
    fn chooses_two_relays_in_different_blocks() {
        let relays = [relay(1, 10), relay(1, 11), relay(1, 12), relay(2, 300)];
        let mut circuits = circuits();
        let first = circuits.choose(Time::ZERO, &relays[..3]).unwrap();
        circuits.hold(&first);
        let second = circuits.choose(Time::ZERO, &relays).unwrap();
        assert_eq!(second, relays[3]);
        circuits.hold(&second);
        assert_eq!(circuits.choose(Time::ZERO, &relays), None);
    }

    #[test]
    fn prefers_a_distant_relay_to_one_without_ipv4() {
        let mut relays = [relay(1, 10), relay(2, 300)];
        relays[0].address = "/ip6/3fff::1/tcp/1".parse().unwrap();
        let mut circuits = circuits();
        for _ in 0..20 {
            assert_eq!(circuits.choose(Time::ZERO, &relays).unwrap(), relays[1]);
        }
    }

    #[test]
    fn backs_off_from_a_relay_that_refused() {
        let relays = [relay(1, 10), relay(2, 10)];
        let mut circuits = circuits();
        let until = Time::ZERO + REFUSED_FOR;
        circuits.refused.insert(relays[0].peer, until);
        assert_eq!(
            circuits.choose(Time::ZERO, &relays).as_ref(),
            Some(&relays[1])
        );
        circuits.hold(&relays[1]);
        assert_eq!(circuits.choose(Time::ZERO, &relays), None);
        assert!(circuits.choose(until, &relays).is_some());
    }
}
