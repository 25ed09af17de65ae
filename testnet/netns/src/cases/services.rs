//! Clients reach a replica at home, and get no address that leads elsewhere.

use std::{net::IpAddr, time::Duration};

use anyhow::bail;
use opus_harness::scaled;
use tokio::time::{Instant, sleep};

use super::lending::setting;
use crate::{
    Bed, Home, Line,
    Nat::{Forwarding, RandomPort, SamePort},
    web::{GATEWAY, Replica},
};

/// Pause between two requests for addresses.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A public node relays after two reachability tests, 2 s and 6 s after its start. A test that a
/// busy server refuses adds 4 s, and this allows for three.
const RELAY_WAIT_MAX: Duration = Duration::from_secs(20);

/// A replica runs at `a1`; each node has a gateway.
async fn served(bed: &mut Bed, homes: &[Home]) -> anyhow::Result<Replica> {
    bed.build(2, Line::V4, homes)?;
    let hosts: Vec<String> = bed.net.hosts().map(str::to_owned).collect();
    for host in hosts.iter().rev() {
        bed.spawn(host, setting(GATEWAY))?;
    }
    bed.ready().await?;
    bed.deploy("p1").await?;
    bed.serve("a1").await
}

pub(super) async fn gateway(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [
        Home::new("a", SamePort, 2),
        Home::new("b", SamePort, 1),
        Home::new("c", RandomPort, 1),
    ];
    let _replica = served(bed, &homes).await?;
    let waited = bed.relayed("a1", RELAY_WAIT_MAX).await?;
    let figure = "seconds for which a new network had no relay";
    bed.known(figure, waited.as_secs(), RELAY_WAIT_MAX.as_secs())?;
    let mut slowest = Duration::ZERO;
    for host in ["a2", "p1", "p2", "b1", "c1"] {
        slowest = slowest.max(bed.greets(host, limit).await?);
    }
    Ok(slowest)
}

pub(super) async fn resolve(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [Home::new("a", Forwarding, 1), Home::new("b", SamePort, 1)];
    let _replica = served(bed, &homes).await?;
    // Nodes that know the replica may return its addresses, right or wrong.
    bed.greets("p2", limit).await?;
    let lost = bed.net.address("a1", true)?;
    bed.net.renumber("a")?;
    let begun = Instant::now();
    let mut took = Duration::ZERO;
    while begun.elapsed() < scaled(limit) {
        let mut wrong = Vec::new();
        for host in ["p2", "b1"] {
            let found = bed.resolve(host).await.unwrap_or_default();
            wrong.extend(found.into_iter().filter(|at| misleads(at, lost)));
        }
        if !wrong.is_empty() {
            took = begun.elapsed();
        }
        sleep(POLL_INTERVAL).await;
    }
    if took + 2 * POLL_INTERVAL > scaled(limit) {
        bail!("clients still get private or lost addresses");
    }
    Ok(took)
}

/// Whether the address does not lead a client in another network to the replica.
fn misleads(at: &str, lost: IpAddr) -> bool {
    let at = at.strip_prefix("udp:").unwrap_or(at);
    let ip = at.parse().map(|socket: std::net::SocketAddr| socket.ip());
    ip.is_ok_and(|ip| match ip {
        IpAddr::V4(v4) => ip == lost || v4.is_private() || v4.is_loopback() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unicast_link_local() || v6.is_unique_local(),
    })
}
