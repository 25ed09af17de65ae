//! Finds the addresses at which a local replica accepts clients. Only those are published.
//!
//! An address of this machine counts while the kernel lists a socket there. Only a connection can
//! test the address of a router, or any address on a system without that list.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use futures::future::join_all;
use opus_site::routes::{Accepted, Port, ProbeAddress};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    runtime::Handle,
    sys::{
        diag::confirms_listener,
        listeners::{Listeners, is_listening},
    },
};

/// Interval between two rounds of tests.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same for the first [`START_ROUNDS`], since a program may attach before it listens.
const INTERVAL_START: Duration = Duration::from_millis(250);
const START_ROUNDS: u32 = 8;
/// Rounds between two tests of an address outside this machine, such as its router's.
const EXTERNAL_ROUNDS: u32 = 15;
/// Timeout of a test connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Tests the addresses of the replica `att` until it ends. `is_quiet` rules out connections.
/// `is_settled`: see [`Listeners::find_server`].
pub async fn probe(handle: Handle, att: u32, is_quiet: bool, is_settled: bool) {
    let mut settled = BTreeMap::new();
    let (mut accepted, mut external_round) = (Accepted::new(), 0);
    for round in 0..=u32::MAX {
        let addresses = handle.ask(move |core| core.replicas().probe_addresses(att));
        let Ok(Some(addresses)) = addresses.await else {
            return;
        };
        let (external, own): (Vec<_>, Vec<_>) = addresses.iter().partition(|at| at.is_external);
        for at in &addresses {
            settled.entry(at.port).or_insert(is_settled);
        }
        let mut found = match find_listed(&own, &mut settled).await {
            Some(found) => found,
            None => test_unlisted(&own, &accepted, is_quiet).await,
        };
        // Without a listener behind it, the router itself may be what accepts.
        let is_exposed = |port| found.iter().any(|it| it.0 == port && !it.1.is_loopback());
        let mut external: Vec<_> = external.iter().map(|at| (at.port, at.ip)).collect();
        external.retain(|(port, _)| !is_quiet && !port.udp && is_exposed(*port));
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

/// Finds the server of each port of `settled` in the kernel's list.
async fn find_listed(
    addresses: &[&ProbeAddress],
    settled: &mut BTreeMap<Port, bool>,
) -> Option<Accepted> {
    let mut found = Accepted::new();
    for is_udp in [false, true] {
        let addresses = || addresses.iter().filter(|at| at.port.udp == is_udp);
        if addresses().next().is_none() {
            continue;
        }
        let mut listeners = None;
        for (&port, is_settled) in settled.iter_mut().filter(|(port, _)| port.udp == is_udp) {
            let own: Vec<_> = addresses()
                .filter(|at| at.port == port)
                .map(|at| at.ip)
                .collect();

            // A lookup costs less than the list of all listeners.
            let mut ips = own.clone();
            ips.retain(|&ip| !is_udp && confirms_listener((ip, port.port).into()));
            *is_settled |= !ips.is_empty();
            if ips.is_empty() {
                if listeners.is_none() {
                    listeners = Listeners::read(is_udp).await;
                }
                ips = listeners.as_ref()?.find_server(port.port, &own, is_settled);
            }
            found.extend(ips.into_iter().map(|ip| (port, ip)));
        }
    }
    Some(found)
}

/// Tests `addresses` without the kernel's list; `known` passed in the last round. A port that
/// cannot be tested counts at 127.0.0.1.
async fn test_unlisted(addresses: &[&ProbeAddress], known: &Accepted, is_quiet: bool) -> Accepted {
    let addresses = addresses.iter().map(|at| (at.port, at.ip));
    let (mut assumed, tcp): (Vec<_>, Vec<_>) =
        addresses.partition(|(port, _)| is_quiet || port.udp);
    assumed.retain(|(_, ip)| *ip == Ipv4Addr::LOCALHOST);
    let is_unchanged =
        |at: &_| known.contains(at) && is_listening(socket_address(*at)) == Some(true);
    let (unchanged, unknown): (Vec<_>, Vec<_>) = tcp.into_iter().partition(is_unchanged);
    let mut found = connect_all(unknown).await;
    found.extend(assumed.into_iter().chain(unchanged));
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
