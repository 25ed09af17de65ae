//! Bounds the memory of hole punching. libp2p keeps an entry for every attempt for good, so its
//! behaviour is replaced from time to time. A punch in progress continues, without its retries.
//!
//! Each punch tries QUIC as well, even if no peer has observed this node's UDP port. A stream that
//! starts over TCP cannot bear loss until a second punch succeeds. And a failed punch over TCP
//! leaves state in the routers that also fails the next ones.
//!
//! A punch that fails keeps a dial busy for ten seconds, and libp2p tries three times on each
//! circuit. A peer with which all three have failed gets one attempt on later circuits. So do all
//! peers while nothing but failures occur, which points to the router of this node.

use std::collections::VecDeque;

use libp2p::{
    Multiaddr, PeerId, dcutr,
    multiaddr::Protocol,
    swarm::{ConnectionId, FromSwarm, NetworkBehaviour, NewExternalAddrCandidate, ToSwarm},
};

use super::{Corrected, Correction, Output};
use crate::net::addr::{is_global, is_relayed, twin_of};

/// Attempts and closed connections after which the behaviour is replaced: 200 kB at most.
pub(super) const ENTRIES_MAX: usize = 1_024;
/// As many observed addresses as libp2p keeps. Overflow: the oldest is dropped.
const CANDIDATES_MAX: usize = 20;

/// Concurrent punches, a quarter of the swarm's dials. Overflow: the circuit stays a circuit.
const RUNNING_MAX: usize = 32;

/// Maximum remembered peers with failed punches. Overflow: the oldest is dropped.
const FAILED_MAX: usize = 512;

/// Consecutive failed attempts from which no punch is repeated: those of two peers.
const STREAK_MAX: u32 = 6;

/// The state that outlives a behaviour.
#[derive(Debug)]
pub struct BoundedPunches {
    me: PeerId,
    /// The addresses that a punch offers, newest first.
    pub(super) candidates: VecDeque<Multiaddr>,
    entries: usize,
    quic_port: Option<u16>,
    running: Vec<ConnectionId>,
    failed: VecDeque<PeerId>,
    /// Failed attempts since the last success.
    streak: u32,
}

impl BoundedPunches {
    /// Hole punching for the node `me`.
    pub fn dcutr(me: PeerId) -> Corrected<Self> {
        let correction = Self {
            me,
            candidates: VecDeque::new(),
            entries: 0,
            quic_port: None,
            running: Vec::new(),
            failed: VecDeque::new(),
            streak: 0,
        };
        Corrected::new(dcutr::Behaviour::new(me), correction)
    }

    /// The address of QUIC beside an observed one of TCP, if the router has preserved the port.
    fn quic_beside(&self, observed: &Multiaddr) -> Option<Multiaddr> {
        let port = Protocol::Udp(self.quic_port?);
        twin_of(observed).filter(|twin| twin.iter().nth(1) == Some(port))
    }

    fn remember(&mut self, address: Multiaddr) {
        self.candidates.retain(|known| *known != address);
        self.candidates.push_front(address);
        self.candidates.truncate(CANDIDATES_MAX);
    }
}

impl Correction for BoundedPunches {
    type Inner = dcutr::Behaviour;
    type Handler = libp2p::swarm::THandler<Self::Inner>;

    fn passes_event(&mut self, inner: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        if let FromSwarm::NewExternalAddrCandidate(NewExternalAddrCandidate { addr }) = event {
            // Neighbours in the home observe a private address. In the peer's home, it belongs to
            // another node, with which each punch would run a handshake.
            if !is_global(addr) {
                return false;
            }

            if !is_relayed(addr)
                && let Some(twin) = self.quic_beside(addr)
            {
                let candidate = NewExternalAddrCandidate { addr: &twin };
                inner.on_swarm_event(FromSwarm::NewExternalAddrCandidate(candidate));
                self.remember(twin);
            }
            self.remember(addr.clone());
        } else if let FromSwarm::NewListenAddr(new) = event
            && let Some(Protocol::Udp(port)) = new.addr.iter().nth(1)
            && !is_relayed(new.addr)
        {
            self.quic_port = Some(port);
        } else if let FromSwarm::DialFailure(failed) = event
            && self.running.contains(&failed.connection_id)
        {
            self.running.retain(|&dial| dial != failed.connection_id);
            self.streak = self.streak.saturating_add(1);
            // libp2p starts its next attempt when it learns of the failure.
            return self.streak <= STREAK_MAX
                && failed
                    .peer_id
                    .is_none_or(|peer| !self.failed.contains(&peer));
        } else if let FromSwarm::ConnectionEstablished(up) = event {
            self.running.retain(|&dial| dial != up.connection_id);
        }
        // A behaviour panics at the end of a connection that is older than itself.
        let is_closed = matches!(event, FromSwarm::ConnectionClosed(_));
        self.entries += usize::from(is_closed);
        !is_closed
    }

    fn passes_output(&mut self, _: &mut Self::Inner, output: &Output<Self::Inner>) -> bool {
        if let ToSwarm::Dial { opts } = output {
            self.entries += 1;
            if self.running.len() >= RUNNING_MAX {
                return false;
            }
            self.running.push(opts.connection_id());
        } else if let ToSwarm::GenerateEvent(outcome) = output {
            self.failed.retain(|&peer| peer != outcome.remote_peer_id);
            if outcome.result.is_err() {
                self.failed.push_front(outcome.remote_peer_id);
                self.failed.truncate(FAILED_MAX);
            } else {
                self.streak = 0;
            }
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
