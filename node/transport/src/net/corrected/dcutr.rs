//! Bounds the memory of hole punching. libp2p keeps an entry for every attempt for good, so its
//! behaviour is replaced from time to time. A punch in progress continues, without its retries.
//!
//! A failed punch over TCP leaves state in the routers that also fails the next ones. Those
//! therefore try QUIC as well, even if no peer has observed this node's UDP port.

use std::collections::VecDeque;

use libp2p::{
    Multiaddr, PeerId, dcutr,
    multiaddr::Protocol,
    swarm::{ConnectionId, FromSwarm, NetworkBehaviour, NewExternalAddrCandidate, ToSwarm},
};

use super::{Corrected, Correction, Output};
use crate::net::addr::{is_relayed, twin_of};

/// Attempts and closed connections after which the behaviour is replaced: 200 kB at most.
pub(super) const ENTRIES_MAX: usize = 1_024;
/// As many observed addresses as libp2p keeps. Overflow: the oldest is dropped.
const CANDIDATES_MAX: usize = 20;

/// The state that outlives a behaviour.
#[derive(Debug)]
pub struct BoundedPunches {
    me: PeerId,
    candidates: VecDeque<Multiaddr>,
    entries: usize,
    quic_port: Option<u16>,
    last_punch: Option<ConnectionId>,
}

impl BoundedPunches {
    /// Hole punching for the node `me`.
    pub fn dcutr(me: PeerId) -> Corrected<Self> {
        let correction = Self {
            me,
            candidates: VecDeque::new(),
            entries: 0,
            quic_port: None,
            last_punch: None,
        };
        Corrected::new(dcutr::Behaviour::new(me), correction)
    }

    /// Offers QUIC at each observed address whose router has preserved the port.
    fn offer_quic(&self, inner: &mut dcutr::Behaviour) {
        for twin in self
            .candidates
            .iter()
            .filter(|it| !is_relayed(it))
            .filter_map(twin_of)
        {
            if twin.iter().nth(1) == self.quic_port.map(Protocol::Udp) {
                let candidate = NewExternalAddrCandidate { addr: &twin };
                inner.on_swarm_event(FromSwarm::NewExternalAddrCandidate(candidate));
            }
        }
    }
}

impl Correction for BoundedPunches {
    type Inner = dcutr::Behaviour;

    fn passes_event(&mut self, inner: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        if let FromSwarm::NewExternalAddrCandidate(NewExternalAddrCandidate { addr }) = event {
            self.candidates.retain(|known| known != addr);
            self.candidates.push_front(addr.clone());
            self.candidates.truncate(CANDIDATES_MAX);
        } else if let FromSwarm::NewListenAddr(new) = event
            && let Some(Protocol::Udp(port)) = new.addr.iter().nth(1)
            && !is_relayed(new.addr)
        {
            self.quic_port = Some(port);
        } else if let FromSwarm::DialFailure(failed) = event
            && self.last_punch == Some(failed.connection_id)
        {
            self.offer_quic(inner);
        }
        // A behaviour panics at the end of a connection that is older than itself.
        let is_closed = matches!(event, FromSwarm::ConnectionClosed(_));
        self.entries += usize::from(is_closed);
        !is_closed
    }

    fn passes_output(&mut self, _: &mut Self::Inner, output: &Output<Self::Inner>) -> bool {
        if let ToSwarm::Dial { opts } = output {
            self.entries += 1;
            self.last_punch = Some(opts.connection_id());
        }
        true
    }

    fn on_idle(&mut self, inner: &mut Self::Inner) {
        if self.entries < ENTRIES_MAX {
            return;
        }
        self.entries = 0;
        *inner = dcutr::Behaviour::new(self.me);
        for addr in self.candidates.iter().rev() {
            let candidate = NewExternalAddrCandidate { addr };
            inner.on_swarm_event(FromSwarm::NewExternalAddrCandidate(candidate));
        }
    }
}
