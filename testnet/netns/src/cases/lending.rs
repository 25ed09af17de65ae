//! Nodes forward only what their owners allow, and sinks still receive their streams.

use std::{ops::RangeInclusive, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::scaled;
use opus_ipc::message::{NodeDoctor, OverlayShow};
use tokio::time::Instant;

use crate::{
    Bed, Line, Start,
    bed::ask,
    files::{LIVE, PLANNED},
    sandbox,
    stream::Stream,
};

/// A tenth of the stream's rate.
const WEAK: &str = "limits.up=160 kbit/s";

/// Copies of the stream that fit into 80 % of the source's limit in `weak_relays`.
const SOURCE_CHILDREN_MAX: usize = 6;

/// Seconds of the stream in `weak_relays` that count as its start, after the tree and the network
/// have formed.
const START_S: u32 = 3;

/// Frames that a sink is known to lose at that start. Most runs lose under 10, and the worst one on
/// a busy machine lost 432.
const START_LOST_MAX: u64 = 500;

/// Bytes per second that a node may send while it carries nothing, acknowledgements included.
const IDLE_BYTES_PER_S: f64 = 20_000.0;

/// Seconds over which that rate is measured. They must outweigh the bursts of a new network:
/// each dial-back of a reachability test costs a QUIC handshake of 10 kB.
const IDLE_S: u32 = 10;

/// The source has a limit too, so that sinks with capacity must displace weak ones below it.
/// Returns the time until all have joined and that has happened.
pub(super) async fn weak_relays(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start_weak(bed).await?;
    bed.ready().await?;
    stream_to_weak(bed, limit).await
}

/// Like [`weak_relays`], while the network still forms. Its messages then fill the weak uplinks.
pub(super) async fn weak_relays_early(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start_weak(bed).await?;
    stream_to_weak(bed, limit).await
}

/// The nodes are `isolated`: a server's work for the network alone exceeds the weak limit.
async fn start_weak(bed: &mut Bed) -> anyhow::Result<()> {
    let settings = |number| match number {
        1 => setting("limits.up=12 Mbit/s"),
        2..=17 => setting(WEAK),
        _ => Start::default(),
    };
    let isolated = |number| Start {
        profile: Some("isolated"),
        ..settings(number)
    };
    start(bed, 21, isolated).await
}

async fn stream_to_weak(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    let mut stream = bed.open_stream(LIVE, "p1", &hosts(2..=21), limit).await?;
    let at_first = children("p1").await?;
    bed.note(format!("the source starts with {at_first} children"));
    while let Some(host) = overloaded().await? {
        ensure!(
            begun.elapsed() < scaled(limit),
            "{host} keeps more children than it can feed"
        );
        stream.send(1).await?;
    }
    let took = begun.elapsed();
    while let Err(error) = bed.agree_for(Duration::ZERO, Duration::ZERO).await {
        ensure!(begun.elapsed() < scaled(2 * limit), error);
        stream.send(1).await?;
    }
    stream.send(START_S).await?;
    // If weak sinks join first, they move below the strong ones while frames flow
    // (docs/internals/overlay.md).
    let (_, lost) = stream.worst_sink().await?;
    bed.known("frames that a sink lost at the start", lost, START_LOST_MAX)?;
    stream.count_anew()?;
    stream.send(12).await?;
    ensure_received(bed, &stream, 0.99).await?;
    Ok(took)
}

/// A node of `weak_relays` that has more children than it can feed.
async fn overloaded() -> anyhow::Result<Option<String>> {
    for host in hosts(1..=17) {
        let children_max = if host == "p1" { SOURCE_CHILDREN_MAX } else { 0 };
        if children(&host).await? > children_max {
            return Ok(Some(host));
        }
    }
    Ok(None)
}

/// The source plans paths, and the sinks look for parents. Returns the time until all have joined.
pub(super) async fn carry_nothing(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let settings = |number| match number {
        2 => setting("carry=nothing"),
        _ => Start::default(),
    };
    // More sinks than the source has slots.
    start(bed, 15, settings).await?;
    let begun = Instant::now();
    let mut stream = bed
        .open_stream(PLANNED, "p1", &hosts(2..=15), limit)
        .await?;
    let took = begun.elapsed();
    stream.send(6).await?;
    ensure_idle(bed, &mut stream, "p2").await?;
    ensure_received(bed, &stream, 0.99).await?;
    bed.ensure_no_ban()?;
    Ok(took)
}

/// The source feeds one child, and only two sinks forward. Returns the time that `limit` takes.
pub(super) async fn carry_changed(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let settings = |number| match number {
        1 => setting("limits.up=5 Mbit/s"),
        2 | 3 => Start::default(),
        _ => setting("carry=nothing"),
    };
    start(bed, 5, settings).await?;
    // A flag would override the later change.
    bed.opus("p3", "limit --carry nothing --socket socket")
        .await?;
    let mut stream = bed.open_stream(LIVE, "p1", &hosts(2..=5), limit).await?;
    stream.send(2).await?;
    let begun = Instant::now();
    bed.opus("p3", "limit --carry all --socket socket").await?;
    bed.opus("p2", "limit --carry nothing --socket socket")
        .await?;
    let took = begun.elapsed();
    stream.send(3).await?;
    ensure_idle(bed, &mut stream, "p2").await?;
    ensure_received(bed, &stream, 0.99).await?;
    Ok(took)
}

/// The source feeds one child, and no sink feeds any. Returns the time until `doctor` reports it.
pub(super) async fn no_capacity(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let settings = |number| {
        setting(if number == 1 {
            "limits.up=3 Mbit/s"
        } else {
            WEAK
        })
    };
    start(bed, 4, settings).await?;
    let mut stream = bed.open_stream(LIVE, "p1", &hosts(2..=4), limit).await?;
    let source = bed.status("p1").await.context("the source has ended")?;
    let begun = Instant::now();
    loop {
        stream.send(1).await?;
        let checks = ask("p1", &NodeDoctor {}).await?;
        let check = checks.into_iter().find(|check| check.name == "capacity");
        let cause = check.and_then(|check| check.cause).unwrap_or_default();
        if cause.contains("2 of 3 members lack a parent") && cause.contains(&source.peer_id) {
            return Ok(begun.elapsed());
        }
        ensure!(begun.elapsed() < scaled(limit), "doctor reports {cause:?}");
    }
}

/// Starts public nodes `p1` to `pN` with the settings for their numbers.
pub(super) async fn start(
    bed: &mut Bed,
    count: u8,
    settings: impl Fn(u8) -> Start,
) -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    bed.build(count, Line::V4, &[])?;
    for number in 1..=count {
        bed.start(&format!("p{number}"), settings(number)).await?;
    }
    bed.deploy("p1").await
}

