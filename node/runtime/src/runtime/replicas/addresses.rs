//! The addresses of this node, and what it publishes about the addresses of its replicas.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use libp2p::Multiaddr;
use opus_site::routes::{ListedPort, Listing, Port};
use opus_transport::net::addr::{Reach, addresses_of, ip_of, is_relayed, reach_of};

use super::local::{Accepted, Exposure, LocalReplica};
use crate::runtime::ctx::RuntimeCtx;

/// An address at which a replica may accept clients.
#[derive(Clone, Copy, Debug)]
pub struct ProbeAddress {
    /// The program's port.
    pub port: Port,
    /// An address of the node.
    pub ip: IpAddr,
    /// Whether the address is not this machine's own, but that of a router in front of it.
    pub is_external: bool,
}

/// The IP addresses of this node.
#[derive(Debug)]
pub(super) struct NodeAddresses {
    /// Those that other nodes learn.
    advertised: Vec<IpAddr>,
    /// Those of its listeners.
    listening: Vec<IpAddr>,
}

impl NodeAddresses {
    pub(super) fn of(ctx: &RuntimeCtx) -> Self {
        Self {
            advertised: ips_of(&addresses_of(&ctx.hint)),
            listening: ips_of(ctx.swarm.listeners()),
        }
    }

    /// The addresses at which the node connects to a program. Loopback comes last, because some
    /// programs trust connections from there.
    pub(super) fn own(&self) -> Vec<IpAddr> {
        let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let mut ips = unique(self.listening.iter().copied().chain(loopback));
        ips.sort_by_key(IpAddr::is_loopback);
        ips
    }

    /// All addresses to test for `port`, the most useful for clients first.
    pub(super) fn to_probe(&self, port: Port) -> Vec<ProbeAddress> {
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
    pub(super) fn for_clients(&self) -> Vec<IpAddr> {
        let mut ips = unique(self.advertised.iter().chain(&self.listening).copied());
        if !ips.iter().all(IpAddr::is_loopback) {
            ips.retain(|ip| !ip.is_loopback());
        }
        ips
    }

    /// The ports for readers that combine each with all addresses of the node: older nodes, and
    /// those that use Kademlia.
    pub(super) fn ports(&self, replicas: &[&LocalReplica]) -> Vec<Port> {
        let ips = self.for_clients();
        let ports_of = |replica: &&LocalReplica| match &replica.spec.exposure {
            Exposure::Untested(ports) => ports.clone(),
            Exposure::Tested(accepted) => {
                let ports = replica.spec.ports.iter().map(|(port, _)| *port);
                let accepts =
                    |port, ip| accepted.as_ref().is_some_and(|it| it.contains(&(port, ip)));
                ports
                    .filter(|&port| ips.iter().any(|&ip| accepts(port, ip)))
                    .collect()
            }
        };
        unique(replicas.iter().flat_map(ports_of))
    }

    /// The tested addresses of replicas, each given with its load level. `None` if none is tested.
    pub(super) fn listing(&self, replicas: &[(&LocalReplica, u8)]) -> Option<Listing> {
        let mut ports = None;
        for (replica, load_level) in replicas {
            let Some(accepted) = replica.accepted() else {
                continue;
            };
            let listed = replica.spec.ports.iter().map(|&(port, _)| ListedPort {
                replica: replica.index,
                load_level: *load_level,
                port,
                ips: self.published(port, accepted),
            });
            ports.get_or_insert_with(Vec::new).extend(listed);
        }
        ports.map(|ports| Listing::new(&ports))
    }

    /// The addresses of a port. Private ones that the node does not advertise stay unnamed if the
    /// program accepts at all of them.
    fn published(&self, port: Port, accepted: &Accepted) -> Vec<IpAddr> {
        let is_hidden = |ip: &IpAddr| is_private(*ip) && !self.advertised.contains(ip);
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

/// The IP addresses among `addresses` that a client can use, without duplicates.
pub(in crate::runtime) fn ips_of<'a>(
    addresses: impl IntoIterator<Item = &'a Multiaddr>,
) -> Vec<IpAddr> {
    let direct = addresses.into_iter().filter(|at| !is_relayed(at));
    // A link-local address is useless without its interface.
    let is_usable = |ip: &IpAddr| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    unique(direct.filter_map(ip_of).filter(is_usable))
}

pub(in crate::runtime) fn is_private(ip: IpAddr) -> bool {
    reach_of(&ip.into()) == Some(Reach::Private)
}

/// Whether a listener bound to `gateway` accepts connections to `address`.
pub(super) fn listens_at(gateway: SocketAddr, address: SocketAddr) -> bool {
    gateway.port() == address.port()
        && (gateway.ip().is_unspecified() || gateway.ip() == address.ip())
}

/// The first occurrence of each item, in order.
pub(in crate::runtime) fn unique<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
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
    fn gateway_matches_its_address_or_any_if_unspecified() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert!(listens_at(at("0.0.0.0:80"), at("127.0.0.1:80")));
        assert!(listens_at(at("127.0.0.1:80"), at("127.0.0.1:80")));
        assert!(!listens_at(at("10.0.0.1:80"), at("127.0.0.1:80")));
        assert!(!listens_at(at("0.0.0.0:80"), at("127.0.0.1:81")));
    }

    #[test]
    fn names_private_addresses_only_if_some_refuse() {
        let ips =
            |text: &str| -> Vec<IpAddr> { text.split(' ').map(|ip| ip.parse().unwrap()).collect() };
        let node = NodeAddresses {
            advertised: ips("192.0.2.1"),
            listening: ips("10.0.0.1 10.0.1.1 127.0.0.1"),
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
