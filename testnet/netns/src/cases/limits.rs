//! The owner's limits hold for the bytes that the kernel counts on the wire.

use std::time::Duration;

use anyhow::{Context, ensure};
use opus_ipc::message::Status;
use tokio::time::{Instant, sleep};

use super::{MB, lending};
use crate::{
    Bed, Fault, Home, Line, Nat, Start, files::FILES, internet::PORT, sandbox, usage::Usage,
};

/// The limit of the cases on rates, and its value in bytes per second.
const RATE: (&str, f64) = ("8Mbit/s", 1e6);
/// The period over which a rate limit holds.
const WINDOW: Duration = Duration::from_secs(10);
/// Interval at which the kernel's counters are read.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A file that takes longer than [`WINDOW`] at [`RATE`].
const FILE_BYTES: usize = 11 * MB;

/// `limits.month` in the cases on months, bytes.
const MONTH: u64 = 20_000_000;

#[derive(Clone, Copy, Debug)]
enum Over {
    Tcp,
    Quic,
}

pub(super) async fn up_tcp(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    rate(bed, limit, Over::Tcp, "up").await
}

pub(super) async fn up_quic(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    rate(bed, limit, Over::Quic, "up").await
}

pub(super) async fn down_tcp(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    rate(bed, limit, Over::Tcp, "down").await
}

pub(super) async fn down_quic(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    rate(bed, limit, Over::Quic, "down").await
}

/// The meter cannot see retransmissions, so its margin has to cover them.
pub(super) async fn up_lossy(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed, Over::Quic, &format!("limits.up={}", RATE.0)).await?;
    bed.net.fault("p1", Fault::Loss(5))?;
    measure(bed, limit, "up").await
}

/// Uses up the month, crashes, goes offline, and returns. Returns the time of the return.
pub(super) async fn month(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed, Over::Tcp, "limits.up=none").await?;
    bed.opus("p1", "limit --month 20MB --socket socket").await?;
    let cut_off = bed
        .send("p1", &["p2"], 30 * MB, Duration::from_secs(3))
        .await;
    ensure!(cut_off.is_err(), "30 MB passed a month of 20 MB");
    ensure_month_used(bed)?;
    let counted = month_bytes(bed).await?;
    bed.crash("p1").await?;
    bed.restart("p1").await?;
    let recovered = month_bytes(bed).await?;
    let is_close = (counted..counted + MONTH / 100).contains(&recovered);
    ensure!(is_close, "{counted} bytes became {recovered} in a crash");
    bed.opus("p1", "limit --month 15MB --socket socket").await?;
    let offline = |host: &str, status: &Status| {
        let names_key = status.cause.iter().any(|it| it.contains("limits.month"));
        let is_offline = status.peers == 0 && (names_key || host != "p1");
        (!is_offline).then(|| format!("has {} peers: {:?}", status.peers, status.cause))
    };
    let left = bed.settles(limit, offline).await?;
    ensure!(left <= limit, "the node stays online for {left:.1?}");
    bed.opus("p1", "limit --month none --socket socket").await?;
    let took = bed.agree(limit).await?;
    bed.send("p1", &["p2"], MB, limit).await?;
    Ok(took)
}

/// The limit is set while the receiver runs, so QUIC's window does not fit it. Returns the time
/// until the subscriber has ended.
pub(super) async fn month_receiver(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed, Over::Quic, "limits.down=none").await?;
    bed.opus("p1", "limit --month 20MB --socket socket").await?;
    let begun = Instant::now();
    let errors = bed.send("p2", &["p1"], 40 * MB, limit).await.err();
    let (errors, took) = (errors.context("40 MB passed")?.to_string(), begun.elapsed());
    ensure!(
        errors.contains("subscribe at p1") && errors.contains("limits.month"),
        "{errors}"
    );
    ensure_month_used(bed)?;
    Ok(took)
}

/// A source that can feed one child sends a file to a relay and a leaf. Returns the time of the
/// transfer.
pub(super) async fn accounts(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bed.build(3, Line::V4, &[])?;
    for (host, value) in [
        ("p1", "limits.up=20Mbit/s"),
        ("p2", "carry=all"),
        ("p3", "carry=nothing"),
    ] {
        bed.start(host, lending::setting(value)).await?;
    }
    bed.ready().await?;
    bed.deploy("p1").await?;
    let took = bed.send("p1", &["p2", "p3"], 4 * MB, limit).await?;
    let mut rows = Vec::new();
    for host in ["p1", "p2", "p3"] {
        let status = bed.status(host).await.context("a node has ended")?;
        let mut apps = status.apps.into_iter().flatten();
        let row = apps.find(|row| row.app.starts_with(FILES));
        let row = row.with_context(|| format!("{host} lists no application"))?;
        let total = status.traffic.map(|traffic| traffic.carried);
        ensure!(
            row.why == "attached" && total == Some(row.carried),
            "{row:?}"
        );
        rows.push((row.own, row.carried));
    }
    let [(own, 0), (0, carried), (0, 0)] = rows[..] else {
        anyhow::bail!("own and carried bytes of source, relay and leaf: {rows:?}");
    };
    // Frames that were in flight when the leaf moved are sent again.
    let copies = (own + carried) as f64 / (4 * MB) as f64;
    ensure!((2.0..2.5).contains(&copies) && carried > 0, "{rows:?}");
    Ok(took)
}

