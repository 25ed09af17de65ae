//! Benchmarks on lines with a rate. They need an optimised build.

use std::{
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::Command,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::{
    MB,
    lending::{hosts, setting, start},
};
use crate::{Bed, Start, bed::directory};

const KBIT_PER_S: u32 = 20_000;
const FILE_BYTES: usize = 30 * MB;
/// Debian's interpreter, which finds the package `python3-libtorrent`.
const PYTHON: &str = "/usr/bin/python3";

/// Returns the time in which a file reaches eight receivers.
pub(super) async fn file_to_many(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed, 9, |_| Start::default()).await?;
    bed.ready().await?;
    let all = hosts(1..=9);
    for host in &all {
        bed.net.set_upload(host, Some(KBIT_PER_S))?;
    }
    let one = upload(bed, "p1", "p2", FILE_BYTES).await?;
    let sinks: Vec<&str> = all[1..].iter().map(String::as_str).collect();
    let took = bed.send("p1", &sinks, FILE_BYTES, limit).await?;
    let torrent = timeout(2 * limit, torrent(bed, &all))
        .await
        .context("libtorrent does not finish")??;
    let [opus, torrent] = [took, torrent].map(|it| it.div_duration_f64(one));
    let result = format!("{opus:.2} times one upload; libtorrent needs {torrent:.2}");
    ensure!(opus <= 1.5 && opus < torrent, "{result}");
    bed.note(result);
    Ok(took)
}

/// A volunteer forwards a file with all of its line. Returns the time of its owner's upload.
pub(super) async fn owner_upload(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let settings = |number| match number {
        1 => setting("limits.up=20 Mbit/s"),
        2 => Start::default(),
        _ => setting("carry=nothing"),
    };
    start(bed, 7, settings).await?;
    bed.ready().await?;
    bed.net.set_upload("p2", Some(KBIT_PER_S))?;
    let alone = upload(bed, "p2", "p1", FILE_BYTES / 2).await?;
    let beside = async {
        tokio::time::sleep(Duration::from_secs(8)).await;
        let before = bed.usage("p2")?.sent;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let kbit_per_s = (bed.usage("p2")?.sent - before) / 250;
        ensure!(
            kbit_per_s >= u64::from(KBIT_PER_S) * 7 / 10,
            "the volunteer forwards only {kbit_per_s} kbit/s"
        );
        upload(bed, "p2", "p1", FILE_BYTES / 2).await
    };
    let sinks = ["p2", "p3", "p4", "p5", "p6", "p7"];
    let took = tokio::select! {
        sent = bed.send("p1", &sinks, 2 * FILE_BYTES, limit) => bail!("the file ended: {sent:?}"),
        took = beside => took,
    }?;
    let percent = 100.0 * alone.div_duration_f64(took);
    ensure!(percent >= 70.0, "the owner gets {percent:.0} % of the line");
    bed.note(format!("the owner gets {percent:.0} % of the line"));
    Ok(took)
}

/// The time of a plain TCP upload.
async fn upload(bed: &Bed, from: &str, to: &str, bytes: usize) -> anyhow::Result<Duration> {
    let ip = bed.net.address(to, true)?;
    let listener = bed.net.host(to)?.enter(|| TcpListener::bind((ip, 0)))??;
    let address = listener.local_addr()?;
    let mut stream = bed
        .net
        .host(from)?
        .enter(|| TcpStream::connect(address))??;
    let begun = Instant::now();
    let writer = spawn_blocking(move || stream.write_all(&vec![0; bytes]));
    let read = move || {
        io::copy(
            &mut listener.accept()?.0.take(bytes as u64),
            &mut io::sink(),
        )
    };
    spawn_blocking(read).await??;
    writer.await??;
    Ok(begun.elapsed())
}

/// The time in which libtorrent carries the last file of the first host to all others.
async fn torrent(bed: &Bed, hosts: &[String]) -> anyhow::Result<Duration> {
    let (mut peers, mut addresses) = (Vec::new(), Vec::new());
    for host in hosts {
        let own = bed.net.address(host, true)?.to_string();
        let mut peer = Command::from(bed.net.host(host)?.command(PYTHON))
            .args(["-c", include_str!("torrent.py")])
            .args([directory(&hosts[0]).join("sent"), directory(host)])
            .arg(&own)
            .args(&addresses)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(peer.stdout.take().context("it is piped")?).lines();
        ensure!(
            lines.next_line().await?.is_some(),
            "install python3-libtorrent"
        );
        peers.push((peer, lines));
        addresses.push(own);
    }
    let begun = Instant::now();
    for (peer, _) in &mut peers {
        peer.stdin
            .as_mut()
            .context("it is piped")?
            .write_all(b"\n")
            .await?;
    }
    for (_, lines) in &mut peers {
        lines
            .next_line()
            .await?
            .context("a peer of libtorrent has ended")?;
    }
    Ok(begun.elapsed())
}
