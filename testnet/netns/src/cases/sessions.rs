//! Connections through `forward` outlive their path, or end with a reset and its cause.

use std::time::Duration;

use anyhow::{Context, ensure};
use opus_harness::scaled;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::MB;
use crate::{
    Bed, Fault, Home,
    Nat::{self, RandomPort, SamePort},
    bed::PATIENCE,
    sharing::{FORWARD_PORT, RELAYS, await_cut, await_path, events, unlimited},
    traffic::EchoServer,
};

/// Time for which a session waits for a path.
const PATH_WAIT: Duration = Duration::from_secs(120);
/// Time after which the first attempts at hole punching have failed.
const PUNCHING: Duration = Duration::from_secs(45);
/// Pause between the echoes of a busy connection.
const ECHO_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn relay_lost(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    download_under_faults(bed, 60 * MB, "b").await
}

pub(super) async fn gigabyte(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    download_under_faults(bed, 1_000 * MB, "a").await
}

/// Kills the relay after a quarter of a download, and renumbers a home after half of it. Returns
/// the longest pause.
async fn download_under_faults(
    bed: &mut Bed,
    bytes: usize,
    home: &str,
) -> anyhow::Result<Duration> {
    two_homes(bed, RandomPort).await?;
    let mut shell = bed.forward_via("b1", "relay").await?;
    let peer = bed.status("a1").await.context("a1 has ended")?.peer_id;
    let ping = bed.client("b1", &format!("ping {peer}"))?.output().await?;
    let printed = String::from_utf8_lossy(&ping.stdout);
    ensure!(printed.contains("path   relayed"), "{ping:?}");
    let begun = Instant::now();
    let mut download = bed.download("b1", FORWARD_PORT, bytes).await?;
    download.receive(bytes / 4).await?;
    let [first, second] = sent_by_relays(bed)?;
    bed.crash(RELAYS[usize::from(second > first)]).await?;
    // The download may continue from buffers, so an echo proves the new path.
    let after_kill = tokio::try_join!(shell.echo(1), download.receive(bytes / 4));
    let (echo, pause) = after_kill.context("after the relay was killed")?;
    let after_kill = echo.max(pause);
    bed.net.renumber(home)?;
    let after_move = tokio::try_join!(shell.echo(1), download.receive(bytes / 2));
    let (echo, pause) = after_move.context("after the new address")?;
    let after_move = echo.max(pause);
    download.close().await?;
    bed.note(format!(
        "pauses of {after_kill:.1?} and {after_move:.1?} in {:.0?}",
        begun.elapsed()
    ));
    Ok(after_kill.max(after_move))
}

pub(super) async fn to_direct(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    leave_relay(bed, Duration::ZERO, limit).await
}

pub(super) async fn to_direct_late(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    leave_relay(bed, PUNCHING, limit).await
}

/// Returns the time from the first possible direct packet until the connection uses that path.
async fn leave_relay(bed: &mut Bed, apart: Duration, limit: Duration) -> anyhow::Result<Duration> {
    bed.net.core.nft(
        "table inet apart {
          chain homes {
            type filter hook forward priority 0
            iifname { \"a\", \"b\" } oifname { \"a\", \"b\" } drop
          }
        }",
    )?;
    two_homes(bed, SamePort).await?;
    let mut stream = bed.forward_via("b1", "relay").await?;
    stream.echo(MB).await?;
    sleep(apart).await;
    bed.net.core.nft("delete table inet apart")?;
    let begun = Instant::now();
    while await_path("b1", "direct", Duration::ZERO).await.is_err() {
        ensure!(begun.elapsed() < scaled(limit), "the path stays relayed");
        stream.echo(MB / 10).await?;
        sleep(ECHO_INTERVAL).await;
    }
    let took = begun.elapsed();
    let before: u64 = sent_by_relays(bed)?.iter().sum();
    stream.echo(5 * MB).await?;
    let relayed = sent_by_relays(bed)?.iter().sum::<u64>() - before;
    ensure!(relayed < MB as u64, "the relays still sent {relayed} bytes");
    stream.close().await?;
    Ok(took)
}

/// Returns the longest time from the return of a node until both ends have seen a reset.
pub(super) async fn restart(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let server = two_homes(bed, SamePort).await?;
    bed.forward("b1").await?;
    let mut slowest = Duration::ZERO;
    for (signal, how) in [(Signal::TERM, "stopped"), (Signal::KILL, "killed")] {
        for host in ["a1", "b1"] {
            let stream = bed.echo_client("b1", FORWARD_PORT).await?;
            let cuts = events("b1", "cut").len();
            server.forget_resets();
            bed.signal(host, signal)?;
            bed.ended(host).await?;
            bed.restart(host).await?;
            let begun = Instant::now();
            tokio::try_join!(
                stream.reset(PATIENCE),
                server.reset(),
                await_cut("b1", cuts)
            )
            .with_context(|| format!("{host} {how}"))?;
            bed.note(format!("{host} {how} {:.1?}", begun.elapsed()));
            slowest = slowest.max(begun.elapsed());
        }
    }
    Ok(slowest)
}

/// Returns the time from the cut of the line until both ends have seen a reset.
pub(super) async fn no_path(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let server = two_homes(bed, SamePort).await?;
    let mut stream = bed.forward_via("b1", "direct").await?;
    let begun = Instant::now();
    stream.echo(1).await?;
    server.forget_resets();
    bed.net.fault("a", Fault::Cut)?;
    stream.reset(limit).await?;
    let waited = begun.elapsed();
    ensure!(waited >= PATH_WAIT, "a reset after only {waited:.1?}");
    server.reset().await?;
    let took = begun.elapsed();
    let why = await_cut("b1", 0).await?;
    ensure!(why.contains("path"), "the reported cause is {why:?}");
    bed.note(why);
    bed.net.heal("a")?;
    bed.echo_client("b1", FORWARD_PORT).await?;
    Ok(took)
}

async fn two_homes(bed: &mut Bed, nat: Nat) -> anyhow::Result<EchoServer> {
    let homes = ["a", "b"].map(|name| Home::new(name, nat, 1));
    bed.start_homes(&homes, |_| unlimited()).await?;
    bed.share_echo().await
}

fn sent_by_relays(bed: &Bed) -> anyhow::Result<[u64; 2]> {
    Ok([bed.usage(RELAYS[0])?.sent, bed.usage(RELAYS[1])?.sent])
}
