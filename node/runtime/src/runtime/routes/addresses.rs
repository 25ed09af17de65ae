//! The addresses at which this node's clients reach a replica without a tunnel.

use std::net::IpAddr;

use libp2p::Multiaddr;
use opus_core::Contact;
use opus_model::Position;
use opus_site::routes::{ListedPort, Listing, Replica, locate, unique};
use opus_transport::net::addr::{Reach, addresses_of, ip_of, is_relayed, reach_of};

use super::node_routes::NodeRoutes;
use crate::runtime::ctx::RuntimeCtx;

/// How this node's clients reach the replicas at one node.
pub(super) fn for_clients(ctx: &RuntimeCtx, replica: &Replica) -> NodeRoutes {
    let reachable = reachable_ips(ctx, &replica.contact);
    let ports = usable_ports(replica, &reachable, replica.contact.id == ctx.me);
    NodeRoutes::new(replica, ports, reachable)
}

/// The position of this node or of a connected one whose address resembles the client's.
pub(in crate::runtime) fn locate_client(ctx: &RuntimeCtx, client: IpAddr) -> Option<Position> {
    let mut own = ips_of(&addresses_of(&ctx.hint));
    own.extend(ips_of(ctx.swarm.listeners()));
    let here = Position::from(ctx.probe().coordinate());
    let peers = ctx.peers.iter().filter_map(|(peer, state)| {
        let place = Position::from(ctx.probe().peer_coordinate(opus_swarm::node_id(peer)?)?);
        let ips = state.direct().filter_map(|end| ip_of(&end.address));
        Some(ips.map(move |ip| (ip, place)))
    });
    locate(
        client,
        own.into_iter().map(|ip| (ip, here)).chain(peers.flatten()),
    )
}

/// The ports of the replicas at one node that have a usable address.
///
/// Without a listing, which a node omits if it has not tested them, each port counts at all
/// addresses of the node.
fn usable_ports(replica: &Replica, reachable: &[IpAddr], is_local: bool) -> Vec<ListedPort> {
    let untested = |&port| ListedPort {
        replica: 0,
        load_level: 0,
        port,
        ips: reachable.to_vec(),
    };
    let Some(mut ports) = replica.listing.as_ref().and_then(Listing::ports) else {
        let ports = replica.ports.iter().map(untested);
        return ports.filter(|port| !port.ips.is_empty()).collect();
    };
    for port in &mut ports {
        port.ips = usable(&port.ips, reachable, is_local);
    }
    ports.retain(|port| !port.ips.is_empty());
    ports
}

/// The `listed` addresses that clients can use, given those at which they reach the node.
fn usable(listed: &[IpAddr], reachable: &[IpAddr], is_local: bool) -> Vec<IpAddr> {
    let covers = |listed: &IpAddr, ip: IpAddr| {
        *listed == ip
            || listed.is_unspecified() && is_private(ip) && listed.is_ipv4() == ip.is_ipv4()
    };
    let mut ips = reachable.to_vec();
    ips.retain(|&ip| listed.iter().any(|it| covers(it, ip)));
    // On the same machine, clients also reach addresses at which the node itself does not listen.
    let is_same_machine = !reachable.is_empty() && reachable.iter().all(IpAddr::is_loopback);
    if ips.is_empty() && (is_local || is_same_machine) {
        ips.extend(listed.iter().filter(|ip| ip.is_loopback()));
    }
    ips
}

/// A node's public addresses, and those in this node's network. A replica can claim any address, so
/// the dial policy applies.
fn reachable_ips(ctx: &RuntimeCtx, node: &Contact) -> Vec<IpAddr> {
    if node.id == ctx.me {
        let mut own = ips_of(ctx.swarm.listeners());
        own.sort_by_key(IpAddr::is_loopback);
        return own;
    }
    let policy = ctx.guard.policy();
    let mut advertised = addresses_of(&node.hint);
    advertised.retain(|at| {
        let is_routable = ctx.peers.is_secluded() || !policy.is_local(at);
        is_routable && ip_of(at).is_none_or(|ip| ctx.guard.admits(ip))
    });
    let known = ctx.book().addresses(&opus_swarm::peer_id(&node.id));
    let near = known.iter().filter(|at| policy.is_local(at));
    unique([ips_of(&advertised), ips_of(near)].concat())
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

/// The addresses for a gateway's visitors: the public ones, else the private ones, else loopback.
pub fn widest_ips(ips: impl IntoIterator<Item = IpAddr>) -> Vec<IpAddr> {
    let narrowness = |ip: &IpAddr| (ip.is_loopback(), is_private(*ip));
    let mut ips = unique(ips);
    let widest = ips.iter().map(narrowness).min();
    ips.retain(|ip| Some(narrowness(ip)) == widest);
    ips
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_listed_addresses_that_clients_reach() {
        let ips = |text: &str| -> Vec<IpAddr> {
            let words = text.split_whitespace();
            words.map(|ip| ip.parse().unwrap()).collect()
        };
        for (listed, reachable, is_local, expected) in [
            ("127.0.0.1", "192.0.2.1", false, ""),
            ("127.0.0.1", "192.0.2.1", true, "127.0.0.1"),
            ("127.0.0.1", "127.0.0.2", false, "127.0.0.1"),
            ("192.0.2.9 192.0.2.1", "192.0.2.1", false, "192.0.2.1"),
            ("0.0.0.0", "192.0.2.1 10.0.0.1 fd00::1", false, "10.0.0.1"),
        ] {
            let usable = usable(&ips(listed), &ips(reachable), is_local);
            assert_eq!(usable, ips(expected), "{listed} via {reachable}");
        }
    }
}
