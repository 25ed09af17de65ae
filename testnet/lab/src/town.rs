//! A town: a few public servers, and many homes behind routers.
//!
//! Its nodes have emulated IPv4 addresses, each in a /24 of its own, so the daemon's reachability
//! tests, reservations and hole punches run unchanged. The addresses exist only in memory.
//!
//! Limitations: there is one node in each home, no IPv6, and either TCP or QUIC.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Range,
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::Seed;
use rand::RngExt;

pub(crate) mod defaults;
pub(crate) mod routers;
mod socket;
mod transport;

/// The port on which every node listens.
const LISTEN_PORT: u16 = 4801;
/// The public address of node 0. `AutoNAT` ignores the ranges for documentation and benchmarks.
const FIRST_IP: Ipv4Addr = Ipv4Addr::new(11, 0, 0, 1);
/// The address of the node within each home.
const PRIVATE_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 2);
/// A drawn town has at least this many homes for each server.
const HOMES_PER_SERVER_MIN: usize = 8;

/// The size of a town. The servers have the lowest indices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Town {
    /// Number of public nodes.
    pub servers: usize,
    /// Number of nodes behind routers.
    pub homes: usize,
}

/// The router of a home. Both kinds drop unsolicited packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// The public port equals the node's own, so two such homes can punch a hole.
    KeepsPorts,
    /// Each destination sees another port, so hole punches fail.
    RandomPorts,
}

impl Town {
    /// Draws the number of servers, from one to an eighth of `homes`. Each order of magnitude is
    /// about equally likely.
    pub fn drawn(homes: usize, seed: Seed) -> Self {
        let mut rng = seed.derive("servers", 0).rng();
        let servers_max = (homes / HOMES_PER_SERVER_MIN).max(1);
        let halvings = rng.random_range(0..=servers_max.ilog2());
        let servers = rng.random_range(1..=servers_max >> halvings);
        Self { servers, homes }
    }

    /// Number of servers and homes.
    pub const fn nodes(self) -> usize {
        self.servers + self.homes
    }

    /// The indices of the homes.
    pub const fn home_nodes(self) -> Range<usize> {
        self.servers..self.nodes()
    }

    /// The router of a node; `None` for a server. Every third home has random ports.
    pub fn router(self, node: usize) -> Option<Router> {
        Some(match node.checked_sub(self.servers)? % 3 {
            2 => Router::RandomPorts,
            _ => Router::KeepsPorts,
        })
    }

    pub(crate) fn listen_address(self, node: usize) -> Multiaddr {
        tcp_address(SocketAddr::new(self.own_ip(node), LISTEN_PORT))
    }

    pub(crate) fn quic_address(self, node: usize) -> Multiaddr {
        let udp = Multiaddr::from(self.own_ip(node)).with(Protocol::Udp(LISTEN_PORT));
        udp.with(Protocol::QuicV1)
    }

    /// The node with this public address.
    pub(crate) fn node_at(self, ip: IpAddr) -> Option<usize> {
        let IpAddr::V4(v4) = ip else {
            return None;
        };
        let node = (v4.to_bits().checked_sub(FIRST_IP.to_bits())? >> 8) as usize;
        (node < self.nodes() && public_ip(node) == ip).then_some(node)
    }

    fn own_ip(self, node: usize) -> IpAddr {
        match self.router(node) {
            Some(_) => PRIVATE_IP.into(),
            None => public_ip(node),
        }
    }
}

impl fmt::Display for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KeepsPorts => "keeps ports",
            Self::RandomPorts => "random ports",
        })
    }
}

/// The address of a server, or of a home's router.
fn public_ip(node: usize) -> IpAddr {
    let block = u16::try_from(node).expect("a lab has fewer than 65,536 nodes");
    Ipv4Addr::from_bits(FIRST_IP.to_bits() + (u32::from(block) << 8)).into()
}

fn tcp_address(socket: SocketAddr) -> Multiaddr {
    Multiaddr::from(socket.ip()).with(Protocol::Tcp(socket.port()))
}

#[cfg(test)]
mod tests;
