//! Any two members exchange frames, whatever routers and lines are between them.

use std::time::Duration;

use anyhow::ensure;

use super::MB;
use crate::{
    Bed, Fault, Home, Line,
    Nat::{RandomPort, SamePort},
    bed::directory,
    files::FILES,
};

pub(super) async fn direct(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [Home::new("a", SamePort, 1), Home::new("b", SamePort, 1)];
    let took = exchange(bed, Line::V4, homes, 20 * MB, limit).await?;
    let direct = bed.is_direct("a1", "b1").await?;
    ensure!(
        direct,
        "20 MB took {took:.1?}, but not over a direct connection"
    );
    Ok(took)
}

pub(super) async fn random_ports(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [Home::new("a", RandomPort, 1), Home::new("b", RandomPort, 1)];
    exchange(bed, Line::V4, homes, 5 * MB, limit).await
}

pub(super) async fn sealed(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [Home::new("a", RandomPort, 1), Home::new("b", RandomPort, 1)];
    bed.build(3, Line::V4, &homes)?;
    bed.start_all().await?;

    let spec = "kind = \"multicast\"\nversion = 1\n[sla]\nreliability = 1.0\n\
                [access]\nsend = \"any\"\nreceive = \"owner\"\n";
    bed.deploy_specs("a1", &[(FILES, spec)]).await?;
    let [key, copy] = ["a1", "b1"].map(|host| directory(host).join("owner.key"));
    std::fs::copy(key, copy)?;

    let sending = bed.send_with("a1", &["b1"], 5 * MB, limit, "--key owner.key");
    let took = sending.await?;
    ensure!(
        !bed.is_direct("a1", "b1").await?,
        "the homes have met directly"
    );
    Ok(took)
}

pub(super) async fn mixed_routers(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [Home::new("a", SamePort, 1), Home::new("b", RandomPort, 1)];
    exchange(bed, Line::V4, homes, 5 * MB, limit).await
}

pub(super) async fn carrier(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bed.net.carrier("isp", RandomPort)?;
    let behind = Home {
        carrier: Some("isp"),
        ..Home::new("a", SamePort, 1)
    };
    let homes = [behind, Home::new("b", SamePort, 1)];
    exchange(bed, Line::V4, homes, 5 * MB, limit).await
}

pub(super) async fn ipv6_one_side(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let modern = Home {
        line: Line::V6,
        ..Home::new("a", SamePort, 1)
    };
    let homes = [modern, Home::new("b", SamePort, 1)];
    exchange(bed, Line::BOTH, homes, 5 * MB, limit).await
}

pub(super) async fn loss(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bad_line(bed, Line::V4, Fault::Loss(5), limit).await
}

pub(super) async fn no_udp(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bad_line(bed, Line::V4, Fault::NoUdp, limit).await
}

pub(super) async fn small_packets(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    // The smallest size that IPv6 permits.
    bad_line(bed, Line::V4, Fault::SilentMtu(1_280), limit).await
}

pub(super) async fn broken_ipv6(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bad_line(bed, Line::BOTH, Fault::NoV6, limit).await
}

pub(super) async fn slow_line(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let slow = Home {
        line: Line {
            delay: Duration::from_millis(150),
            ..Line::V4
        },
        ..Home::new("b", SamePort, 1)
    };
    let homes = [Home::new("a", SamePort, 1), slow];
    exchange(bed, Line::V4, homes, 5 * MB, limit).await
}

/// Home `a` sends a file to home `b`, which has a fault from the start.
async fn bad_line(
    bed: &mut Bed,
    line: Line,
    fault: Fault,
    limit: Duration,
) -> anyhow::Result<Duration> {
    let homes = ["a", "b"].map(|name| Home {
        line,
        ..Home::new(name, SamePort, 1)
    });
    bed.build(2, line, &homes)?;
    bed.net.fault("b", fault)?;
    bed.start_all().await?;
    bed.deploy("a1").await?;
    bed.send("a1", &["b1"], 5 * MB, limit).await
}

/// Home `a` sends a file to home `b`. Three public nodes have the line `public`.
async fn exchange(
    bed: &mut Bed,
    public: Line,
    homes: [Home; 2],
    bytes: usize,
    limit: Duration,
) -> anyhow::Result<Duration> {
    bed.build(3, public, &homes)?;
    bed.start_all().await?;
    bed.deploy("a1").await?;
    bed.send("a1", &["b1"], bytes, limit).await
}