pub(super) fn setting(key_and_value: &str) -> Start {
    Start::default().with(format!("--set={key_and_value}"))
}

pub(super) fn hosts(numbers: RangeInclusive<u8>) -> Vec<String> {
    numbers.map(|number| format!("p{number}")).collect()
}

/// Number of children of `host` in the tree of the stream.
pub(super) async fn children(host: &str) -> anyhow::Result<usize> {
    let app = LIVE.to_owned();
    Ok(ask(host, &OverlayShow { app }).await?.place.children.len())
}

pub(super) async fn ensure_received(
    bed: &mut Bed,
    stream: &Stream,
    fraction: f64,
) -> anyhow::Result<()> {
    let (host, lost) = stream.worst_sink().await?;
    let received = 1.0 - lost as f64 / stream.lines as f64;
    let percent = 100.0 * received;
    bed.note(format!("worst sink {percent:.1} %"));
    ensure!(received >= fraction, "{host} received {percent:.1} %");
    Ok(())
}

/// Continues the stream for [`IDLE_S`] seconds, in which `host` must not forward it.
async fn ensure_idle(bed: &mut Bed, stream: &mut Stream, host: &str) -> anyhow::Result<()> {
    let (before, begun) = (bed.usage(host)?.sent, Instant::now());
    stream.send(IDLE_S).await?;
    let rate = (bed.usage(host)?.sent - before) as f64 / begun.elapsed().as_secs_f64();
    bed.note(format!("{host} sends {:.1} kB/s", rate / 1e3));
    ensure!(
        rate < IDLE_BYTES_PER_S,
        "{host} sends {rate:.0} bytes a second"
    );
    Ok(())
}
