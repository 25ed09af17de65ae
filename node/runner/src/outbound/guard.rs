//! Decides which HTTPS servers a hosted component may call, and at which addresses.
//!
//! The owner of an application controls its DNS names, so a name proves nothing. Only the
//! addresses count, and the caller must connect to those that it has checked here.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use opus_config::HostingScope;

/// The networks that IANA sets aside in IPv4.
const SPECIAL_V4: [Network; 15] = [
    Network::v4([0, 0, 0, 0], 8),
    Network::v4([10, 0, 0, 0], 8),
    // Carrier-grade NAT.
    Network::v4([100, 64, 0, 0], 10),
    Network::v4([127, 0, 0, 0], 8),
    // It looks public, but is the host of each virtual machine at Azure.
    Network::v4([168, 63, 129, 16], 32),
    Network::v4([169, 254, 0, 0], 16),
    Network::v4([172, 16, 0, 0], 12),
    Network::v4([192, 0, 0, 0], 24),
    Network::v4([192, 0, 2, 0], 24),
    // Relays of 6to4.
    Network::v4([192, 88, 99, 0], 24),
    Network::v4([192, 168, 0, 0], 16),
    // Benchmarks. Local proxies also use it.
    Network::v4([198, 18, 0, 0], 15),
    Network::v4([198, 51, 100, 0], 24),
    Network::v4([203, 0, 113, 0], 24),
    // Multicast, the reserve and broadcast.
    Network::v4([224, 0, 0, 0], 3),
];

/// Global unicast. Loopback, local, multicast, mapped and NAT64 addresses all lie outside.
const GLOBAL_V6: Network = Network::v6(0x2000, 0, 3);

/// The exceptions within [`GLOBAL_V6`]. `3fff::/20` is missing, because test networks use it as
/// their internet.
const SPECIAL_V6: [Network; 3] = [
    // Teredo and other protocols.
    Network::v6(0x2001, 0, 23),
    Network::v6(0x2001, 0xdb8, 32),
    // 6to4.
    Network::v6(0x2002, 0, 16),
];

/// A home usually has a /56, of which an interface shows only a /64, or just its own address.
const SITE_PREFIX_BITS: u8 = 56;

/// The server that a component names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedServer {
    /// A DNS name in lower case, or an IP address in its shortest form, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

/// What the owner and the volunteer allow for one application.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    /// The spec's `content.allow`.
    pub(super) allow: Vec<String>,
    /// The setting `outbound`.
    pub(super) scope: HostingScope,
    /// Whether the application's owner is in `carry_owners`.
    pub(super) is_own: bool,
}

/// The addresses of the volunteer.
#[derive(Clone, Debug)]
pub(super) struct Premises {
    /// The address and prefix of each interface.
    pub(super) interfaces: Vec<Network>,
    /// The addresses at which others see the node. Behind NAT, these are its router's.
    pub(super) apparent: BTreeSet<IpAddr>,
}

/// The addresses that share a prefix with `address`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Network {
    pub(super) address: IpAddr,
    pub(super) prefix_bits: u8,
}

/// Why a component may not call a server. Nothing was sent to it.
///
/// The owner reads these messages, so they show no address of the volunteer's network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the application's spec does not allow this server")]
    NotAllowed,
    #[error("this host allows no outbound requests")]
    Off,
    #[error("this host allows outbound requests only for the owners in its carry_owners")]
    OtherOwner,
    #[error("it has no public address")]
    NotPublic,
    #[error("its address belongs to this host, its router or its local network")]
    Premises,
}

impl NamedServer {
    pub(super) fn new(host: &str, port: u16) -> Self {
        let bare = host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let host = match bare.unwrap_or(host).parse::<IpAddr>() {
            Ok(ip) => ip.to_string(),
            Err(_) => host.to_ascii_lowercase(),
        };
        Self { host, port }
    }

    /// Reads an entry of `content.allow`.
    fn parse(entry: &str) -> Option<Self> {
        let (host, port) = entry.rsplit_once(':')?;
        Some(Self::new(host, port.parse().ok()?))
    }

    /// Whether only this machine or its link knows the name. A lookup could query the LAN.
    fn has_local_name(&self) -> bool {
        let last_label = self.host.trim_end_matches('.').rsplit('.').next();
        matches!(last_label, Some("local" | "localhost"))
    }
}

impl fmt::Display for NamedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') {
            write!(f, "https://[{host}]:{port}")
        } else {
            write!(f, "https://{host}:{port}")
        }
    }
}

impl Policy {
    /// Decides whether the node may look `server` up.
    pub(super) fn check(&self, server: &NamedServer) -> Result<(), Refusal> {
        let mut allowed = self
            .allow
            .iter()
            .filter_map(|entry| NamedServer::parse(entry));
        if !allowed.any(|entry| entry == *server) {
            return Err(Refusal::NotAllowed);
        }

        match self.scope {
            HostingScope::None => Err(Refusal::Off),
            HostingScope::Own if !self.is_own => Err(Refusal::OtherOwner),
            _ if server.has_local_name() => Err(Refusal::NotPublic),
            HostingScope::Own | HostingScope::All => Ok(()),
        }
    }
}

impl Premises {
    /// The addresses among `resolved` to which the node may connect. Errors: there is none.
    pub(super) fn select(&self, mut resolved: Vec<IpAddr>) -> Result<Vec<IpAddr>, Refusal> {
        resolved.retain(|&ip| is_public(ip));
        if resolved.is_empty() {
            return Err(Refusal::NotPublic);
        }

        resolved.retain(|&ip| !self.contains(ip));
        if resolved.is_empty() {
            return Err(Refusal::Premises);
        }
        Ok(resolved)
    }

