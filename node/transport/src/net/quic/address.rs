//! Converts between the multiaddresses of QUIC and socket addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use libp2p::{Multiaddr, multiaddr::Protocol};

/// The UDP address of a direct QUIC address, which may end in a peer id.
pub(crate) fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    let mut parts = address.iter();
    let socket = match (parts.next()?, parts.next()?, parts.next()?) {
        (Protocol::Ip4(ip), Protocol::Udp(port), Protocol::QuicV1) => (ip, port).into(),
        (Protocol::Ip6(ip), Protocol::Udp(port), Protocol::QuicV1) => (ip, port).into(),
        _ => return None,
    };

    let is_direct = parts.all(|part| matches!(part, Protocol::P2p(_)));
    is_direct.then_some(socket)
}

pub(super) fn multiaddress(ip: IpAddr, port: u16) -> Multiaddr {
    let host = Multiaddr::from(ip);
    host.with(Protocol::Udp(port)).with(Protocol::QuicV1)
}

/// The address to bind for a socket that sends to `remote` from a port of the system's choice.
pub(crate) fn any_port_for(remote: SocketAddr) -> SocketAddr {
    match remote {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_direct_quic_addresses() {
        let read = |text: &str| socket_address(&text.parse().unwrap());
        let direct = format!("/ip6/::1/udp/7/quic-v1/p2p/{}", libp2p::PeerId::random());

        assert_eq!(read(&direct), Some("[::1]:7".parse().unwrap()));
        assert_eq!(read(&format!("{direct}/p2p-circuit")), None);
        assert_eq!(read("/ip4/127.0.0.1/udp/7/quic"), None);
        assert_eq!(read("/dns4/localhost/udp/7/quic-v1"), None);
    }
}
