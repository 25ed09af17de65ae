//! The header of the PROXY protocol, version 2, which names the client of a connection.

use std::net::{IpAddr, SocketAddr};

use sha2::{Digest as _, Sha256};

/// The header of a health check: the signature, and the command LOCAL without a body.
pub const PROXY_HEADER_LOCAL: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

const SIGNATURE_BYTES: usize = 12;
const COMMAND_PROXY: u8 = 0x21;
const UNSPECIFIED: u8 = 0;
const TCP_IPV4: u8 = 0x11;
const TCP_IPV6: u8 = 0x21;
/// The first of the TLV types that the protocol leaves to applications.
const TLV_PEER_ID: u8 = 0xE0;

/// The address under which the server sees a client of another node. Servers trust loopback, and
/// also assume it if the header has no address. Such clients get one from the reserved block
/// 240.0.0.0/5, which differs between nodes.
pub(super) fn remote_address(client: Option<SocketAddr>, peer_id: &str) -> SocketAddr {
    let mut client = client.unwrap_or(([0; 4], 0).into());
    let ip = client.ip().to_canonical();
    if ip.is_loopback() || ip.is_unspecified() {
        let hash = Sha256::digest(peer_id);
        client.set_ip([0xF0 | hash[0] >> 5, hash[1], hash[2], hash[3]].into());
    }
    client
}

/// The header for a `client` at the node `peer_id` that has requested `port`. A service has no
/// address, so the destination is unspecified.
pub(super) fn proxy_header(client: Option<SocketAddr>, peer_id: &str, port: u16) -> Vec<u8> {
    let (family, mut body) = match client.map(|it| it.ip().to_canonical()) {
        Some(IpAddr::V4(ip)) => (TCP_IPV4, [ip.octets(), [0; 4]].concat()),
        Some(IpAddr::V6(ip)) => (TCP_IPV6, [ip.octets(), [0; 16]].concat()),
        None => (UNSPECIFIED, Vec::new()),
    };
    if let Some(client) = client {
        body.extend(client.port().to_be_bytes());
        body.extend(port.to_be_bytes());
    }
    body.push(TLV_PEER_ID);
    append_with_length(&mut body, peer_id.as_bytes());
    let mut header = PROXY_HEADER_LOCAL[..SIGNATURE_BYTES].to_vec();
    header.extend([COMMAND_PROXY, family]);
    append_with_length(&mut header, &body);
    header
}

fn append_with_length(to: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).expect("a peer id is short");
    to.extend(length.to_be_bytes());
    to.extend(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_mapped_ipv6_and_unknown_clients() {
        let tail = |client: &str| proxy_header(client.parse().ok(), "P", 80).split_off(12);
        assert_eq!(
            tail("[::ffff:1.2.3.4]:258"),
            [
                0x21, 0x11, 0, 16, 1, 2, 3, 4, 0, 0, 0, 0, 1, 2, 0, 80, 0xE0, 0, 1, b'P'
            ]
        );
        assert_eq!(tail("[3fff::1]:1")[..6], [0x21, 0x21, 0, 40, 0x3f, 0xff]);
        assert_eq!(tail(""), [0x21, 0, 0, 4, 0xE0, 0, 1, b'P']);
    }

    #[test]
    fn remote_client_is_never_loopback() {
        let stand_in = remote_address(None, "a").ip();
        assert!(matches!(stand_in, IpAddr::V4(ip) if (240..248).contains(&ip.octets()[0])));
        assert_ne!(remote_address(None, "b").ip(), stand_in);

        for client in [
            "127.0.0.9:7",
            "[::1]:7",
            "[::ffff:127.0.0.1]:7",
            "0.0.0.0:7",
        ] {
            assert_eq!(
                remote_address(client.parse().ok(), "a"),
                (stand_in, 7).into()
            );
        }
        let visitor = ([192, 0, 2, 1], 7).into();
        assert_eq!(remote_address(Some(visitor), "a"), visitor);
    }
}
