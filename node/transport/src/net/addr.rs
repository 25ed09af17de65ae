//! Address hints, and the policy for dialling and sharing addresses.
//!
//! Loopback, private, CGNAT, link-local and ULA addresses learned from peers are neither dialled
//! nor shared (docs/reference/settings.md). Homes reuse private ranges, so such an address may
//! lead to an unrelated device. The `home` profile allows the node's own subnets, for addresses
//! from mDNS or from a peer connected over a private address. Configured addresses are always
//! dialled. A node that listens only on loopback dials only loopback.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use libp2p::{Multiaddr, PeerId, multiaddr::Protocol};
use opus_core::{Hint, HomeRouter};

/// Maximum addresses per hint.
const HINT_ADDRESSES_MAX: usize = 2;

/// Marks the datagram port in the last two bytes of a hint. Older readers take it for an excessive
/// length and stop there.
const PORT_MARK: u8 = 255;

/// Encodes up to two length-prefixed addresses without their `/p2p` part, followed by the datagram
/// port, if any.
pub fn hint_of(addresses: &[Multiaddr], port: Option<u16>) -> Hint {
    own_hint(None, addresses, port)
}

/// Like [`hint_of`], for this node itself, which knows whether it is behind a router.
pub fn own_hint(router: Option<HomeRouter>, addresses: &[Multiaddr], port: Option<u16>) -> Hint {
    let mut bytes = router.map_or_default(Hint::behind).0.into_vec();
    let tail = port.map(|port| [&[PORT_MARK], &port.to_be_bytes()[..]].concat());
    let tail = tail.unwrap_or_default();
    for address in addresses.iter().take(HINT_ADDRESSES_MAX) {
        let encoded = without_peer(address.clone()).to_vec();
        let fits = bytes.len() + 1 + encoded.len() + tail.len() <= Hint::BYTES_MAX;
        if let Some(length) = u8::try_from(encoded.len()).ok().filter(|_| fits) {
            bytes.push(length);
            bytes.extend_from_slice(&encoded);
        }
    }
    bytes.extend_from_slice(&tail);
    Hint(bytes.into())
}

/// Reads the addresses of a hint, skipping malformed ones.
pub fn addresses_of(hint: &Hint) -> Vec<Multiaddr> {
    read(hint).0
}

/// Whether an address begins with a name that DNS resolves.
pub fn is_name(address: &Multiaddr) -> bool {
    let first = address.iter().next();
    first.is_some_and(|first| matches!(first.tag(), "dns" | "dns4" | "dns6" | "dnsaddr"))
}

/// The datagram addresses in a hint: each of its IP addresses with its datagram port.
pub fn datagram_addresses_of(hint: &Hint) -> Vec<SocketAddr> {
    let (addresses, port) = read(hint);
    let Some(port) = port else {
        return Vec::new();
    };
    let mut sockets: Vec<SocketAddr> = Vec::new();
    // A circuit's IP address belongs to the relay, not to the node.
    for address in addresses.iter().filter(|address| !is_relayed(address)) {
        let socket = datagram_address_of(address, port).filter(|socket| !sockets.contains(socket));
        sockets.extend(socket);
    }
    sockets
}

/// Combines the IP address of `address` with a datagram port. In-memory addresses map into
/// `100::/64`, which routers discard (RFC 6666).
pub fn datagram_address_of(address: &Multiaddr, port: u16) -> Option<SocketAddr> {
    const DISCARD: u128 = 0x0100 << 112;
    let ip = if let Protocol::Memory(number) = address.iter().next()? {
        Ipv6Addr::from(DISCARD | u128::from(number)).into()
    } else {
        ip_of(address)?
    };
    Some(SocketAddr::new(ip, port))
}

fn read(hint: &Hint) -> (Vec<Multiaddr>, Option<u16>) {
    let mut rest = &*hint.0;
    let mut addresses = Vec::new();
    while let Some((&length, tail)) = rest.split_first() {
        if let (PORT_MARK, &[high, low]) = (length, tail) {
            return (addresses, Some(u16::from_be_bytes([high, low])));
        }
        let Some((encoded, tail)) = tail.split_at_checked(usize::from(length)) else {
            break;
        };
        if addresses.len() < HINT_ADDRESSES_MAX {
            addresses.extend(Multiaddr::try_from(encoded.to_vec()).ok());
        }
        rest = tail;
    }
    (addresses, None)
}

/// The address without its final `/p2p/ID`.
pub fn without_peer(mut address: Multiaddr) -> Multiaddr {
    if matches!(address.iter().last(), Some(Protocol::P2p(_))) {
        address.pop();
    }
    address
}

