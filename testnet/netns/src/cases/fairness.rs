//! Connections and datagrams that share a line or a relay do not hold each other up.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use anyhow::ensure;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    Bed, Fault, Home,
    Nat::{self, RandomPort, SamePort},
    Start,
    sharing::{FORWARD_PORT, RELAYS, unlimited},
    traffic::{ENDLESS, SERVER_PORT},
};

/// Time in which downloads fill windows and queues.
const WARM_UP: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(6);

/// The upload of the server's line.
const LINE_KBIT_PER_S: u32 = 5_000;
/// A round trip of 40 ms, 150 ms for the modem's full queue and burst, and 50 ms for the nodes.
const ECHO_MAX: Duration = Duration::from_millis(240);
const KEYSTROKE_INTERVAL: Duration = Duration::from_millis(50);

/// `limits.up` of the relay.
const RELAY_BYTES_PER_S: f64 = 1e6;

const DATAGRAMS: u32 = 600;
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(10);
/// A round trip takes 80 ms, and one with a retransmission at least twice that.
const DATAGRAM_DEADLINE: Duration = Duration::from_millis(130);

pub(super) async fn echo_direct(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    echo_beside_download(bed, SamePort, "direct").await
}

pub(super) async fn echo_relayed(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    echo_beside_download(bed, RandomPort, "relay").await
}

/// Returns the time of the slowest echo.
async fn echo_beside_download(bed: &mut Bed, nat: Nat, via: &str) -> anyhow::Result<Duration> {
    distant_homes(bed, nat, Duration::from_millis(20)).await?;
    bed.net.set_upload("a", Some(LINE_KBIT_PER_S))?;
    let mut shell = bed.forward_via("b1", via).await?;
    let mut download = bed.download("b1", FORWARD_PORT, ENDLESS).await?;
    download.rate(WARM_UP).await?;
    let download = tokio::spawn(async move { download.rate(MEASURED).await });
    let mut echoes = vec![shell.echo(1).await?];
    while !download.is_finished() {
        sleep(KEYSTROKE_INTERVAL).await;
        echoes.push(shell.echo(1).await?);
    }
    echoes.sort();
    let median = echoes[echoes.len() / 2];
    let used = download.await?? / f64::from(125 * LINE_KBIT_PER_S);
    bed.note(format!(
        "median {median:.0?}, download {used:.2} of the line"
    ));
    ensure!(median <= ECHO_MAX, "the echo is slow");
    ensure!(used >= 0.7, "the download is slow");
    Ok(echoes[echoes.len() - 1])
}

/// `b1` runs three downloads through the only relay, and `c1` one. Returns the time of an echo at
/// `d1` meanwhile.
pub(super) async fn relay_limit(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let homes = ["a", "b", "c", "d"].map(|name| Home::new(name, RandomPort, 1));
    let started = bed.start_homes(&homes, |host| {
        let flag = match host {
            "p1" => format!("--set=limits.up={}Mbit/s", RELAY_BYTES_PER_S / 125e3),
            "p2" => "--set=carry=attached".to_owned(),
            _ => return unlimited(),
        };
        Start::from(&RELAYS).with(flag)
    });
    started.await?;
    bed.share_echo().await?;
    let (_many, _single, mut shell) = tokio::try_join!(
        bed.forward_via("b1", "relay"),
        bed.forward_via("c1", "relay"),
        bed.forward_via("d1", "relay"),
    )?;
    let mut downloads = JoinSet::new();
    for host in ["b1", "b1", "b1", "c1"] {
        let mut download = bed.download(host, FORWARD_PORT, ENDLESS).await?;
        downloads.spawn(async move {
            download.rate(WARM_UP).await?;
            anyhow::Ok((host, download.rate(MEASURED).await?))
        });
    }
    sleep(WARM_UP).await;
    let begun = Instant::now();
    let before = bed.usage("p1")?.sent;
    let echo = shell.echo(1).await?;
    let mut parts = [0.0; 2];
    for download in downloads.join_all().await {
        let (host, rate) = download?;
        parts[usize::from(host == "c1")] += rate / RELAY_BYTES_PER_S;
    }
    let sent = bed.usage("p1")?.sent - before;
    let wire = sent as f64 / begun.elapsed().as_secs_f64() / RELAY_BYTES_PER_S;
    bed.note(format!("wire {wire:.2}, circuits {parts:.2?} of the limit"));
    let [many, single] = parts;
    ensure!(wire.max(many + single) <= 1.05, "the limit is exceeded");
    ensure!(many + single >= 0.7, "the limit is not usable");
    ensure!(
        many.max(single) <= 1.5 * many.min(single),
        "the relay is unfair"
    );
    Ok(echo)
}

