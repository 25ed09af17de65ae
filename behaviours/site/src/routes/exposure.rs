//! The addresses of this node, and the published addresses of its replicas.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::collections::BTreeSet;

use super::listing::Port;

/// The ports and addresses at which a program has accepted clients.
pub type Accepted = BTreeSet<(Port, IpAddr)>;

/// The published addresses of a replica.
#[derive(Debug)]
pub enum Exposure {
    /// The addresses that accept connections; `None` before the first test.
    Tested(Option<Accepted>),
    /// These ports at all addresses of the node, without a test.
    Untested(Vec<Port>),
}

/// An address at which a replica may accept clients.
#[derive(Clone, Copy, Debug)]
pub struct ProbeAddress {
    /// The program's port.
    pub port: Port,
    /// An address of the node.
    pub ip: IpAddr,
    /// Whether the address belongs to a router in front of this machine.
    pub is_external: bool,
}

/// The IP addresses of this node.
#[derive(Debug, Default)]
pub struct NodeAddresses {
    /// Addresses advertised to other nodes.
    pub advertised: Vec<IpAddr>,
    /// Addresses of the node's listeners.
    pub listening: Vec<IpAddr>,
    /// The private addresses among `listening`.
    pub private: Vec<IpAddr>,
}

impl NodeAddresses {
    /// The addresses at which the node connects to a program. Loopback comes last, because some
    /// programs trust connections from there.
    pub fn own(&self) -> Vec<IpAddr> {
        let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let mut ips = unique(self.listening.iter().copied().chain(loopback));
        ips.sort_by_key(IpAddr::is_loopback);
        ips
    }

    /// All addresses to test for `port`, the most useful for clients first.
    pub fn to_probe(&self, port: Port) -> Vec<ProbeAddress> {
        let own = self.own();
        let all = unique(self.advertised.iter().chain(&own).copied());
        let address = |ip| ProbeAddress {
            port,
            ip,
            is_external: !own.contains(&ip),
        };
        all.into_iter().map(address).collect()
    }

    /// The addresses that clients elsewhere would use. Loopback counts only if there is no other.
    pub fn for_clients(&self) -> Vec<IpAddr> {
        let mut ips = unique(self.advertised.iter().chain(&self.listening).copied());
        if !ips.iter().all(IpAddr::is_loopback) {
            ips.retain(|ip| !ip.is_loopback());
        }
        ips
    }

    /// The addresses of a port. Private ones that the node does not advertise stay unnamed if the
    /// program accepts at all of them.
    pub(super) fn published(&self, port: Port, accepted: &Accepted) -> Vec<IpAddr> {
        let is_hidden = |ip: &IpAddr| self.private.contains(ip) && !self.advertised.contains(ip);
        let mut ips: Vec<IpAddr> = self.to_probe(port).iter().map(|at| at.ip).collect();
        let refusing = ips.extract_if(.., |ip| !accepted.contains(&(port, *ip)));
        let refusing: Vec<IpAddr> = refusing.filter(is_hidden).collect();
        let hide = |ip: IpAddr| match ip {
            _ if !is_hidden(&ip) || refusing.iter().any(|it| it.is_ipv4() == ip.is_ipv4()) => ip,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        unique(ips.into_iter().map(hide))
    }
}

/// The first occurrence of each item, in order.
pub fn unique<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut unique = Vec::new();
    for item in items {
        if !unique.contains(&item) {
            unique.push(item);
        }
    }
    unique
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_private_addresses_only_if_some_refuse() {
        let ips =
            |text: &str| -> Vec<IpAddr> { text.split(' ').map(|ip| ip.parse().unwrap()).collect() };
        let node = NodeAddresses {
            advertised: ips("192.0.2.1"),
            listening: ips("10.0.0.1 10.0.1.1 127.0.0.1"),
            private: ips("10.0.0.1 10.0.1.1"),
        };
        let port = Port::from(80);
        for (accepting, published) in [
            (
                "127.0.0.1 10.0.0.1 10.0.1.1 192.0.2.1",
                "192.0.2.1 0.0.0.0 127.0.0.1",
            ),
            ("10.0.1.1", "10.0.1.1"),
        ] {
            let accepted = ips(accepting).into_iter().map(|ip| (port, ip)).collect();
            assert_eq!(node.published(port, &accepted), ips(published));
        }
    }
}
