//! The direct path between two nodes turns bad, while a third node reaches both.

use std::time::Duration;

use anyhow::ensure;
use opus_harness::scaled;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    Bed, Fault, Home, Line, Nat,
    bridge::{DatagramStream, StreamEnds},
    sandbox,
    sharing::await_path,
    traffic::CheckedStream,
};

const LINE: Line = Line {
    delay: Duration::from_millis(8),
    ..Line::V4
};

/// The default of `bridge`.
const DEADLINE: Duration = Duration::from_millis(150);

/// Time in which a plan comes into force, and in which a detour must work.
const SETTLING: Duration = Duration::from_secs(10);

const MEASURED: Duration = Duration::from_secs(10);
const ECHO_INTERVAL: Duration = Duration::from_millis(100);

/// The receivers of `a1`, and the fault of the path to each.
const RECEIVERS: [(&str, &str); 3] = [("b1", "dead"), ("c1", "lossy"), ("d1", "slow")];

/// Half of one stream. A server that sends less carries none.
const IDLE_BYTES_PER_S_MAX: u64 = 66_000;

pub(super) async fn homes(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bypass_and_return(bed, Nat::SamePort, limit).await
}

/// With forwarded ports, all nodes are public, and have no reservations.
pub(super) async fn public(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bypass_and_return(bed, Nat::Forwarding, limit).await
}

/// Without UDP, 1 MB/s must leave a path that loses 10 %. Returns the median delay of the detour.
pub(super) async fn over_tcp(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let (deadline, ends) = (Duration::from_millis(400), ends_at("b1", 9_100));
    let line = Line {
        delay: Duration::from_millis(25),
        ..Line::V4
    };
    let homes = ["a", "b"].map(|name| Home {
        line,
        ..Home::new(name, Nat::Forwarding, 1)
    });
    bed.build(1, line, &homes)?;
    for site in ["p1", "a", "b"] {
        bed.net.fault(site, Fault::NoUdp)?;
    }
    bed.start_all().await?;

    bed.net.spoil_path(0, ["a", "b"], 10)?;
    bed.bridge(ends, deadline).await?;
    let stream = bed.datagram_stream(ends, 8).await?;
    let first = stream.watch(2 * SETTLING, deadline).await;
    let later = stream.watch(2 * MEASURED, deadline).await;

    bed.note(format!(
        "{:.1} % in time, after misses for {:.1?}",
        later.percent, first.last_miss
    ));
    ensure!(later.percent >= 99.0, "no detour");
    Ok(later.median)
}

/// Returns the longest interruption of a stream when one of its ends gets a new address.
pub(super) async fn new_address(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    bed.build(
        1,
        LINE,
        &["a", "b"].map(|name| Home {
            line: LINE,
            ..Home::new(name, Nat::SamePort, 1)
        }),
    )?;
    bed.start_all().await?;
    let stream = open_stream(bed, "b1", 9_100).await?;
    sleep(SETTLING).await;

    let mut longest = Duration::ZERO;
    for home in ["a", "b"] {
        bed.net.renumber(home)?;
        let pause = stream.watch(2 * MEASURED, DEADLINE).await.last_miss;

        bed.note(format!("{home}: {pause:.1?}"));
        longest = longest.max(pause);
    }

    Ok(longest)
}

/// Returns the time from the repair of the paths until all traffic is back on them.
async fn bypass_and_return(bed: &mut Bed, nat: Nat, limit: Duration) -> anyhow::Result<Duration> {
    sandbox::mount_proc()?;
    let homes = ["a", "b", "c", "d"].map(|name| Home {
        line: LINE,
        ..Home::new(name, nat, 1)
    });
    bed.build(1, LINE, &homes)?;
    bed.start_all().await?;
    bed.share_echo().await?;

    let mut clients = Vec::new();
    for ((host, fault), port) in RECEIVERS.into_iter().zip(9_100..) {
        clients.push((
            fault,
            bed.forward_via(host, "direct").await?,
            open_stream(bed, host, port).await?,
        ));
    }
    sleep(SETTLING).await;

    bed.net.spoil_path(0, ["a", "b"], 100)?;
    bed.net.spoil_path(1, ["a", "c"], 20)?;
    bed.net
        .slow_path(["a1", "d1"], Duration::from_millis(200))?;
    sleep(SETTLING).await;

    let mut watches = JoinSet::new();
    for (fault, mut shell, stream) in clients {
        watches.spawn(async move {
            let (frames, echoes) = tokio::join!(
                stream.watch(MEASURED, DEADLINE),
                punctual_echoes(&mut shell)
            );
            anyhow::Ok((fault, frames.percent, echoes?, shell))
        });
    }

    let mut shells = Vec::new();
    for watched in watches.join_all().await {
        let (fault, frames, echoes, shell) = watched?;
        bed.note(format!(
            "{fault}: {frames:.1} % of the frames and {echoes:.0} % of the echoes"
        ));
        ensure!(
            frames >= 99.0 && echoes >= 95.0,
            "no detour around the {fault} path"
        );
        shells.push(shell);
    }

    for (host, _) in RECEIVERS {
        await_path(host, "relay", Duration::ZERO).await?;
    }
    let took = repair_paths(bed, limit).await?;
    for shell in shells {
        shell.close().await?;
    }

    bed.ensure_no_ban()?;
    Ok(took)
}

async fn repair_paths(bed: &Bed, limit: Duration) -> anyhow::Result<Duration> {
    bed.net.reunite(0)?;
    bed.net.reunite(1)?;
    bed.net.end_slow_path()?;
    let begun = Instant::now();

    for (host, _) in RECEIVERS {
        await_path(host, "direct", limit).await?;
    }

    loop {
        let before = bed.sent_by("p1")?;
        sleep(Duration::from_secs(2)).await;

        let bytes_per_s = (bed.sent_by("p1")? - before) / 2;
        if bytes_per_s <= IDLE_BYTES_PER_S_MAX {
            return Ok(begun.elapsed());
        }
        ensure!(
            begun.elapsed() < scaled(limit),
            "the server still sends {bytes_per_s} B/s"
        );
    }
}

const fn ends_at(to: &str, port: u16) -> StreamEnds<'_> {
    StreamEnds {
        from: "a1",
        to,
        port,
    }
}

async fn open_stream(bed: &Bed, to: &str, port: u16) -> anyhow::Result<DatagramStream> {
    let ends = ends_at(to, port);
    bed.bridge(ends, DEADLINE).await?;

    bed.datagram_stream(ends, 1).await
}

/// The percentage of the time in which echoes meet the deadline.
async fn punctual_echoes(shell: &mut CheckedStream) -> anyhow::Result<f64> {
    let begun = Instant::now();
    let mut late = Duration::ZERO;

    while begun.elapsed() < MEASURED {
        let took = shell.echo(8).await?;
        if took > DEADLINE {
            late += took;
        }
        sleep(ECHO_INTERVAL.saturating_sub(took)).await;
    }

    Ok(100.0 * (1.0 - late.div_duration_f64(begun.elapsed())))
}
