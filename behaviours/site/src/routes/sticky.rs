//! A client keeps its replica for as long as that one accepts it, unless it is overloaded.
//!
//! Servers hold sessions and caches for their clients. The client's node therefore remembers the
//! replica's node, and that node remembers the replica. An IP address at a node is one client.

use core::net::IpAddr;
use std::collections::BTreeMap;

use opus_core::NodeId;

use super::{balance::ENOUGH, replica::Replica, target::Target};

/// Entries of one generation, of which there are two. Overflow: the older generation is dropped.
const GENERATION_MAX: usize = 4_096;
/// The pull at which the last clients leave an overloaded replica.
const PULL_EMPTY: f32 = 0.25;

/// A client and the port that it requests. The keys of one client and service are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey {
    /// The node at which the client connects.
    pub node: NodeId,
    /// Its address there.
    pub ip: IpAddr,
    /// Its request.
    pub target: Target,
}

/// The last replica of each recent client.
#[derive(Debug)]
pub struct LastReplicas<T> {
    recent: BTreeMap<ClientKey, T>,
    older: BTreeMap<ClientKey, T>,
}

impl<T: Copy> LastReplicas<T> {
    /// Records the replica of a client.
    pub fn insert(&mut self, client: ClientKey, replica: T) {
        self.recent.insert(client, replica);
        if self.recent.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
    }

    /// The client's replica for this port, or else for another port of the service.
    pub fn get(&self, client: ClientKey) -> Option<T> {
        let with_port = |port, is_udp| ClientKey {
            target: Target {
                port,
                is_udp,
                ..client.target
            },
            ..client
        };
        let any_port = with_port(None, false)..=with_port(Some(u16::MAX), true);
        [client..=client, any_port].into_iter().find_map(|keys| {
            let mut found = self
                .recent
                .range(keys.clone())
                .chain(self.older.range(keys));
            found.next().map(|(_, replica)| *replica)
        })
    }
}

impl<T> Default for LastReplicas<T> {
    fn default() -> Self {
        Self {
            recent: BTreeMap::new(),
            older: BTreeMap::new(),
        }
    }
}

/// Whether the client at `ip` stays with `replica`. Each address leaves an overloaded replica at
/// another pull, because all clients together would overload the next one.
pub(super) fn stays(ip: IpAddr, replica: &Replica) -> bool {
    let octets = match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    // 159 is 256 divided by the golden ratio, which spreads consecutive addresses evenly.
    let hash = octets
        .iter()
        .fold(0, |hash: u8, octet| (hash ^ octet).wrapping_mul(159));
    let leaves_at = PULL_EMPTY + (1.0 - PULL_EMPTY) * f32::from(hash) / 256.0;
    replica.load().is_none_or(|load| load <= ENOUGH) || replica.pull() > leaves_at
}

#[cfg(test)]
mod tests {
    use opus_core::{Contact, OverlayId};

    use super::{super::replica::Serving, *};

    fn client(ip: u32, port: u16) -> ClientKey {
        let mut target = Target::first_of(OverlayId(1));
        target.port = Some(port);
        ClientKey {
            node: NodeId::from_index(0),
            ip: ip.to_be_bytes().into(),
            target,
        }
    }

    #[test]
    fn ports_share_a_replica_and_idle_clients_expire() {
        let mut last = LastReplicas::default();
        last.insert(client(0, 22), 'a');
        assert_eq!(last.get(client(0, 80)), Some('a'));
        assert_eq!(last.get(client(1, 22)), None);
        last.insert(client(0, 80), 'b');
        for ip in 1..5_000 {
            last.insert(client(ip, 80), 'c');
        }
        assert_eq!(
            [22, 80].map(|port| last.get(client(0, port))),
            [Some('a'), Some('b')]
        );
        for ip in 5_000..9_000 {
            last.insert(client(ip, 80), 'c');
        }
        assert_eq!(last.get(client(0, 22)), None);
    }

    #[test]
    fn clients_leave_gradually_and_only_under_overload() {
        for (load, pull, expected) in [
            (0.7, 0.1, 256),
            (1.0, 1.0, 256),
            (1.0, 0.624, 128),
            (1.0, 0.2, 0),
        ] {
            let serving = Serving {
                load: Some(load),
                ..Serving::default()
            };
            let mut replica = Replica::new(Contact::bare(NodeId::from_index(1)), None, &serving);
            replica.set_pull(pull);
            let staying = (0..256).filter(|&ip| stays(client(ip, 80).ip, &replica));
            assert_eq!(staying.count(), expected, "load {load}, pull {pull}");
        }
    }
}
