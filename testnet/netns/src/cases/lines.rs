//! Lines have a rate that nobody has told the nodes.

use std::time::Duration;

use anyhow::{Context, ensure};
use opus_harness::{poll_for, scaled};
use opus_ipc::message::{NodeDoctor, OverlayShow, UplinkStatus};
use tokio::time::Instant;

use super::lending::{children, ensure_received, hosts, setting, start};
use crate::{Bed, Start, bed::ask, files::LIVE};

/// The line of the source suffices for one copy of the stream. Returns the time until it feeds one
/// child only.
pub(super) async fn weak_source(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed, 5, |_| Start::default()).await?;
    bed.net.set_upload("p1", Some(3_000))?;
    let mut stream = bed.open_stream(LIVE, "p1", &hosts(2..=5), limit).await?;
    let begun = Instant::now();
    while children("p1").await? > 1 || !is_measured(bed, "p1", 3_000).await? {
        ensure!(
            begun.elapsed() < scaled(limit),
            "the source has {:?}",
            uplink(bed, "p1").await?
        );
        // Children can move by chance before the line was full. One copy must then fill it.
        let is_spared = begun.elapsed() > limit / 2 && children("p1").await? == 1;
        stream.send_at(if is_spared { 3 } else { 1 }, 1).await?;
    }
    let took = begun.elapsed();
    stream.send(3).await?;
    stream.worst_sink().await?;
    stream.count_anew()?;
    stream.send(6).await?;
    ensure_received(bed, &stream, 0.99).await?;
    let kbit_per_s = uplink(bed, "p1").await?.bits_per_s / 1_000;
    bed.note(format!("estimate {kbit_per_s} kbit/s"));
    bed.stop("p1").await?;
    bed.start("p1", Start::default()).await?;
    let restored = poll_for(scaled(limit), async || {
        is_measured(bed, "p1", 3_000).await.ok()?.then_some(took)
    });
    restored.await.context("wrong estimate after a restart")
}

/// The line of the source's only child shrinks below the stream's rate. Returns the time until that
/// child has no children, and tells its owner.
pub(super) async fn weak_parent(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let settings = |number| match number {
        1 => setting("limits.up=3 Mbit/s"),
        _ => setting("limits.up=1 Gbit/s"),
    };
    start(bed, 5, settings).await?;
    let mut stream = bed.open_stream(LIVE, "p1", &hosts(2..=5), limit).await?;
    stream.send(8).await?;
    let mut weak = hosts(2..=5);
    for host in hosts(2..=5) {
        let app = LIVE.to_owned();
        let place = ask(&host, &OverlayShow { app }).await?.place;
        weak.retain(|it| *it != host || (place.path.len() == 1 && !place.children.is_empty()));
    }
    let weak = weak
        .first()
        .context("no child of the source forwards the stream")?;
    bed.net.set_upload(weak, Some(1_000))?;
    let begun = Instant::now();
    while children(weak).await? > 0 || !fails(weak, "uplink").await? {
        ensure!(
            begun.elapsed() < scaled(limit),
            "{weak} has {:?}",
            uplink(bed, weak).await?
        );
        stream.send(1).await?;
    }
    let took = begun.elapsed();
    stream.send(3).await?;
    stream.worst_sink().await?;
    stream.count_anew()?;
    stream.send(6).await?;
    ensure_received(bed, &stream, 0.99).await?;
    Ok(took)
}

/// The line of the source is too slow for a single copy. Returns the time until both ends say so.
pub(super) async fn no_line(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed, 3, |_| Start::default()).await?;
    bed.net.set_upload("p1", Some(1_000))?;
    let mut stream = bed.open_stream(LIVE, "p1", &hosts(2..=2), limit).await?;
    let begun = Instant::now();
    while !fails("p1", "delivery").await? || !fails("p2", "delivery").await? {
        ensure!(begun.elapsed() < scaled(limit), "the check delivery passes");
        stream.send(1).await?;
    }
    ensure!(
        !fails("p1", "uplink").await?,
        "the check uplink fails without a limit"
    );
    Ok(begun.elapsed())
}

async fn uplink(bed: &mut Bed, host: &str) -> anyhow::Result<UplinkStatus> {
    let status = bed.status(host).await.context("the node has ended")?;
    status.uplink.context("the status has no uplink")
}

/// Whether `host` has measured its line to within a fifth of `kbit_per_s`.
async fn is_measured(bed: &mut Bed, host: &str, kbit_per_s: u64) -> anyhow::Result<bool> {
    let uplink = uplink(bed, host).await?;
    let error = uplink.bits_per_s.abs_diff(1_000 * kbit_per_s);
    Ok(uplink.state == "measured" && error <= 200 * kbit_per_s)
}

async fn fails(host: &str, name: &str) -> anyhow::Result<bool> {
    let checks = ask(host, &NodeDoctor {}).await?;
    Ok(checks.iter().any(|check| check.name == name && !check.ok))
}