/// The peer that an address names last, if any.
pub fn peer_of(address: &Multiaddr) -> Option<PeerId> {
    match address.iter().last() {
        Some(Protocol::P2p(peer)) => Some(peer),
        _ => None,
    }
}

/// The leading IP address, if any.
pub fn ip_of(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => Some(IpAddr::V4(ip)),
        Some(Protocol::Ip6(ip)) => Some(ip.to_ipv4_mapped().map_or(IpAddr::V6(ip), IpAddr::V4)),
        _ => None,
    }
}

/// The TCP or UDP port after the host, if any.
pub fn port_of(address: &Multiaddr) -> Option<u16> {
    match address.iter().nth(1) {
        Some(Protocol::Tcp(port) | Protocol::Udp(port)) => Some(port),
        _ => None,
    }
}

/// An address family with a transport. Routers filter each of the four separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stack {
    /// IPv6, or else IPv4.
    pub is_v6: bool,
    /// UDP, or else TCP.
    pub is_udp: bool,
}

impl Stack {
    /// All stacks, in ascending order.
    pub const ALL: [Self; 4] = [
        Self::new(false, false),
        Self::new(false, true),
        Self::new(true, false),
        Self::new(true, true),
    ];

    /// The stack of an address; `None` for names and circuits.
    pub fn of(address: &Multiaddr) -> Option<Self> {
        let ip = ip_of(address).filter(|_| !is_relayed(address))?;
        let is_udp = matches!(address.iter().nth(1)?, Protocol::Udp(_));
        Some(Self::new(ip.is_ipv6(), is_udp))
    }

    const fn new(is_v6: bool, is_udp: bool) -> Self {
        Self { is_v6, is_udp }
    }
}

/// The block that one operator usually holds: the /24 or /56 of an address.
pub fn block_of(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => {
            let [a, b, c, _] = ip.octets();
            IpAddr::from([a, b, c, 0])
        }
        IpAddr::V6(ip) => {
            let mut octets = ip.octets();
            octets[7..].fill(0);
            IpAddr::from(octets)
        }
    }
}

/// The same port for the other transport. Nodes listen on both, and many routers preserve ports.
pub fn twin_of(address: &Multiaddr) -> Option<Multiaddr> {
    let host = Multiaddr::from(ip_of(address)?);
    match address.iter().nth(1) {
        Some(Protocol::Tcp(port)) => Some(host.with(Protocol::Udp(port)).with(Protocol::QuicV1)),
        Some(Protocol::Udp(port)) => Some(host.with(Protocol::Tcp(port))),
        Some(_) | None => None,
    }
}

/// Whether the address goes through a circuit relay.
pub fn is_relayed(address: &Multiaddr) -> bool {
    address
        .iter()
        .any(|part| matches!(part, Protocol::P2pCircuit))
}

/// The circuit relay that an address goes through, if it does.
pub fn relay_of(address: &Multiaddr) -> Option<PeerId> {
    let mut parts = address.iter();
    let relay = parts.find_map(|part| {
        if let Protocol::P2p(peer) = part {
            Some(peer)
        } else {
            None
        }
    });
    relay.filter(|_| parts.next() == Some(Protocol::P2pCircuit))
}

/// Whether the address has a public IP address, which is valid from any network.
pub fn is_global(address: &Multiaddr) -> bool {
    ip_of(address).and_then(reach_of_ip) == Some(Reach::Global)
}

/// The scope of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// This machine only.
    Loopback,
    /// A private, shared, link-local or unique-local network.
    Private,
    /// A public address, or a DNS name, whose scope is unknown until it is resolved.
    Global,
    /// Within this process.
    Memory,
}

/// The scope of `address`; `None` for unspecified, multicast and empty addresses.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "an address may begin with any of some forty protocols; only these can be dialled"
)]
pub fn reach_of(address: &Multiaddr) -> Option<Reach> {
    match address.iter().next()? {
        Protocol::Memory(_) => Some(Reach::Memory),
        Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_) | Protocol::Dnsaddr(_) => {
            Some(Reach::Global)
        }
        Protocol::Ip4(_) | Protocol::Ip6(_) => ip_of(address).and_then(reach_of_ip),
        _ => None,
    }
}