/// Compares `forward` with plain UDP on the same lossy line. Returns the median round trip.
pub(super) async fn datagrams(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    compare_datagrams(bed, SamePort, "direct", 0).await
}

/// A circuit is one ordered stream, so its datagrams wait for each repair.
pub(super) async fn datagrams_relayed(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    compare_datagrams(bed, RandomPort, "relay", 100).await
}

async fn compare_datagrams(
    bed: &mut Bed,
    nat: Nat,
    via: &str,
    known_max: u64,
) -> anyhow::Result<Duration> {
    distant_homes(bed, nat, Duration::from_millis(40)).await?;
    bed.echo_server("p1")?;
    let _open = bed.forward_via("b1", via).await?;
    bed.net.fault("b", Fault::Loss(2))?;
    let (plain, mut forwarded) = tokio::try_join!(
        timely_round_trips(bed, bed.net.address("p1", true)?, SERVER_PORT),
        timely_round_trips(bed, Ipv4Addr::LOCALHOST.into(), FORWARD_PORT),
    )?;
    let excess = plain
        .len()
        .saturating_sub(forwarded.len() + DATAGRAMS as usize / 20);
    let [plain, missed] = [plain.len(), forwarded.len()]
        .map(|timely| 100.0 - 100.0 * timely as f64 / f64::from(DATAGRAMS));
    bed.note(format!(
        "{missed:.1} % lost or late, plain UDP {plain:.1} %"
    ));
    bed.known(
        "datagrams that are held up, beyond 5 %",
        excess as u64,
        known_max,
    )?;
    ensure!(!forwarded.is_empty(), "no datagram arrives");
    forwarded.sort();
    Ok(forwarded[forwarded.len() / 2])
}

/// Sends numbered datagrams from `b1`, and returns the round trips that met the deadline.
async fn timely_round_trips(bed: &Bed, to: IpAddr, port: u16) -> anyhow::Result<Vec<Duration>> {
    // Uncounted datagrams open the tunnel before, and leave time for the last replies after.
    const MARGIN: usize = 50;
    let counted = MARGIN..MARGIN + DATAGRAMS as usize;
    let socket = bed.udp_socket("b1", 0)?;
    socket.connect((to, port)).await?;
    let mut sent = Vec::new();
    let mut round_trips = Vec::new();
    let mut reply = [0; size_of::<usize>()];
    while sent.len() < counted.end + MARGIN {
        socket.send(&sent.len().to_be_bytes()).await?;
        let now = Instant::now();
        sent.push(Some(now));
        while let Ok(length) = timeout_at(now + DATAGRAM_INTERVAL, socket.recv(&mut reply)).await {
            let number = usize::from_be_bytes(reply);
            let at = sent.get_mut(number).and_then(Option::take);
            ensure!(
                length? == reply.len() && at.is_some(),
                "a corrupt or repeated datagram"
            );
            if counted.contains(&number) {
                round_trips.extend(at.map(|at| at.elapsed()));
            }
        }
    }
    round_trips.retain(|&took| took <= DATAGRAM_DEADLINE);
    Ok(round_trips)
}

/// The client's line has a delay in each direction.
async fn distant_homes(bed: &mut Bed, nat: Nat, delay: Duration) -> anyhow::Result<()> {
    let mut homes = ["a", "b"].map(|name| Home::new(name, nat, 1));
    homes[1].line.delay = delay;
    bed.start_homes(&homes, |_| unlimited()).await?;
    bed.share_echo().await.map(drop)
}
