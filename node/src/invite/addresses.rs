//! Chooses the addresses of an invitation, by how likely a new node can dial them.

use std::net::IpAddr;

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_transport::net::addr::{Reach, ip_of, is_relayed, peer_of, reach_of};

use super::ADDRESSES_MAX;

/// Chooses up to three addresses, the best first.
///
/// `own`: the node's addresses, with the proven ones first. `bootstrap`: the addresses by which it
/// joined. `reach`: as in `status`. One host gets at most two entries, for TCP and QUIC, so that
/// the third survives its failure.
pub fn choose(own: &[Multiaddr], bootstrap: &[Multiaddr], reach: &str) -> Vec<Multiaddr> {
    let own = own.iter().map(|address| (address, true));
    let all = own.chain(bootstrap.iter().map(|address| (address, false)));
    let ranked: Vec<(u8, &Multiaddr)> = all
        .filter_map(|(address, is_own)| Some((rank(address, is_own, reach)?, address)))
        .collect();
    // TCP first: if a code has room for one address, that one passes most firewalls.
    let is_udp = |address: &Multiaddr| address.iter().any(|it| matches!(it, Protocol::Udp(_)));
    let position = |address: &Multiaddr| {
        let mut hosts = ranked.iter().map(|(_, other)| other.iter().next());
        hosts.position(|host| host == address.iter().next())
    };
    let mut sorted = ranked.clone();
    sorted.sort_by_key(|&(rank, address)| (rank, position(address), is_udp(address)));
    let best = sorted.first().and_then(|(_, address)| reach_of(address));
    let mut chosen: Vec<Multiaddr> = Vec::new();
    for (_, address) in sorted {
        let is_useful = match reach_of(address) {
            Some(Reach::Loopback) => best == Some(Reach::Loopback),
            Some(Reach::Private) => reach != "yes" || best == Some(Reach::Private),
            Some(Reach::Global | Reach::Memory) | None => true,
        };
        let is_same_host = |other: &&Multiaddr| {
            other.iter().next() == address.iter().next() && peer_of(other) == peer_of(address)
        };
        let has_room = chosen.iter().filter(is_same_host).count() < 2;
        if is_useful && has_room && !chosen.contains(address) {
            chosen.push(address.clone());
        }
    }
    chosen.truncate(ADDRESSES_MAX);
    chosen
}

/// Lower is better. `None`: the address is useless in an invitation.
fn rank(address: &Multiaddr, is_own: bool, reach: &str) -> Option<u8> {
    opus_swarm::node_id(&peer_of(address)?)?;
    let ip = ip_of(address);
    let is_link_local = matches!(ip, Some(IpAddr::V6(ip)) if ip.is_unicast_link_local());
    // A circuit ends with its reservation, and a code lasts longer.
    if is_relayed(address) || is_link_local {
        return None;
    }
    Some(match (reach_of(address)?, ip) {
        (Reach::Global, _) if is_own && reach == "yes" => 0,
        (Reach::Global, _) if !is_own => 2,
        // Home routers usually block incoming IPv6, although the address is global.
        (Reach::Global, Some(IpAddr::V4(_))) if reach == "unknown" => 1,
        (Reach::Global, _) => 4,
        // 172.16.0.0/12 is usually a bridge of containers.
        (Reach::Private, Some(IpAddr::V4(ip))) if matches!(ip.octets()[0], 10 | 192) => 3,
        (Reach::Private, _) => 5,
        (Reach::Loopback, _) => 6,
        (Reach::Memory, _) => return None,
    })
}