    fn contains(&self, ip: IpAddr) -> bool {
        let apparent = self.apparent.iter().map(|&address| Network::host(address));
        let mut networks = self.interfaces.iter().copied().chain(apparent);
        networks.any(|network| network.widened_to_site().contains(ip))
    }
}

impl Network {
    const fn v4([a, b, c, d]: [u8; 4], prefix_bits: u8) -> Self {
        Self {
            address: IpAddr::V4(Ipv4Addr::new(a, b, c, d)),
            prefix_bits,
        }
    }

    const fn v6(first: u16, second: u16, prefix_bits: u8) -> Self {
        Self {
            address: IpAddr::V6(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0)),
            prefix_bits,
        }
    }

    const fn host(address: IpAddr) -> Self {
        Self {
            address,
            prefix_bits: if address.is_ipv4() { 32 } else { 128 },
        }
    }

    fn widened_to_site(mut self) -> Self {
        if self.address.is_ipv6() {
            self.prefix_bits = self.prefix_bits.min(SITE_PREFIX_BITS);
        }
        self
    }

    fn contains(self, ip: IpAddr) -> bool {
        let common_bits = match (self.address, ip) {
            (IpAddr::V4(own), IpAddr::V4(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits.into()
    }
}

fn is_public(ip: IpAddr) -> bool {
    let mut special = SPECIAL_V4.iter().chain(&SPECIAL_V6);
    (ip.is_ipv4() || GLOBAL_V6.contains(ip)) && !special.any(|network| network.contains(ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(text: &str) -> Vec<IpAddr> {
        let words = text.split_whitespace();
        words.map(|word| word.parse().unwrap()).collect()
    }

    /// A home behind NAT with a public IPv4 subnet on a second interface.
    fn home() -> Premises {
        let interface = |address: &str, prefix_bits| Network {
            address: address.parse().unwrap(),
            prefix_bits,
        };
        Premises {
            interfaces: vec![
                interface("192.168.1.11", 24),
                interface("11.8.0.9", 29),
                interface("3fff:101:1::11", 128),
            ],
            apparent: ips("11.7.101.2 3fff:7::7").into_iter().collect(),
        }
    }

    #[test]
    fn only_public_addresses_of_others_are_selected() {
        let public = "11.7.2.2 11.7.101.3 11.8.0.7 11.8.0.16 9.255.255.255 100.63.255.255 \
                      100.128.0.0 172.15.255.255 172.32.0.0 198.20.0.0 223.255.255.255 \
                      3fff:2::2 3fff:101:1:100::1 2001:200::1 2003::1";
        let special = "0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.0 100.127.255.255 127.0.0.1 127.9.9.9 \
                       168.63.129.16 169.254.7.7 172.16.0.0 172.31.255.255 192.0.0.1 192.0.2.1 \
                       192.88.99.1 192.168.1.1 192.168.200.1 198.19.255.255 198.51.100.1 \
                       203.0.113.1 224.0.0.251 240.0.0.1 255.255.255.255 \
                       :: ::1 ::10.0.0.1 ::ffff:127.0.0.1 ::ffff:11.7.101.2 ::ffff:0:10.0.0.1 \
                       64:ff9b::10.0.0.1 64:ff9b::11.7.101.2 64:ff9b:1::1 100::1 2001::1 \
                       2001:db8::1 2002:c0a8:101::1 fc00::1 fd12::1 fe80::1 fec0::1 ff02::1";
        let own = "11.7.101.2 11.8.0.8 11.8.0.9 11.8.0.15 \
                   3fff:101:1::11 3fff:101:1::1 3fff:101:1:ff::1 3fff:7::8";

        for (addresses, refusal) in [
            (public, None),
            (special, Some(Refusal::NotPublic)),
            (own, Some(Refusal::Premises)),
        ] {
            for ip in ips(addresses) {
                assert_eq!(home().select(vec![ip]).err(), refusal, "{ip}");
            }
        }
    }

    #[test]
    fn public_address_does_not_admit_the_others_of_its_name() {
        let resolved = ips("127.0.0.1 11.7.2.2 11.7.101.2 fe80::1");
        assert_eq!(home().select(resolved), Ok(ips("11.7.2.2")));
    }

    #[test]
    fn server_needs_the_spec_and_the_setting() {
        use HostingScope::{All, None, Own};
        let allow = [
            "api.test:443",
            "[3fff:2:0::2]:8443",
            "nas.local:443",
            "junk",
        ];

        for (host, port, scope, is_own, expected) in [
            ("API.test", 443, All, false, Ok(())),
            ("[3FFF:2::2]", 8443, All, false, Ok(())),
            ("api.test", 443, Own, true, Ok(())),
            ("api.test", 443, Own, false, Err(Refusal::OtherOwner)),
            ("api.test", 443, None, true, Err(Refusal::Off)),
            ("api.test", 8443, All, true, Err(Refusal::NotAllowed)),
            ("www.api.test", 443, All, true, Err(Refusal::NotAllowed)),
            ("api.test.other", 443, All, true, Err(Refusal::NotAllowed)),
            ("junk", 443, All, true, Err(Refusal::NotAllowed)),
            ("nas.local", 443, All, true, Err(Refusal::NotPublic)),
        ] {
            let policy = Policy {
                allow: allow.map(str::to_owned).into(),
                scope,
                is_own,
            };
            let server = NamedServer::new(host, port);
            assert_eq!(policy.check(&server), expected, "{server}");
        }
    }
}
