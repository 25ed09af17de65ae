//! DNS and `resolve` return addresses that accept connections.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, RecordType, rdata::svcb::SvcParamValue},
};
use tokio::net::{TcpListener, UdpSocket};

use crate::{
    bench::{Bench, Running, ends, free_address, until},
    services::{finds, logged_address, replica},
};

/// Queries from a connected socket, which accepts replies only from `at`.
async fn query(at: SocketAddr, name: &str, kind: RecordType) -> Message {
    let local = if at.is_ipv4() {
        "127.0.0.1:0"
    } else {
        "[::1]:0"
    };
    let socket = UdpSocket::bind(local).await.unwrap();
    socket.connect(at).await.unwrap();
    let mut request = Message::query();
    request.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    socket.send(&request.to_vec().unwrap()).await.unwrap();
    let mut bytes = [0; 1_500];
    let length = ends(name, socket.recv(&mut bytes)).await.unwrap();
    Message::from_vec(&bytes[..length]).unwrap()
}

/// The addresses that a client of SVCB derives: each record's port at the address of its target.
async fn service_addresses(at: SocketAddr) -> Vec<String> {
    let mut addresses = Vec::new();
    for record in query(at, "web.opus.", RecordType::SVCB).await.answers {
        let RData::SVCB(service) = record.data else {
            panic!("{record:?}");
        };
        let SvcParamValue::Port(port) = service.svc_params[0].1 else {
            panic!("{service:?}");
        };
        let hosts = query(at, &service.target_name.to_ascii(), RecordType::A).await;
        let ips = hosts.answers.iter().filter_map(|it| it.data.ip_addr());
        addresses.extend(ips.map(|ip| SocketAddr::new(ip, port).to_string()));
    }
    addresses.sort();
    addresses
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn only_accepting_addresses_are_returned_with_their_ports() {
    let bench = Bench::new();
    let flags = "--listen /ip4/127.0.0.2/tcp/0 --no-mdns --set names.listen=127.0.0.1:0";
    let node = bench.node("a", flags).await;
    bench.deploy("a", "web", "service", "").await;
    let names = logged_address(&node, "names in opus.").await;
    let (mut servers, mut attached, mut both) = (Vec::new(), Vec::new(), Vec::new());
    for address in ["127.0.0.1:0", "127.0.0.2:0"] {
        let server = TcpListener::bind(address).await.unwrap();
        let address = server.local_addr().unwrap();
        attached.push(replica(&node, "web", address.port()).await);
        both.push(address.to_string());
        servers.push(server);
    }
    finds(&node, "web", &[&both[0], &both[1]]).await;
    assert_eq!(service_addresses(names).await, both);
    let check = async || {
        let mut checks = node.doctor().await.into_iter();
        checks.find(|check| check.name == "replicas").unwrap()
    };
    let finding = check().await;
    assert!(finding.ok && finding.cause.unwrap().contains("refuses TCP at 127.0.0.2"));

    servers.pop();
    finds(&node, "web", &[&both[0]]).await;
    assert_eq!(service_addresses(names).await, both[..1]);
    assert!(!check().await.ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn private_service_has_no_address() {
    let bench = Bench::new();
    let [_a, b] = bench
        .nodes(["a", "b"], "--set names.listen=127.0.0.1:0")
        .await;
    let names = logged_address(&b, "names in opus.").await;
    let server = TcpListener::bind(free_address()).await.unwrap();
    let share = format!("share {} --name web", server.local_addr().unwrap().port());
    let has_address = async || {
        !query(names, "web.opus.", RecordType::A)
            .await
            .answers
            .is_empty()
    };
    let _public = Running::ready(&bench, "a", &share).await;
    until("an address", &has_address).await;
    let _private = Running::ready(&bench, "a", &format!("{share} --private")).await;
    until("no address", async || !has_address().await).await;
    assert!(service_addresses(names).await.is_empty());
}

/// Queries an owner at each address of a server that listens on a wildcard.
async fn replies_at_each_address(listen: &str, asked: [&str; 2]) {
    let bench = Bench::new();
    let flags = format!("--listen /ip4/127.0.0.1/tcp/0 --set names.listen={listen}:0");
    let node = bench.node("a", &flags).await;
    let port = logged_address(&node, "names in opus.").await.port();

    let owner = format!("{}.opus.", "a".repeat(52));
    for ip in asked {
        let at = SocketAddr::new(ip.parse::<IpAddr>().unwrap(), port);
        let reply = query(at, &owner, RecordType::A).await;
        assert_eq!(reply.metadata.response_code, ResponseCode::NoError);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_come_from_the_queried_address_and_owners_exist() {
    replies_at_each_address("0.0.0.0", ["127.0.0.1", "127.0.0.2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs IPv6"]
async fn replies_come_from_the_queried_address_of_either_family() {
    replies_at_each_address("[::]", ["::1", "127.0.0.3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn short_name_follows_a_changed_pin() {
    let bench = Bench::new();
    let flags = "--listen /ip4/127.0.0.1/tcp/0 --set names.listen=127.0.0.1:0";
    let node = bench.node("a", flags).await;
    let names = logged_address(&node, "names in opus.").await;
    let server = TcpListener::bind(free_address()).await.unwrap();
    let address = server.local_addr().unwrap();
    bench.deploy("a", "web", "service", "").await;
    let _attached = replica(&node, "web", address.port()).await;
    assert_eq!(service_addresses(names).await, [address.to_string()]);

    bench.json("id new --out other.key").await;
    bench
        .json("app sign web.toml --key other.key --out y.app")
        .await;
    let other = bench.json("--socket a/s app deploy y.app").await;
    let other = other["app"].as_str().unwrap();
    bench.json(&format!("--socket a/s name web {other}")).await;
    until("the name means the service without replicas", async || {
        service_addresses(names).await.is_empty()
    })
    .await;
}
