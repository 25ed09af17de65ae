//! The LANs of other machines, and the addresses under which they appear here.

use core::net::Ipv4Addr;

use ipnet::Ipv4Net;
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

/// Overflow: a further LAN is refused.
const LANS_MAX: usize = 256;
/// RFC 1918, and the shared addresses of RFC 6598.
const PRIVATE: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LanRoute {
    /// The addresses that programs use here.
    pub local: Ipv4Net,
    /// The same hosts, as `via` knows them.
    pub remote: Ipv4Net,
    pub via: NodeId,
}

/// Routes whose local addresses do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LanRoutes(Vec<LanRoute>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LanError {
    #[error("{0:?} is no IPv4 address or block; write it like 192.168.1.0/24")]
    Syntax(String),
    #[error("{0} is ambiguous; write {net} for the block, or {host} for one host",
        net = .0.trunc(), host = .0.addr())]
    HostBits(Ipv4Net),
    #[error("{0} and {1} differ in size")]
    Size(Ipv4Net, Ipv4Net),
    #[error("{0} is not private, so it would hide a part of the internet")]
    Public(Ipv4Net),
    #[error("{0} overlaps {1}, which this machine uses already")]
    Overlap(Ipv4Net, Ipv4Net),
    #[error("a machine reaches at most {LANS_MAX} LANs")]
    TooMany,
    #[error("there is no such LAN")]
    Absent,
    #[error("several LANs have {0}; name the addresses that one has here")]
    Ambiguous(Ipv4Net),
}

impl LanRoutes {
    pub fn all(&self) -> &[LanRoute] {
        &self.0
    }

    /// Adds `route`, in place of one for the same addresses. `taken`: this machine's subnets.
    pub fn insert(&mut self, route: LanRoute, taken: &[Ipv4Net]) -> Result<(), LanError> {
        let LanRoute { local, remote, .. } = route;
        let others = self.0.iter().map(|it| it.local).filter(|&it| it != local);
        let mut used = taken.iter().copied().chain(others.clone());

        if local.prefix_len() != remote.prefix_len() {
            return Err(LanError::Size(remote, local));
        } else if !is_private(local) {
            return Err(LanError::Public(local));
        } else if let Some(other) = used.find(|&other| overlaps(local, other)) {
            return Err(LanError::Overlap(local, other.trunc()));
        } else if others.count() >= LANS_MAX {
            return Err(LanError::TooMany);
        }

        self.0.retain(|known| known.local != local);
        self.0.push(route);
        Ok(())
    }

    /// Removes the one route that has the addresses `lan` here, or else there.
    pub fn remove(&mut self, lan: Ipv4Net, via: Option<NodeId>) -> Result<(), LanError> {
        let routes = self
            .0
            .iter()
            .filter(|it| via.is_none_or(|via| it.via == via));
        let mut there = routes.clone().filter(|it| it.remote == lan);
        let meant = match (
            routes.clone().find(|it| it.local == lan),
            there.next(),
            there.next(),
        ) {
            (Some(route), ..) | (None, Some(route), None) => *route,
            (None, Some(_), Some(_)) => return Err(LanError::Ambiguous(lan)),
            (None, None, _) => return Err(LanError::Absent),
        };
        self.0.retain(|route| *route != meant);
        Ok(())
    }

    /// The machine that leads to the local address `ip`, and the host's address there.
    pub fn locate(&self, ip: Ipv4Addr) -> Option<(NodeId, Ipv4Addr)> {
        let route = self.0.iter().find(|route| route.local.contains(&ip))?;
        let host = ip & route.local.hostmask();
        Some((route.via, route.remote.network() | host))
    }
}

/// Reads a block, or the address of one host.
pub fn parse_lan(text: &str) -> Result<Ipv4Net, LanError> {
    let text = text.trim();
    let host = text.parse::<Ipv4Addr>().map(Ipv4Net::from);
    match host.or_else(|_| text.parse()) {
        Ok(net) if net == net.trunc() => Ok(net),
        Ok(net) => Err(LanError::HostBits(net)),
        Err(_) => Err(LanError::Syntax(text.to_owned())),
    }
}

pub fn overlaps(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

pub fn is_private(net: Ipv4Net) -> bool {
    PRIVATE.iter().any(|private| private.contains(&net))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAS: NodeId = NodeId([1; 32]);

    fn route(remote: &str, local: &str) -> LanRoute {
        LanRoute {
            local: parse_lan(local).unwrap(),
            remote: parse_lan(remote).unwrap(),
            via: NAS,
        }
    }

    #[test]
    fn a_lan_with_the_own_block_needs_other_addresses() {
        let (mut lans, own) = (LanRoutes::default(), ["192.168.1.11/24".parse().unwrap()]);
        for (local, cause) in [
            ("192.168.1.0/24", "overlaps 192.168.1.0/24"),
            ("10.9.0.0/16", "differ in size"),
            ("8.8.8.0/24", "not private"),
        ] {
            let error = lans.insert(route("192.168.1.0/24", local), &own);
            assert!(error.unwrap_err().to_string().contains(cause), "{local}");
        }

        for _ in 0..2 {
            (lans.insert(route("192.168.1.0/24", "10.9.1.0/24"), &own)).unwrap();
        }
        assert_eq!(lans.all().len(), 1);
        assert!(lans.insert(route("10.0.0.1", "10.9.1.7"), &own).is_err());
        let found = lans.locate([10, 9, 1, 7].into());
        assert_eq!(found, Some((NAS, [192, 168, 1, 7].into())));
        assert_eq!(lans.locate([192, 168, 1, 7].into()), None);
    }

    #[test]
    fn a_removal_takes_exactly_one_lan() {
        let (mut lans, other) = (LanRoutes::default(), NodeId([2; 32]));
        let (first, second) = (
            route("10.0.0.0/24", "10.1.0.0/24"),
            route("10.0.0.0/24", "10.2.0.0/24"),
        );
        for route in [
            first,
            LanRoute {
                via: other,
                ..second
            },
        ] {
            lans.insert(route, &[]).unwrap();
        }

        assert_eq!(
            lans.remove(first.remote, None),
            Err(LanError::Ambiguous(first.remote))
        );
        assert_eq!(lans.remove(first.local, Some(other)), Err(LanError::Absent));
        assert_eq!(lans.remove(first.remote, Some(other)), Ok(()));
        assert_eq!(lans.all(), [first]);
    }

    #[test]
    fn a_host_with_a_prefix_is_ambiguous() {
        let error = parse_lan("192.168.1.5/24").unwrap_err().to_string();
        assert!(error.contains("192.168.1.0/24 for the block, or 192.168.1.5 for one"));
    }
}
