//! Selects the listen addresses that identify sends. Peers read at most 4,096 bytes, and a host
//! with containers has hundreds of addresses.

use std::collections::BTreeMap;

use libp2p::{Multiaddr, core::ConnectedPoint, identify, swarm::FromSwarm};

use super::{Correction, ShownListeners};
use crate::net::addr::{Reach, Stack, ip_of, is_link_local, reach_of, relay_of};

mod handler;

/// As many addresses as a peer stores.
const SENT_MAX: usize = 8;

/// The listen addresses of this node.
#[derive(Debug, Default)]
pub struct BestListeners {
    /// Oldest first, each with whether a connection has used its IP address.
    all: Vec<(Multiaddr, bool)>,
    pub(super) shown: ShownListeners,
}

impl BestListeners {
    /// Returns whether an address was unused until now.
    fn mark_used(&mut self, used: &Multiaddr) -> bool {
        let mut has_changed = false;
        for (address, is_used) in &mut self.all {
            if ip_of(address) == ip_of(used) {
                has_changed |= !std::mem::replace(is_used, true);
            }
        }
        has_changed
    }

    /// The best address of each stack and relay, then the second best, and so on.
    fn best(&self) -> Vec<Multiaddr> {
        let mut sorted: Vec<_> = self.all.iter().collect();
        sorted.sort_by_cached_key(|(at, is_used)| {
            let is_confined =
                reach_of(at) == Some(Reach::Loopback) || ip_of(at).is_some_and(is_link_local);
            (is_confined, !is_used, reach_of(at) != Some(Reach::Global))
        });
        let mut counts = BTreeMap::new();
        let mut ranked = Vec::new();
        for (address, _) in sorted {
            let group = (relay_of(address), Stack::of(address));
            let count: &mut usize = counts.entry(group).or_default();
            *count += 1;
            ranked.push((*count, address));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.truncate(SENT_MAX);
        ranked.into_iter().map(|(_, at)| at.clone()).collect()
    }
}

impl Correction for BestListeners {
    type Inner = identify::Behaviour;
    type Handler = handler::AskFirst;

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive"
    )]
    fn passes_event(&mut self, inner: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        match event {
            FromSwarm::NewListenAddr(new) => {
                // Each renewal of a reservation repeats its addresses.
                if self.all.iter().all(|(known, _)| known != new.addr) {
                    self.all.push((new.addr.clone(), false));
                }
            }
            FromSwarm::ExpiredListenAddr(old) => self.all.retain(|(known, _)| known != old.addr),
            FromSwarm::NewExternalAddrCandidate(observed) if self.mark_used(observed.addr) => {}
            FromSwarm::ConnectionEstablished(up) => match up.endpoint {
                ConnectedPoint::Listener { local_addr, .. } if self.mark_used(local_addr) => {}
                ConnectedPoint::Listener { .. } | ConnectedPoint::Dialer { .. } => return true,
            },
            _ => return true,
        }
        self.shown.set(inner, self.best());
        !matches!(
            event,
            FromSwarm::NewListenAddr(_) | FromSwarm::ExpiredListenAddr(_)
        )
    }
}
