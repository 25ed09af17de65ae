//! `status` reports whether strangers can dial the node.

use std::time::Duration;

use anyhow::{Context, ensure};
use opus_ipc::message::Status;
use tokio::time::sleep;

use crate::{
    Bed, Home, Line,
    Nat::{Forwarding, RandomPort, SamePort},
    Start,
};

pub(super) mod host;

/// A router that admits every port of the hosts that the node has contacted (RFC 4787, section 5).
const ADDRESS_FILTER: &str = "table ip by_address {
  set known { type ipv4_addr . inet_proto; flags dynamic; timeout 2m; }
  chain learn {
    type filter hook forward priority -1
    oifname wan th sport 4801 update @known { ip daddr . meta l4proto }
  }
  chain admit {
    type nat hook prerouting priority -101
    iifname wan th dport 4801 ip saddr . meta l4proto @known dnat to 192.168.1.11
  }
}";

/// Time before other nodes join the first one.
const ALONE: Duration = Duration::from_secs(20);

pub(super) async fn reach(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [
        Home::new("a", SamePort, 1),
        Home::new("b", Forwarding, 1),
        Home::new("c", RandomPort, 1),
    ];
    bed.build(3, Line::V4, &homes)?;
    bed.launch().await?;
    bed.settles(limit, |host, status| {
        reports(status, host.starts_with('p') || host == "b1")
    })
    .await
}

pub(super) async fn changed(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [Home::new("a", Forwarding, 1), Home::new("b", SamePort, 1)];
    bed.build(3, Line::V4, &homes)?;
    bed.launch().await?;
    let mut took = Duration::ZERO;
    // The first round establishes the state before the change.
    for (nat, other, dialled) in [(Forwarding, SamePort, true), (SamePort, Forwarding, false)] {
        bed.net.set_nat("a", nat)?;
        bed.net.set_nat("b", other)?;
        let settled = bed.settles(limit, |host, status| match host {
            "a1" => reports(status, dialled),
            "b1" => reports(status, !dialled),
            _ => None,
        });
        took = settled.await?;
    }
    Ok(took)
}

pub(super) async fn first_node(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bed.build(3, Line::V4, &[Home::new("a", SamePort, 1)])?;
    bed.start("p1", Start::default()).await?;
    sleep(ALONE).await;
    let alone = bed.status("p1").await.context("p1 does not answer")?.reach;
    ensure!(
        alone == "unknown",
        "no peer could test p1, which reports {alone}"
    );
    for host in ["p2", "p3", "a1"] {
        bed.spawn(host, Start::default())?;
    }
    let settled = bed.settles(limit, |host, status| match host {
        "p1" => reports(status, true),
        _ => None,
    });
    settled.await
}

/// All sites have IPv6, which routers block. The first node has a hundred interfaces.
pub(super) async fn dual_stack(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [("a", SamePort), ("b", Forwarding), ("c", Forwarding)];
    let homes = homes.map(|(name, nat)| Home {
        line: Line::BOTH,
        ..Home::new(name, nat, 1)
    });
    bed.build(3, Line::BOTH, &homes)?;
    for n in 0..50 {
        let pair = format!("link add v{n} up type veth peer name w{n}\nlink set w{n} up");
        bed.net.host("p1")?.ip(&pair)?;
    }
    bed.net.site("a")?.space.nft(ADDRESS_FILTER)?;
    for host in ["p1", "p2", "p3", "a1", "b1"] {
        bed.start(host, Start::default()).await?;
    }
    let first = bed.net.address("p1", false)?;
    let over_v6 = Start::from(&[]).with(format!("--bootstrap=/ip6/{first}/udp/4801/quic-v1"));
    bed.start("c1", over_v6).await?;
    bed.settles(limit, |host, status| reports(status, host != "a1"))
        .await
}

/// Returns the report if it is wrong.
fn reports(status: &Status, dialled: bool) -> Option<String> {
    let right = match status.reach.as_str() {
        "yes" => dialled,
        "no" | "relayed" => !dialled,
        _ => false,
    };
    (!right).then(|| format!("reports {}", status.reach))
}
