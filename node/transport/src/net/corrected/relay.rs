//! The circuit relay's quota of reservations. libp2p's own limit counts a renewal as one more
//! reservation, so all holders of a full relay would lose theirs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use libp2p::{
    Multiaddr, PeerId, relay,
    swarm::{ConnectionId, FromSwarm, ToSwarm},
};

use super::{Corrected, Correction, Output};
use crate::net::addr::is_relayed;

/// The holders of reservations, shared with the relay's rate limiter.
#[derive(Clone, Debug, Default)]
pub struct ReservationQuota(Arc<Mutex<Holders>>);

#[derive(Debug, Default)]
struct Holders {
    reservations: BTreeMap<ConnectionId, PeerId>,
    /// The connection whose event the relay handles. libp2p does not pass it to rate limiters.
    current: Option<ConnectionId>,
}

impl ReservationQuota {
    /// A relay that admits `max_reservations` peers, and renews the reservations of all of them.
    pub fn relay(me: PeerId, mut config: relay::Config) -> Corrected<Self> {
        let peers_max = std::mem::replace(&mut config.max_reservations, usize::MAX);
        let quota = Self::default();
        let shared = quota.clone();
        let limiter = move |peer, _: &Multiaddr, _| shared.admit(peer, peers_max);
        // As the last limiter, it sees only requests that all others have admitted.
        config.reservation_rate_limiters.push(Box::new(limiter));
        Corrected::new(relay::Behaviour::new(me, config), quota)
    }

    fn admit(&self, peer: PeerId, peers_max: usize) -> bool {
        let mut holders = self.holders();
        let peers: BTreeSet<&PeerId> = holders.reservations.values().collect();
        let is_admitted = peers.contains(&peer) || peers.len() < peers_max;
        if is_admitted && let Some(connection) = holders.current {
            holders.reservations.insert(connection, peer);
        }
        is_admitted
    }

    fn holders(&self) -> MutexGuard<'_, Holders> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Correction for ReservationQuota {
    type Inner = relay::Behaviour;

    /// Hides relayed connections. The relay gives them a dummy handler, but sends each change of
    /// its status to all connections that it knows, and a dummy handler then panics.
    fn passes_event(&mut self, _: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        if let FromSwarm::ConnectionClosed(down) = event {
            self.holders().reservations.remove(&down.connection_id);
            return !down.endpoint.is_relayed();
        }
        // The relay would offer its own circuits to its holders, but circuits cannot be nested.
        if let FromSwarm::ExternalAddrConfirmed(confirmed) = event {
            return !is_relayed(confirmed.addr);
        }
        !matches!(event, FromSwarm::ConnectionEstablished(up) if up.endpoint.is_relayed())
    }

    fn before_handler_event(&mut self, _: &mut Self::Inner, _: PeerId, id: ConnectionId) {
        self.holders().current = Some(id);
    }

    fn passes_output(&mut self, _: &mut Self::Inner, output: &Output<Self::Inner>) -> bool {
        if let ToSwarm::GenerateEvent(relay::Event::ReservationTimedOut { src_peer_id }) = output {
            let reservations = &mut self.holders().reservations;
            reservations.retain(|_, peer| peer != src_peer_id);
        }
        true
    }
}
