//! Bounds the memory of hole punching. libp2p keeps an entry for every attempt for good, so its
//! behaviour is replaced from time to time. A punch in progress continues, without its retries.

use std::collections::VecDeque;

use libp2p::{
    Multiaddr, PeerId, dcutr,
    swarm::{FromSwarm, NetworkBehaviour, NewExternalAddrCandidate, ToSwarm},
};

use super::{Corrected, Correction, Output};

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
}

impl BoundedPunches {
    /// Hole punching for the node `me`.
    pub fn dcutr(me: PeerId) -> Corrected<Self> {
        let correction = Self {
            me,
            candidates: VecDeque::new(),
            entries: 0,
        };
        Corrected::new(dcutr::Behaviour::new(me), correction)
    }
}

impl Correction for BoundedPunches {
    type Inner = dcutr::Behaviour;

    fn passes_event(&mut self, _: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        if let FromSwarm::NewExternalAddrCandidate(NewExternalAddrCandidate { addr }) = event {
            self.candidates.retain(|known| known != addr);
            self.candidates.push_front(addr.clone());
            self.candidates.truncate(CANDIDATES_MAX);
        }
        // A behaviour panics at the end of a connection that is older than itself.
        let is_closed = matches!(event, FromSwarm::ConnectionClosed(_));
        self.entries += usize::from(is_closed);
        !is_closed
    }

    fn passes_output(&mut self, _: &mut Self::Inner, output: &Output<Self::Inner>) -> bool {
        self.entries += usize::from(matches!(output, ToSwarm::Dial { .. }));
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
