//! Deployed sites. For a crowd, the region of `p4` and `p5` is 60 ms from the other hosts.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{noise, scaled};
use opus_ipc::message::MarketShow;
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, interval, sleep, timeout},
};

use crate::{
    Bed, Fault, Line,
    bed::{PATIENCE, ask, directory},
    sandbox,
};

/// Requests at each gateway, five times a second: normally, and during the crowd.
const CALM: &[(&str, usize)] = &[("p2", 1)];
const CROWD: &[(&str, usize)] = &[("p2", 1), ("p5", 20)];

pub(super) async fn crowd(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let line = Line {
        delay: Duration::from_millis(30),
        ..Line::V4
    };
    sandbox::mount_proc()?;
    bed.build(3, line, &[])?;
    bed.net.public("p4", Line::V4)?;
    bed.net.public("p5", Line::V4)?;
    bed.start_all().await?;
    let volunteer = "limit --hosting all --socket socket";
    bed.opus("p2", volunteer).await?;
    bed.opus("p3", volunteer).await?;
    deploy(bed, "first").await?;
    // This volunteer comes later, so it holds no copy when the crowd arrives.
    bed.opus("p4", volunteer).await?;
    // An entry with a host name would answer from its own copy.
    for (host, _) in CROWD {
        bed.opus(host, "gateway add site 127.0.0.1:80 --socket socket")
            .await?;
    }
    let near = bed.status("p4").await.context("p4 is silent")?.peer_id;
    load(bed, CALM, PATIENCE, async |_| is_leased("p2").await).await?;
    let took = load(bed, CROWD, limit, async |reply| reply.contains(&near)).await?;
    let update = load(bed, CROWD, PATIENCE, async |it| it.contains("second"));
    tokio::try_join!(deploy(bed, "second"), update)?;
    Ok(took)
}

pub(super) async fn after_crowd(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    crowd(bed, Duration::from_secs(10)).await?;
    let took = load(bed, CALM, limit, async |_| !is_leased("p4").await).await?;
    bed.opus("p4", "limit --hosting none --socket socket")
        .await?;
    load(bed, CROWD, PATIENCE, async |_| is_leased("p2").await).await?;
    // A power cut, which closes no connection.
    bed.net.fault("p2", Fault::Cut)?;
    bed.signal("p2", Signal::KILL)?;
    load(bed, &CROWD[1..], PATIENCE, async |_| is_leased("p3").await).await?;
    Ok(took)
}

/// Returns the time from the owner's return to the update.
pub(super) async fn stalled(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    crowd(bed, Duration::from_secs(10)).await?;
    bed.net.set_upload("p1", Some(1_000))?;
    fs::write(directory("p1").join("www/film"), noise(10_000_000))?;
    let interrupted = timeout(Duration::from_secs(8), deploy(bed, "third")).await;
    ensure!(
        interrupted.is_err(),
        "the update has ended: {interrupted:?}"
    );
    bed.net.fault("p1", Fault::Cut)?;
    // The nearest volunteer can get only a part of the update.
    bed.opus("p5", "limit --hosting all --socket socket")
        .await?;
    for _ in 0..90 {
        let reply = get(bed.connect("p5", 80)?).await?;
        ensure!(reply.ends_with("second"), "{reply}");
        sleep(Duration::from_secs(1)).await;
    }
    bed.net.heal("p1")?;
    bed.net.set_upload("p1", None)?;
    load(bed, CROWD, limit, async |it| it.contains("third")).await
}

/// Deploys 200 files of 1 MB, and then changes one. Returns the time of both.
pub(super) async fn spread(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    const FILE_BYTES: usize = 1_000_000;
    sandbox::mount_proc()?;
    bed.build(9, Line::V4, &[])?;
    bed.start_all().await?;
    for host in super::lending::hosts(1..=9) {
        bed.net.set_upload(&host, Some(20_000))?;
        bed.opus(&host, "limit --hosting all --socket socket")
            .await?;
    }
    let www = directory("p1").join("www");
    fs::create_dir_all(&www)?;
    let content = noise(201 * FILE_BYTES);
    let begun = Instant::now();
    for change in content.chunks(200 * FILE_BYTES) {
        for (name, file) in change.chunks(FILE_BYTES).enumerate() {
            fs::write(www.join(name.to_string()), file)?;
        }
        let before = bed.usage("p1")?.sent;
        let deploy = bed.opus(
            "p1",
            "--json deploy www --name site --copies 8 --socket socket",
        );
        let printed = timeout(scaled(limit), deploy).await??;
        ensure!(printed.contains("\"holders\": 8"), "{printed}");
        let ratio = (bed.usage("p1")?.sent - before) as f64 / change.len() as f64;
        let result = format!("the owner sent {ratio:.2} times {} bytes", change.len());
        ensure!(ratio <= 1.5, "{result}");
        bed.note(result);
    }
    Ok(begun.elapsed())
}

async fn deploy(bed: &Bed, text: &str) -> anyhow::Result<String> {
    fs::create_dir_all(directory("p1").join("www"))?;
    fs::write(directory("p1").join("www/index.html"), text)?;
    bed.opus("p1", "deploy www --name site --socket socket")
        .await
}

async fn is_leased(host: &str) -> bool {
    ask(host, &MarketShow {}).await.is_ok_and(|it| it.used > 0)
}

/// Sends requests until `is_done` accepts the latest replies, and for 3 s more. None may fail.
async fn load(
    bed: &Bed,
    clients: &[(&str, usize)],
    limit: Duration,
    is_done: impl AsyncFn(&str) -> bool,
) -> anyhow::Result<Duration> {
    let (begun, mut took) = (Instant::now(), None);
    let mut requests = JoinSet::new();
    let mut ticks = interval(Duration::from_millis(200));
    while begun.elapsed() < took.map_or(scaled(limit), |it| it + Duration::from_secs(3)) {
        ticks.tick().await;
        for host in clients.iter().flat_map(|&(host, count)| vec![host; count]) {
            requests.spawn(get(bed.connect(host, 80)?));
        }
        let mut replies = String::new();
        while let Some(reply) = requests.try_join_next() {
            replies += &reply??;
        }
        if took.is_none() && is_done(&replies).await {
            took = Some(begun.elapsed());
        }
    }
    for reply in requests.join_all().await {
        reply?;
    }
    took.with_context(|| format!("the replicas did not follow {clients:?} within {limit:?}"))
}

async fn get(mut stream: TcpStream) -> anyhow::Result<String> {
    let request = b"GET / HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await?;
    let mut reply = String::new();
    let patience = scaled(Duration::from_secs(10));
    timeout(patience, stream.read_to_string(&mut reply))
        .await
        .context("a request got no reply")??;
    ensure!(reply.starts_with("HTTP/1.1 200"), "a request got {reply:?}");
    Ok(reply)
}