fn reach_of_ip(ip: IpAddr) -> Option<Reach> {
    if ip.is_unspecified() || ip.is_multicast() {
        return None;
    }
    if ip.is_loopback() {
        return Some(Reach::Loopback);
    }
    let private = match ip {
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local() || is_shared(ip),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    Some(if private {
        Reach::Private
    } else {
        Reach::Global
    })
}

/// 100.64.0.0/10, carrier-grade NAT (RFC 6598).
fn is_shared(ip: Ipv4Addr) -> bool {
    let [first, second, ..] = ip.octets();
    first == 100 && (64..128).contains(&second)
}

/// The TUN device of `reach on`. It leads back into the node, and so counts as no interface.
pub const DEVICE: &str = "opus0";

/// Networks of this machine's interfaces. Each keeps the address of its interface.
pub fn own_subnets() -> Vec<IpNet> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the interfaces: private addresses are not dialled");
        Vec::new()
    });
    let subnets = interfaces
        .iter()
        .filter(|it| !it.is_loopback() && it.name != DEVICE);
    let subnet = |it: &if_addrs::Interface| match &it.addr {
        if_addrs::IfAddr::V4(v4) => IpNet::new(v4.ip.into(), v4.prefixlen),
        if_addrs::IfAddr::V6(v6) => IpNet::new(v6.ip.into(), v6.prefixlen),
    };
    subnets.flat_map(subnet).collect()
}

/// The policy for dialling and sharing addresses learned from peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Policy {
    /// All addresses. For labs, tests and private networks.
    Any,
    /// Loopback only: every listener of this node is on loopback.
    LoopbackOnly,
    /// Global addresses, and private ones in the node's own subnets.
    GlobalAndOwn(Vec<IpNet>),
    /// Global addresses only.
    GlobalOnly,
}

impl Policy {
    /// Whether an address learned from a peer may be dialled. For a circuit, checks the relay's
    /// address.
    pub fn allows(&self, address: &Multiaddr) -> bool {
        let Some(reach) = reach_of(address) else {
            return false;
        };
        match self {
            Self::Any => true,
            Self::LoopbackOnly => reach == Reach::Loopback,
            Self::GlobalOnly => reach == Reach::Global,
            Self::GlobalAndOwn(own) => match (reach, ip_of(address)) {
                (Reach::Global, _) => true,
                (Reach::Private, Some(ip)) => {
                    !is_link_local(ip) && own.iter().any(|own| own.contains(&ip))
                }
                (Reach::Private, None) | (Reach::Loopback | Reach::Memory, _) => false,
            },
        }
    }

    /// Whether the address may be private, and thus valid only in the local network.
    pub fn is_local(&self, address: &Multiaddr) -> bool {
        matches!(self, Self::GlobalAndOwn(_)) && reach_of(address) != Some(Reach::Global)
    }
}

