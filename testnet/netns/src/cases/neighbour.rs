//! A TCP upload with CUBIC shares a home's line with the owner's transfers over Opus.

use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::lending::hosts;
use crate::{Bed, Home, Line, Nat, sandbox, sharing::FORWARD_PORT, traffic::ENDLESS};

const PEERS: u8 = 12;
const UPLOAD_PORT: u16 = 7_001;

const RATES_MBIT_PER_S: [u32; 3] = [1, 20, 200];

/// Half of the round trip, and five times as much.
const QUEUES_MS: [u32; 2] = [20, 200];

const IDLE_BYTES_PER_S: u64 = 40_000;
const DRAIN_SECONDS_MAX: u32 = 90;

const HEAD_START: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(20);

/// Returns the time of one measurement.
pub(super) async fn neighbour(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    sandbox::mount_proc()?;
    let line = Line {
        delay: Duration::from_millis(20),
        ..Line::V4
    };
    bed.build(
        PEERS,
        Line::V4,
        &[Home {
            line,
            ..Home::new("a", Nat::SamePort, 1)
        }],
    )?;
    bed.start_all().await?;
    bed.share_echo().await?;

    let mut shells = Vec::new();
    for host in hosts(1..=PEERS) {
        shells.push(bed.forward_via(&host, "direct").await?);
    }

    let (mut tcp_misses, mut opus_misses) = (0, 0);
    for mbit_per_s in RATES_MBIT_PER_S {
        for queue_ms in QUEUES_MS {
            for peers in [1, PEERS] {
                bed.net
                    .set_upload_queue("a", 1_000 * mbit_per_s, queue_ms)?;
                let [opus, tcp] = compete(bed, peers)
                    .await?
                    .map(|bytes| bytes / 1_250.0 / f64::from(mbit_per_s));

                bed.note(format!(
                    "\n      {mbit_per_s} Mbit/s, queue {queue_ms} ms: \
                     Opus to {peers} has {opus:.0} %, TCP {tcp:.0} %"
                ));
                tcp_misses += u64::from(tcp < 25.0);
                opus_misses += u64::from(opus < 25.0);

                drain(bed).await?;
            }
        }
    }

    bed.known("lines on which TCP has less than a quarter", tcp_misses, 4)?;
    bed.known(
        "lines on which Opus has less than a quarter",
        opus_misses,
        3,
    )?;
    Ok(MEASURED)
}

/// Waits for the rest of the aborted downloads, which would fill the line unseen.
async fn drain(bed: &Bed) -> anyhow::Result<()> {
    for _ in 0..DRAIN_SECONDS_MAX {
        let before = bed.usage("a1")?.sent;
        sleep(Duration::from_secs(1)).await;

        if bed.usage("a1")?.sent - before < IDLE_BYTES_PER_S {
            return Ok(());
        }
    }

    bail!("the line stays busy after the downloads")
}

/// The bytes per second of Opus and of TCP, which starts second.
async fn compete(bed: &Bed, peers: u8) -> anyhow::Result<[f64; 2]> {
    let mut downloads = JoinSet::new();
    for host in hosts(1..=peers) {
        let mut download = bed.download(&host, FORWARD_PORT, ENDLESS).await?;
        downloads.spawn(async move {
            download.rate(HEAD_START).await?;
            download.rate(MEASURED).await
        });
    }

    sleep(HEAD_START).await;
    let tcp = upload(bed).await?;
    let opus: anyhow::Result<f64> = downloads.join_all().await.into_iter().sum();

    Ok([opus?, tcp])
}

async fn upload(bed: &Bed) -> anyhow::Result<f64> {
    let listener = bed.listen("p1", UPLOAD_PORT)?;
    let socket = bed.net.host("a1")?.enter(TcpSocket::new_v4)??;
    let mut sender = socket
        .connect((bed.net.address("p1", true)?, UPLOAD_PORT).into())
        .await?;
    let (mut inbound, _) = listener.accept().await?;

    let mut received = 0;
    let send = async {
        let zeros = vec![0; 1 << 16];
        while sender.write_all(&zeros).await.is_ok() {}
    };
    let count = async {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(bytes @ 1..) = inbound.read(&mut buffer).await {
            received += bytes;
        }
    };

    let ended = timeout(MEASURED, async { tokio::join!(send, count) }).await;
    ensure!(ended.is_err(), "the upload broke off");
    Ok(received as f64 / MEASURED.as_secs_f64())
}
