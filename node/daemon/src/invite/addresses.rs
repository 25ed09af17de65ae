//! Chooses the addresses of an invitation, by how likely a new node can dial them.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::Path,
    str::FromStr,
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_config::keys;
use opus_transport::net::addr::{Reach, ip_of, is_relayed, peer_of, reach_of};

use super::{ADDRESSES_MAX, JOINED_FILE, StoreError, replace};

/// A longer name would not fit into a code.
const NAME_BYTES_MAX: usize = 110;

/// The setting `address`: the host at which others reach this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicAddress {
    /// A DNS name or an IP address.
    host: String,
    /// `None`: the ports on which the node listens.
    port: Option<u16>,
}

impl PublicAddress {
    /// Returns the node's `own` addresses at this host: one for TCP, and one for QUIC.
    pub fn instead_of(&self, own: &[Multiaddr]) -> Vec<Multiaddr> {
        let host = self
            .host
            .parse::<IpAddr>()
            .map_or(Protocol::Dns(self.host.as_str().into()), Protocol::from);
        let moved = |address: &Multiaddr| {
            let parts = address.iter().skip(1).map(|part| match (part, self.port) {
                (Protocol::Tcp(_), Some(port)) => Protocol::Tcp(port),
                (Protocol::Udp(_), Some(port)) => Protocol::Udp(port),
                (part, _) => part,
            });
            std::iter::once(host.clone()).chain(parts).collect()
        };

        let direct = || own.iter().filter(|address| !is_relayed(address));
        let (tcp, quic) = (
            direct().find(|address| !is_udp(address)),
            direct().find(|address| is_udp(address)),
        );
        tcp.into_iter().chain(quic).map(moved).collect()
    }

    /// Adds the setting to the invitation that is stored in `dir`.
    pub fn store(&self, dir: &Path) -> Result<(), StoreError> {
        let stored = opus_text::file::read_document(&dir.join(JOINED_FILE)).unwrap_or_default();
        let start = format!("{} = ", keys::ADDRESS.key);
        let line = format!("{start}{}", toml::Value::from(self.to_string()));

        let others = stored.lines().filter(|other| !other.starts_with(&start));
        let lines: Vec<_> = others.chain([line.as_str(), ""]).collect();
        replace(dir, JOINED_FILE, &lines.join("\n"), 0o644).map(drop)
    }
}

impl FromStr for PublicAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = opus_apps::pasted::bare(text).to_ascii_lowercase();
        let (host, port) = if let Ok(address) = text.parse::<SocketAddr>() {
            (address.ip().to_string(), Some(Ok(address.port())))
        } else if let (Err(_), Some((host, port))) = (text.parse::<IpAddr>(), text.split_once(':'))
        {
            (host.to_owned(), Some(port.parse()))
        } else {
            (text, None)
        };

        let host = host.trim_end_matches('.').to_owned();
        let is_label = |label: &str| {
            (1..64).contains(&label.len())
                && label
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let is_name = host.len() <= NAME_BYTES_MAX && host.split('.').all(is_label);
        match port.transpose() {
            Ok(port) if port != Some(0) && (is_name || host.parse::<IpAddr>().is_ok()) => {
                Ok(Self { host, port })
            }
            Ok(_) | Err(_) => Err(
                "must be a DNS name of up to 110 letters, or an IP address, with an optional :PORT",
            ),
        }
    }
}

impl fmt::Display for PublicAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.port, self.host.parse()) {
            (Some(port), Ok(ip)) => SocketAddr::new(ip, port).fmt(f),
            (Some(port), Err(_)) => write!(f, "{}:{port}", self.host),
            (None, _) => f.write_str(&self.host),
        }
    }
}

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

fn is_udp(address: &Multiaddr) -> bool {
    address.iter().any(|part| matches!(part, Protocol::Udp(_)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_address_replaces_the_host_and_keeps_its_text() {
        let own = ["/ip4/10.0.0.1/udp/4801/quic-v1", "/ip4/10.0.0.1/tcp/4801"]
            .map(|text| text.parse().unwrap());
        for (text, tcp) in [
            ("Opus.Example.org.", "/dns/opus.example.org/tcp/4801"),
            ("example.org:5000", "/dns/example.org/tcp/5000"),
            ("3fff::1", "/ip6/3fff::1/tcp/4801"),
            ("[3fff::1]:7", "/ip6/3fff::1/tcp/7"),
        ] {
            let address: PublicAddress = text.parse().unwrap();
            let moved = address.instead_of(&own);
            assert_eq!((moved[0].to_string(), moved.len()), (tcp.to_owned(), 2));
            assert_eq!(address.to_string().parse(), Ok(address));
        }
    }

    #[test]
    fn rejects_urls_and_bad_ports() {
        for text in [
            "",
            "https://example.org",
            "a b",
            "example.org:0",
            "example.org:70000",
            "a..b",
        ] {
            assert!(text.parse::<PublicAddress>().is_err(), "{text}");
        }
    }
}