/// Link-local addresses are unusable without an interface, which a multiaddress cannot specify.
pub fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> Multiaddr {
        text.parse().unwrap()
    }

    #[test]
    fn hint_carries_two_addresses_without_peer_id() {
        let peer = PeerId::random();
        let quic = addr("/ip4/203.0.113.9/udp/4801/quic-v1");
        let tcp = addr("/ip6/2001:db8::1/tcp/4801");
        let with_peer = quic.clone().with(Protocol::P2p(peer));
        let hint = hint_of(&[with_peer, tcp.clone(), addr("/ip4/1.2.3.4/tcp/1")], None);
        assert_eq!(addresses_of(&hint), [quic, tcp]);
        assert!(datagram_addresses_of(&hint).is_empty());
    }

    #[test]
    fn datagram_port_adds_three_bytes_that_older_readers_skip() {
        let addresses = [
            addr("/ip4/203.0.113.9/udp/4801/quic-v1"),
            addr("/ip6/2001:db8::1/tcp/4801"),
        ];
        let hint = hint_of(&addresses, Some(4_802));
        assert_eq!(hint.0.len(), hint_of(&addresses, None).0.len() + 3);
        assert_eq!(addresses_of(&hint), addresses);
        let sockets = ["203.0.113.9:4802", "[2001:db8::1]:4802"].map(|text| text.parse().unwrap());
        assert_eq!(datagram_addresses_of(&hint), sockets);
        // Read as a length, the mark exceeds the remaining bytes.
        assert!(usize::from(PORT_MARK) > Hint::BYTES_MAX);
        let name = format!("/dns/{}/tcp/1", "x".repeat(50));
        let full = hint_of(&[addr(&name), addr(&name)], Some(1));
        assert!(full.0.len() <= Hint::BYTES_MAX && read(&full).1 == Some(1));
    }

    #[test]
    fn keeps_valid_addresses_of_a_malformed_hint() {
        let good = hint_of(&[addr("/ip4/203.0.113.9/tcp/1")], None);
        let hint = Hint([&*good.0, &[200, 1, 2]].concat().into());
        assert_eq!(addresses_of(&hint), [addr("/ip4/203.0.113.9/tcp/1")]);
        assert!(addresses_of(&Hint([3, 255, 255, 255].into())).is_empty());
    }

    #[test]
    fn server_never_dials_learned_private_addresses() {
        for text in [
            "/ip4/10.0.0.1/tcp/1",
            "/ip4/192.168.1.1/tcp/1",
            "/ip4/172.16.9.9/tcp/1",
            "/ip4/100.64.0.1/tcp/1",
            "/ip4/169.254.1.1/tcp/1",
            "/ip4/127.0.0.1/tcp/1",
            "/ip6/fd00::1/tcp/1",
            "/ip6/fe80::1/tcp/1",
            "/ip6/::1/tcp/1",
            "/ip4/0.0.0.0/tcp/1",
            "/ip6/::ffff:10.0.0.1/tcp/1",
            "/ip4/224.0.0.1/tcp/1",
            "/memory/7",
        ] {
            assert!(!Policy::GlobalOnly.allows(&addr(text)), "{text}");
        }
        assert!(Policy::GlobalOnly.allows(&addr("/ip4/203.0.113.9/tcp/1")));
        assert!(Policy::GlobalOnly.allows(&addr("/dns/boot.example.org/tcp/1")));
    }

    #[test]
    fn a_home_node_dials_its_own_subnet_only() {
        let own = |ip: &str, prefix| {
            Policy::GlobalAndOwn(vec![IpNet::new(ip.parse().unwrap(), prefix).unwrap()])
        };
        let policy = own("192.168.1.20", 24);
        assert!(policy.allows(&addr("/ip4/192.168.1.77/tcp/1")));
        assert!(!policy.allows(&addr("/ip4/192.168.2.77/tcp/1")));
        assert!(!policy.allows(&addr("/ip4/127.0.0.1/tcp/1")));
        assert!(own("192.168.1.20", 22).allows(&addr("/ip4/192.168.2.77/tcp/1")));
        assert!(!own("192.168.1.20", 28).allows(&addr("/ip4/192.168.1.77/tcp/1")));
        assert!(own("fd00::1", 64).allows(&addr("/ip6/fd00::9/tcp/1")));
        assert!(!own("fe80::1", 64).allows(&addr("/ip6/fe80::9/tcp/1")));
    }

    #[test]
    fn names_the_relay_of_a_circuit() {
        let (relay, peer) = (PeerId::random(), PeerId::random());
        let direct = addr("/ip4/203.0.113.9/tcp/1").with(Protocol::P2p(relay));
        assert_eq!(relay_of(&direct), None);
        let circuit = direct.with(Protocol::P2pCircuit);
        assert_eq!(relay_of(&circuit), Some(relay));
        assert_eq!(relay_of(&circuit.with(Protocol::P2p(peer))), Some(relay));
    }

    #[test]
    fn hint_fits_two_circuits_and_the_datagram_port() {
        let circuit = |ip: &str| {
            let relay = addr(&format!("/ip4/{ip}/udp/4801/quic-v1"));
            relay
                .with(Protocol::P2p(PeerId::random()))
                .with(Protocol::P2pCircuit)
        };
        let circuits = [circuit("203.0.113.9"), circuit("198.51.100.7")];
        let hint = hint_of(&circuits, Some(4_802));
        assert_eq!(addresses_of(&hint), circuits);
        assert_eq!(
            datagram_addresses_of(&hint),
            [],
            "relays do not forward datagrams"
        );
    }

    #[test]
    fn loopback_node_dials_only_loopback() {
        assert!(Policy::LoopbackOnly.allows(&addr("/ip4/127.0.0.1/udp/1/quic-v1")));
        assert!(!Policy::LoopbackOnly.allows(&addr("/ip4/203.0.113.9/tcp/1")));
    }

    #[test]
    fn mark_of_a_router_displaces_no_address() {
        let circuit = |ip| {
            format!(
                "/ip4/{ip}/tcp/4801/p2p/{}/p2p-circuit",
                opus_swarm::peer_id(&opus_core::NodeId([1; 32]))
            )
            .parse()
            .unwrap()
        };
        let addresses: [Multiaddr; 2] = ["11.0.0.1", "11.0.1.1"].map(circuit);

        for router in [HomeRouter::KeepsPorts, HomeRouter::ChangesPorts] {
            let hint = own_hint(Some(router), &addresses, Some(4802));

            assert_eq!(hint.router(), Some(router));
            assert_eq!(read(&hint), (addresses.to_vec(), Some(4802)));
        }
    }
}