/// The only public nodes relay circuits between two homes, until their owners forbid it. Returns
/// the time until the homes have lost their relays.
pub(super) async fn circuits(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = ["a", "b"].map(|name| Home::new(name, Nat::RandomPort, 1));
    bed.build(2, Line::V4, &homes)?;
    bed.start_all().await?;
    let is_relayed = |wanted: bool| {
        move |host: &str, status: &Status| {
            let is_wrong = !host.starts_with('p') && (status.reach == "relayed") != wanted;
            is_wrong.then(|| format!("has reach {}", status.reach))
        }
    };
    bed.settles(2 * limit, is_relayed(true)).await?;
    let mut carried = 0;
    for host in ["p1", "p2"] {
        let apps = bed.status(host).await.and_then(|status| status.apps);
        let rows = apps.into_iter().flatten();
        let circuits = rows.filter(|row| row.why == "circuit" && row.app.is_empty());
        carried += circuits.map(|row| row.carried).sum::<u64>();
        bed.opus(host, "limit --carry attached --socket socket")
            .await?;
    }
    ensure!(carried > 0, "the relays report no bytes of circuits");
    bed.settles(limit, is_relayed(false)).await
}

fn ensure_month_used(bed: &mut Bed) -> anyhow::Result<()> {
    let wire = bed.usage("p1")?.bytes;
    let used = wire as f64 / MONTH as f64;
    bed.note(format!("{used:.2} of the month used"));
    ensure!((MONTH * 7 / 10..=MONTH).contains(&wire), "{wire} bytes");
    Ok(())
}

async fn month_bytes(bed: &mut Bed) -> anyhow::Result<u64> {
    let traffic = bed.status("p1").await.and_then(|status| status.traffic);
    Ok(traffic.context("p1 reports no traffic")?.month)
}

async fn rate(bed: &mut Bed, limit: Duration, over: Over, key: &str) -> anyhow::Result<Duration> {
    start(bed, over, &format!("limits.{key}={}", RATE.0)).await?;
    measure(bed, limit, key).await
}

/// Starts `p1` with a setting, and `p2`. Both listen on one transport only.
async fn start(bed: &mut Bed, over: Over, setting: &str) -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    bed.build(2, Line::V4, &[])?;
    let tail = match over {
        Over::Tcp => format!("tcp/{PORT}"),
        Over::Quic => format!("udp/{PORT}/quic-v1"),
    };
    let first = bed.net.address("p1", true)?;
    let own = [
        ("p1", format!("--set={setting}")),
        ("p2", format!("--bootstrap=/ip4/{first}/{tail}")),
    ];
    for (host, flag) in own {
        let listen = format!("--listen=/ip4/0.0.0.0/{tail}");
        let start = Start::from(&[]).with(flag).with(listen);
        bed.start(host, start).await?;
    }
    bed.ready().await?;
    bed.deploy("p1").await
}

/// Transfers a file through the limit `key` of `p1`, and checks the wire against the limit and
/// against the node's own count. Returns the time of the transfer.
async fn measure(bed: &mut Bed, limit: Duration, key: &str) -> anyhow::Result<Duration> {
    let is_up = key == "up";
    let (from, to) = if is_up {
        ("p1", ["p2"])
    } else {
        ("p2", ["p1"])
    };
    let wire = |usage: Usage| {
        if is_up {
            usage.sent
        } else {
            usage.bytes - usage.sent
        }
    };
    let mut samples = Vec::new();
    let sample = async {
        while let Ok(usage) = bed.usage("p1") {
            samples.push((Instant::now(), wire(usage)));
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    let took = tokio::select! {
        took = bed.send(from, &to, FILE_BYTES, limit) => took?,
        () = sample => anyhow::bail!("p1 has ended"),
    };
    let busiest = busiest(&samples) / RATE.1;
    let usable = FILE_BYTES as f64 / took.as_secs_f64() / RATE.1;
    let traffic = bed.status("p1").await.and_then(|status| status.traffic);
    let traffic = traffic.context("p1 reports no traffic")?;
    let counted = if is_up {
        traffic.sent
    } else {
        traffic.received
    };
    let counted = counted as f64 / wire(bed.usage("p1")?) as f64;
    bed.note(format!(
        "wire {busiest:.2}, payload {usable:.2} of the limit; counted {counted:.2}"
    ));
    ensure!(busiest <= 1.05, "{busiest:.2} of the limit within 10 s");
    ensure!(busiest >= 0.7, "only {busiest:.2} of the limit is usable");
    ensure!(
        (0.9..1.15).contains(&counted),
        "status counts {counted:.2} of the wire"
    );
    Ok(took)
}

/// The highest mean rate over [`WINDOW`], bytes per second.
fn busiest(samples: &[(Instant, u64)]) -> f64 {
    let rates = samples.iter().filter_map(|&(start, before)| {
        let (end, after) = samples.iter().find(|(at, _)| *at >= start + WINDOW)?;
        Some((after - before) as f64 / (*end - start).as_secs_f64())
    });
    rates.fold(0.0, f64::max)
}
