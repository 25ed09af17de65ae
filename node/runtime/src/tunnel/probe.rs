//! Finds the addresses at which a local replica accepts clients. Only those are published.
//!
//! A TCP address counts once the program has accepted a connection there, and for as long as it
//! keeps listening. UDP has no connections, so a socket bound to the address counts.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use futures::future::join_all;
use opus_site::routes::{Accepted, Port, ProbeAddress};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use super::socket::is_listening;
use crate::runtime::Handle;

/// Interval between two rounds of tests.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same for the first [`START_ROUNDS`], since a program may attach before it listens.
const INTERVAL_START: Duration = Duration::from_millis(250);
const START_ROUNDS: u32 = 8;
/// Rounds between two tests of an address outside this machine, such as its router's.
const EXTERNAL_ROUNDS: u32 = 15;
/// Timeout of a test connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Tests the addresses of the replica `att` until it ends.
pub async fn probe(handle: Handle, att: u32) {
    let (mut accepted, mut external_round) = (Accepted::new(), 0);
    for round in 0..=u32::MAX {
        let addresses = handle.ask(move |core| core.replicas().probe_addresses(att));
        let Ok(Some(addresses)) = addresses.await else {
            return;
        };
        let (external, own): (Vec<_>, Vec<_>) = addresses.iter().partition(|at| at.is_external);
        let mut found = test_own(&own, &accepted).await;
        // Without a listener behind it, the router itself may be what accepts.
        let is_exposed = |port| found.iter().any(|it| it.0 == port && !it.1.is_loopback());
        let mut external: Vec<_> = external.iter().map(|at| (at.port, at.ip)).collect();
        external.retain(|(port, _)| !port.udp && is_exposed(*port));
        if !external.is_empty() && round >= external_round {
            external_round = round.saturating_add(EXTERNAL_ROUNDS);
            found.extend(connect_all(external).await);
        } else {
            found.extend(external.iter().filter(|at| accepted.contains(at)));
        }
        if round == 0 || found != accepted {
            accepted.clone_from(&found);
            handle.order(move |core| core.replicas().set_accepted(att, found));
        }
        let is_starting = accepted.is_empty() && round < START_ROUNDS;
        sleep(if is_starting {
            INTERVAL_START
        } else {
            INTERVAL
        })
        .await;
    }
}

/// Returns the addresses of this machine that accept clients. `known` did so in the last round.
async fn test_own(addresses: &[&ProbeAddress], known: &Accepted) -> Accepted {
    let addresses = addresses.iter().map(|at| (at.port, at.ip));
    let (mut udp, tcp): (Vec<_>, Vec<_>) = addresses.partition(|(port, _)| port.udp);
    if !udp.is_empty() {
        let ports = UdpPorts::read().await;
        udp.retain(|&at| ports.is_bound(socket_address(at)));
    }
    let is_unchanged =
        |at: &_| known.contains(at) && is_listening(socket_address(*at)) == Some(true);
    let (unchanged, unknown): (Vec<_>, Vec<_>) = tcp.into_iter().partition(is_unchanged);
    let mut found = connect_all(unknown).await;
    found.extend(udp.into_iter().chain(unchanged));
    found
}

async fn connect_all(addresses: Vec<(Port, IpAddr)>) -> Accepted {
    let test = |at| async move {
        let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(socket_address(at))).await;
        let socket = socket.ok()?.ok()?;
        // A socket can connect to itself if its port is the one under test.
        (socket.local_addr().ok()? != socket_address(at)).then_some(at)
    };
    let results = join_all(addresses.into_iter().map(test)).await;
    results.into_iter().flatten().collect()
}

const fn socket_address((port, ip): (Port, IpAddr)) -> SocketAddr {
    SocketAddr::new(ip, port.port)
}

/// The local addresses of this machine's UDP sockets. Empty if the system does not list them.
pub(super) struct UdpPorts(BTreeSet<SocketAddr>);

impl UdpPorts {
    pub(super) async fn read() -> Self {
        let mut bound = BTreeSet::new();
        for path in ["/proc/net/udp", "/proc/net/udp6"] {
            let table = tokio::fs::read_to_string(path).await.unwrap_or_default();
            bound.extend(table.lines().filter_map(local_address));
        }
        Self(bound)
    }

    /// Whether a socket receives the datagrams for `address`. Without a list, assumes 127.0.0.1.
    pub(super) fn is_bound(&self, address: SocketAddr) -> bool {
        if self.0.is_empty() {
            return address.ip() == Ipv4Addr::LOCALHOST;
        }
        let mut same_port = self.0.iter().filter(|it| it.port() == address.port());
        same_port.any(|it| {
            let is_wildcard = it.ip().is_unspecified() && (it.is_ipv6() || address.is_ipv4());
            is_wildcard || it.ip().to_canonical() == address.ip()
        })
    }
}

/// Parses a line of `/proc/net/udp`, where an address is hexadecimal words in native byte order.
fn local_address(line: &str) -> Option<SocketAddr> {
    let (ip, port) = line.split_whitespace().nth(1)?.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        let word = u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = ip.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from));
    Some(SocketAddr::new(
        ip.ok()?,
        u16::from_str_radix(port, 16).ok()?,
    ))
}
