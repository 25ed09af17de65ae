//! Ways to services: to replicas at other nodes, and to the ports of those at this one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use futures::channel::oneshot;
use libp2p::Stream;
use opus_core::{Contact, OverlayId};
use opus_site::Command;
use opus_swarm::streams::Inbound;

use super::Core;
use crate::net::addr::{ip_of, is_relayed};

impl Core {
    /// What peers open for their clients; `None` after the first call.
    pub fn tunnels(&mut self) -> Option<Inbound> {
        self.behaviour().opus.tunnels.inbound()
    }

    /// Opens a substream to a node, for clients on their way to its replica of a service. If there
    /// is no connection, each of the two tries to open one, and the substream waits for that.
    pub fn open_tunnels(&mut self, to: &Contact, service: OverlayId) -> oneshot::Receiver<Stream> {
        self.on_contact(to);
        let opus = &mut self.behaviour().opus;
        if !opus.tunnels.reaches(to.id) {
            opus.site.command(Command::Meet {
                overlay: service,
                replica: to.id,
            });
        }
        opus.tunnels.open(to.id)
    }

    /// Sets the addresses of the gateways. No replica counts as being there, whatever a program
    /// reports, or clients would go in circles.
    pub fn set_fronts(&mut self, fronts: Vec<SocketAddr>) {
        self.routes.fronts = fronts;
    }

    /// Where the replica of a service at this node may be reached from within it: at its own
    /// addresses first, since some programs trust whoever comes from loopback.
    pub fn places_of_replica(&self, service: OverlayId) -> Vec<SocketAddr> {
        let own = self.swarm.listeners().filter(|at| !is_relayed(at));
        let mut ips: Vec<IpAddr> = own.filter_map(ip_of).collect();
        ips.extend([
            IpAddr::from(Ipv4Addr::LOCALHOST),
            Ipv6Addr::LOCALHOST.into(),
        ]);
        ips.sort_by_key(IpAddr::is_loopback);
        let mut places = Vec::new();
        for port in self.routes.inner_ports(service) {
            for &ip in &ips {
                let place = SocketAddr::new(ip, port);
                let is_front = self.routes.fronts.iter().any(|&front| is_at(front, place));
                if !is_front && !places.contains(&place) {
                    places.push(place);
                }
            }
        }
        places
    }
}

/// Whether who listens at `front` answers at `place`.
fn is_at(front: SocketAddr, place: SocketAddr) -> bool {
    front.port() == place.port() && (front.ip().is_unspecified() || front.ip() == place.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_at_its_own_address_or_at_all() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert!(is_at(at("0.0.0.0:80"), at("127.0.0.1:80")));
        assert!(is_at(at("127.0.0.1:80"), at("127.0.0.1:80")));
        assert!(!is_at(at("10.0.0.1:80"), at("127.0.0.1:80")));
        assert!(!is_at(at("0.0.0.0:80"), at("127.0.0.1:81")));
    }
}
