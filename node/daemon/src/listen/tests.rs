//! Listen addresses that are free, in use, missing or excluded.

use std::net::{TcpListener, UdpSocket};

use opus_config::{BaseDirectories, Sources, keys};

use rustix::net::{AddressFamily, SocketType, bind, listen, socket, sockopt};

use super::*;

fn config(listen: &[String], psk: bool) -> Config {
    let mut flags = opus_config::layers::Values::new();
    if !listen.is_empty() {
        flags.insert(keys::LISTEN.key, listen.to_vec().into());
    }
    if psk {
        flags.insert(keys::PSK_FILE.key, "key".into());
    }
    let directories = BaseDirectories {
        data_home: Some("/nowhere".into()),
        ..BaseDirectories::default()
    };
    let sources = Sources {
        directories,
        flags,
        ..Sources::default()
    };
    Config::load(&sources).unwrap().0
}

fn refusal(listen: &str) -> String {
    let refused = reserve(&config(&[listen.to_owned()], false)).unwrap_err();
    refused.to_string()
}

#[test]
fn names_the_port_in_use() {
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = tcp.local_addr().unwrap().port();
    let refused = refusal(&format!("/ip4/127.0.0.1/tcp/{port}"));
    assert!(
        refused.contains(&format!("TCP port {port} is in use")),
        "{refused}"
    );
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = udp.local_addr().unwrap().port();
    let refused = refusal(&format!("/ip4/127.0.0.1/udp/{port}/quic-v1"));
    assert!(
        refused.contains(&format!("UDP port {port} is in use")),
        "{refused}"
    );
}

#[test]
fn reserved_port_admits_libp2p_but_no_second_node() {
    let free = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = free.local_addr().unwrap();
    drop(free);
    let address = format!("/ip4/127.0.0.1/tcp/{}", at.port());
    let reserved = reserve(&config(std::slice::from_ref(&address), false)).unwrap();
    assert!(refusal(&address).contains("in use"));
    let theirs = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    sockopt::set_socket_reuseaddr(&theirs, true).unwrap();
    sockopt::set_socket_reuseport(&theirs, true).unwrap();
    bind(&theirs, &at).unwrap();
    listen(&theirs, 8).unwrap();
    drop(reserved);
    assert!(
        refusal(&address).contains("in use"),
        "libp2p's listener is found too"
    );
    drop(theirs);
    reserve(&config(&[address], false)).unwrap();
}

#[test]
fn closed_connections_leave_the_port_usable() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = server.local_addr().unwrap();
    let client = std::net::TcpStream::connect(at).unwrap();
    // The side that closes first keeps the port in TIME_WAIT.
    drop(server.accept().unwrap());
    drop((client, server));
    reserve(&config(
        &[format!("/ip4/127.0.0.1/tcp/{}", at.port())],
        false,
    ))
    .unwrap();
}

#[test]
fn wildcard_address_may_cover_another() {
    let free = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = free.local_addr().unwrap().port();
    drop(free);
    let listen = ["127.0.0.1", "0.0.0.0"].map(|ip| format!("/ip4/{ip}/tcp/{port}"));
    let reserved = reserve(&config(&listen, false)).unwrap();
    assert_eq!(reserved.addresses.len(), 2);
}

#[test]
fn private_network_skips_quic_only_among_defaults() {
    let quic = "/ip4/127.0.0.1/udp/0/quic-v1".to_owned();
    let refused = reserve(&config(&[quic], true)).unwrap_err();
    assert!(refused.to_string().contains("psk_file"), "{refused}");
    let mut default = config(&[], true);
    // Free ports, because tests run in parallel.
    default.net.listen = ["/ip4/127.0.0.1/udp/0/quic-v1", "/ip4/127.0.0.1/tcp/0"]
        .map(|address| address.parse().unwrap())
        .to_vec();
    let reserved = reserve(&default).unwrap();
    assert_eq!(reserved.addresses, default.net.listen[1..]);
}

#[test]
fn missing_family_and_foreign_address_differ() {
    let explained = |address: &str, error: Errno| {
        let address: Multiaddr = address.parse().unwrap();
        explain(&address, endpoint_of(&address).unwrap(), error.into()).to_string()
    };
    let message = explained("/ip6/::/tcp/4801", Errno::AFNOSUPPORT);
    assert!(message.contains("does not support IPv6"), "{message}");
    assert!(refusal("/ip4/192.0.2.1/tcp/0").contains("no network interface"));
}
