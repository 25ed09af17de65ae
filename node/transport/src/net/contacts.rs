//! The hosts that this node has recently dialled from its listening ports.
//!
//! A router with address-dependent filtering (RFC 4787, section 5) admits only these hosts.
//! Their dial-backs therefore do not prove that strangers can dial the node.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use libp2p::{Multiaddr, PeerId};
use web_time::Instant;

use super::addr::{Stack, ip_of, is_name};

/// RFC 4787 recommends that routers keep an unused mapping for five minutes.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);
/// Maximum entries. Overflow: the older half is dropped.
const CONTACTS_MAX: usize = 2_048;

/// The time of the last packet to each dialled host.
#[derive(Debug, Default)]
pub struct DialledHosts(BTreeMap<(IpAddr, Stack), Instant>);

/// The IP address at which each peer last answered a dial to a name. libp2p does not report it.
/// At most [`CONTACTS_MAX`]; overflow: any one is dropped.
#[derive(Debug, Default)]
pub(super) struct ResolvedPeers(BTreeMap<PeerId, IpAddr>);

impl ResolvedPeers {
    pub(super) fn insert(&mut self, peer: PeerId, address: &Multiaddr) {
        if self.0.len() >= CONTACTS_MAX {
            self.0.pop_first();
        }
        self.0.extend(ip_of(address).map(|ip| (peer, ip)));
    }

    pub(super) fn resolve(&self, peer: &PeerId, address: &Multiaddr) -> Multiaddr {
        let ip = self.0.get(peer).filter(|_| is_name(address));
        let resolved = ip.and_then(|&ip| address.replace(0, |_| Some(ip.into())));
        resolved.unwrap_or_else(|| address.clone())
    }
}

impl DialledHosts {
    /// Records a dial, or a dialled connection that is still open.
    pub fn insert(&mut self, address: &Multiaddr) {
        if self.0.len() >= CONTACTS_MAX {
            let mut times: Vec<Instant> = self.0.values().copied().collect();
            times.sort_unstable();
            self.0.retain(|_, at| *at > times[CONTACTS_MAX / 2]);
        }
        if let Some(key) = ip_of(address).zip(Stack::of(address)) {
            self.0.insert(key, Instant::now());
        }
    }

    /// Whether a router may still admit `ip` over `stack`.
    pub fn contains(&self, ip: IpAddr, stack: Stack) -> bool {
        let last = self.0.get(&(ip, stack));
        last.is_some_and(|at| at.elapsed() < REMEMBERED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_of_that_peer_is_resolved() {
        let (mut resolved, peer) = (ResolvedPeers::default(), PeerId::random());
        let [name, ip, other] = ["/dns/opus.example.org", "/ip4/11.1.0.2", "/ip4/11.2.0.2"]
            .map(|host| format!("{host}/tcp/4801").parse::<Multiaddr>().unwrap());
        resolved.insert(peer, &ip);

        assert_eq!(resolved.resolve(&peer, &name), ip);
        assert_eq!(resolved.resolve(&peer, &other), other);
        assert_eq!(resolved.resolve(&PeerId::random(), &name), name);
    }
}
