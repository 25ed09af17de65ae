//! Opus by name beside `forward` and wireguard-go. `OPUS_WIREGUARD` names a build with offloads.

use std::{fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use tokio::{
    io::AsyncWriteExt,
    time::{Instant, sleep},
};

use super::office::{self, connect_to, eventually, sh};
use crate::{
    Bed, Fault, Line, Start, Subcommand,
    cases::{MB, operators::guide::SERVER, town::setup::command},
    run::Missing,
    sharing::FORWARD_PORT,
    traffic::{CheckedStream, ENDLESS, SERVER_PORT},
    usage::cost_of,
};

const LINE: Line = Line {
    delay: Duration::from_millis(50),
    ..Line::V4
};
const LINE_KBIT_PER_S: u32 = 50_000;
const SETTLING: Duration = Duration::from_secs(6);
const MEASURED: Duration = Duration::from_secs(20);
const ROUNDS: usize = 5;

/// A way from a client to a server.
#[derive(Clone, Copy)]
struct Way {
    client: &'static str,
    server: &'static str,
    address: &'static str,
    port: u16,
}

const BY_NAME: Way = Way::new("p3", "p2", "nas.opus");
const CUBIC: Way = Way::new("p5", "p4", "10.77.0.1");
const BBR: Way = Way::new("p7", "p6", "10.77.0.1");
const FORWARD: Way = Way {
    port: FORWARD_PORT,
    ..Way::new("p3", "p2", "127.0.0.1")
};

impl Way {
    const fn new(client: &'static str, server: &'static str, address: &'static str) -> Self {
        Self {
            client,
            server,
            address,
            port: SERVER_PORT,
        }
    }

    async fn download(self, bed: &Bed, bytes: usize) -> anyhow::Result<CheckedStream> {
        let mut stream = connect_to(bed, self.client, self.address, self.port).await?;
        stream.write_u64(bytes as u64).await?;
        Ok(CheckedStream::new(stream))
    }

    /// The median of small requests on new connections, and the 99th percentile on a kept one, ms.
    async fn requests(self, bed: &Bed) -> anyhow::Result<[f64; 2]> {
        let fresh = sample(async || self.download(bed, 100).await?.receive(100).await);
        let mut stream = self.download(bed, 0).await?;
        let (fresh, kept) = tokio::try_join!(fresh, sample(async || stream.echo(100).await))?;
        Ok([fresh[fresh.len() / 2], kept[kept.len() * 99 / 100]])
    }

    /// Mbit/s.
    async fn rate(self, bed: &Bed) -> anyhow::Result<f64> {
        let mut stream = self.download(bed, ENDLESS).await?;
        stream.rate(SETTLING).await?;
        Ok(stream.rate(MEASURED).await? / 125e3)
    }

    /// CPU seconds for a gigabyte, of these processes and of the client and the server.
    async fn cost(self, bed: &Bed, workers: &[u32]) -> anyhow::Result<f64> {
        let spent = || {
            let all = workers.iter().copied().chain([std::process::id()]);
            all.map(|id| Ok(cost_of(id)?.0))
                .sum::<anyhow::Result<Duration>>()
        };
        let before = spent()?;
        self.download(bed, 1_000 * MB)
            .await?
            .receive(1_000 * MB)
            .await?;
        Ok(spent()?.saturating_sub(before).as_secs_f64())
    }

    /// Connections a second of eight clients.
    fn connections(self, bed: &Bed) -> anyhow::Result<f64> {
        const EACH: u16 = 500;
        let (space, ip) = (bed.net.host(self.client)?, office::resolve(self.address)?);
        let client = || {
            (0..EACH).try_for_each(|_| {
                let mut stream = std::net::TcpStream::connect((ip, self.port))?;
                std::io::Write::write_all(&mut stream, &100_u64.to_be_bytes())?;
                std::io::Read::read_exact(&mut stream, &mut [0; 100])
            })
        };

        let began = Instant::now();
        tokio::task::block_in_place(|| {
            std::thread::scope(|scope| {
                let clients = [(); 8].map(|()| scope.spawn(|| space.enter(client)));
                (clients.into_iter()).try_for_each(|it| anyhow::Ok(it.join().expect("no panic")??))
            })
        })?;
        Ok(f64::from(8 * EACH) / began.elapsed().as_secs_f64())
    }
}

/// Equal lines of 50 Mbit/s and 100 ms, all at once, so that a busy machine slows them alike.
pub(in crate::cases) async fn lossy(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let ways = [BY_NAME, CUBIC, BBR];
    start(bed, LINE).await?;
    for way in ways {
        bed.net.set_upload(way.server, Some(LINE_KBIT_PER_S))?;
    }

    let mut misses = Vec::new();
    for percent in [0, 1, 5] {
        for way in ways {
            bed.net.heal(way.server)?;
            bed.net.fault(way.server, Fault::Loss(percent))?;
        }
        let times = try_join_all(ways.map(|way| way.requests(bed))).await?;
        let rates = try_join_all(ways.map(|way| way.rate(bed))).await?;
        let (fresh, kept): (Vec<_>, Vec<_>) = times.iter().map(|it| (it[0], it[1])).unzip();
        bed.note(format!(
            "\n      {percent} % loss, Opus and WireGuard with CUBIC and BBR: {rates:.1?} Mbit/s, \
             new connection {fresh:.0?} ms, slow request {kept:.0?} ms"
        ));

        let rate_min = match percent {
            0 => 0.85 * rates[1],
            _ => (10.0 * rates[1]).max(0.8 * rates[2]),
        };
        let factor = if percent > 1 { 1.5 } else { 1.15 };
        misses.extend((rates[0] < rate_min).then(|| format!("the rate at {percent} %")));
        misses.extend((fresh[0] > factor * fresh[1]).then(|| format!("the wait at {percent} %")));
    }
    ensure!(misses.is_empty(), "missed: {}", misses.join("; "));
    Ok(Duration::ZERO)
}

/// A clean link without a limit. The ways take turns, and the medians count.
pub(in crate::cases) async fn cost(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let wireguard = start(bed, Line::V4).await?;
    let nodes = [
        bed.process_id(BY_NAME.client)?,
        bed.process_id(BY_NAME.server)?,
    ];
    command(
        bed,
        FORWARD.server,
        &format!("share {SERVER_PORT} --name box --to laptop --keep"),
    )
    .await?;
    command(
        bed,
        FORWARD.client,
        &format!("forward box {FORWARD_PORT}:{SERVER_PORT} --keep"),
    )
    .await?;

    let mut figures = [const { Vec::new() }; 5];
    for _ in 0..ROUNDS {
        figures[0].push(BY_NAME.cost(bed, &nodes).await?);
        figures[1].push(FORWARD.cost(bed, &nodes).await?);
        figures[2].push(CUBIC.cost(bed, &wireguard).await?);
        figures[3].push(BY_NAME.connections(bed)?);
        figures[4].push(FORWARD.connections(bed)?);
    }
    let [by_name, forward, wireguard, opened, forwarded] = figures.map(|mut rounds| {
        rounds.sort_by(f64::total_cmp);
        rounds[ROUNDS / 2]
    });

    bed.note(format!(
        "CPU s/GB: {by_name:.2} by name, {forward:.2} by forward, {wireguard:.2} by WireGuard; \
         connections a second: {opened:.0} by name, {forwarded:.0} by forward"
    ));
    ensure!(
        by_name <= 1.35 * forward,
        "over 1.35 times the CPU time of forward"
    );
    ensure!(by_name < wireguard, "more CPU time than WireGuard");
    ensure!(
        opened >= 0.65 * forwarded,
        "below 0.65 times the connections of forward"
    );
    Ok(Duration::ZERO)
}

/// Gives the servers this line. Returns the processes of wireguard-go with CUBIC.
async fn start(bed: &mut Bed, line: Line) -> anyhow::Result<Vec<u32>> {
    let program = std::env::var_os("OPUS_WIREGUARD").ok_or_else(|| Missing {
        what: "OPUS_WIREGUARD names no wireguard-go".to_owned(),
        required: "OPUS_REQUIRE_TOOLS",
    })?;
    office::prepare()?;
    bed.net.public(SERVER, Line::V4)?;
    for way in [BY_NAME, CUBIC, BBR] {
        bed.net.public(way.server, line)?;
        bed.net.public(way.client, Line::V4)?;
        bed.echo_server(way.server)?;
    }

    let start = |subcommand| Start {
        subcommand,
        ..Start::plain()
    };
    bed.start(SERVER, start(Subcommand::Create)).await?;
    for (host, label) in [(BY_NAME.server, "nas"), (BY_NAME.client, "laptop")] {
        let code = command(bed, SERVER, &format!("invite --label {label}")).await?;
        let code = code.trim().to_owned();
        bed.start(host, start(Subcommand::Join { code })).await?;
        office::turn_on(bed, host).await?;
    }
    bed.ready().await?;
    command(bed, BY_NAME.server, "allow laptop all").await?;
    eventually("nas.opus answers", async || {
        BY_NAME.download(bed, 0).await.is_ok()
    })
    .await?;

    wireguard(bed, program.as_ref(), BBR, "bbr").await?;
    let processes = wireguard(bed, program.as_ref(), CUBIC, "cubic").await?;
    sleep(SETTLING).await;
    Ok(processes)
}

async fn wireguard(bed: &Bed, program: &Path, way: Way, control: &str) -> anyhow::Result<Vec<u32>> {
    let mut processes = Vec::new();
    for host in [way.server, way.client] {
        sh(bed, host, "umask 077; wg genkey >key").await?;
        let mut daemon = bed.program(host, program)?;
        daemon
            .args(["-f", host])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        processes.push(
            daemon
                .kill_on_drop(false)
                .spawn()?
                .id()
                .context("it has ended")?,
        );
        let socket = format!("/run/wireguard/{host}.sock");
        eventually("WireGuard starts", async || {
            fs::exists(&socket).unwrap_or(false)
        })
        .await?;
    }

    for (host, other, last) in [(way.server, way.client, 1), (way.client, way.server, 2)] {
        let endpoint = bed.net.address(other, true)?;
        let script = format!(
            "wg set {host} listen-port 4802 private-key key peer $(wg pubkey <../{other}/key) \
                endpoint {endpoint}:4802 allowed-ips 10.77.0.0/24
             ip address add 10.77.0.{last}/32 dev {host}; ip link set {host} mtu 1420 up
             ip route add 10.77.0.0/24 dev {host} congctl {control}"
        );
        sh(bed, host, &script).await?;
    }
    way.download(bed, 0).await.map(|_| processes)
}

/// The sorted times of one request after the other, ms.
async fn sample(
    mut request: impl AsyncFnMut() -> anyhow::Result<Duration>,
) -> anyhow::Result<Vec<f64>> {
    let (began, mut times) = (Instant::now(), Vec::new());
    while began.elapsed() < MEASURED {
        let sent = Instant::now();
        request().await?;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    Ok(times)
}
