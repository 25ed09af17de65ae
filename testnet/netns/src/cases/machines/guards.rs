//! What `allow` and `reach` open, what they keep closed, and how they fail.

use std::{
    fs,
    io::ErrorKind::{ConnectionRefused, HostUnreachable},
    net::Ipv4Addr,
    time::Duration,
};

use anyhow::{Context, ensure};
use futures::FutureExt;
use opus_harness::{noise, scaled};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout},
};

use super::office::{
    self, FIREWALL, HOSTS, KIOSK, LAPTOP, NAS, NEIGHBOUR, PRINTER, connect, connect_to, eventually,
    explains, fails, get, serve, sh,
};
use crate::{
    Bed,
    bed::PATIENCE,
    cases::{
        MB,
        operators::guide::{Guide, SERVER},
        town::setup::command,
    },
    traffic::{CheckedStream, SERVER_PORT},
};

const PAGE: &str = include_str!("../../../../../docs/guides/reach.md");
const ANY: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
/// A round trip between two homes, and 50 ms.
const REFUSAL_TIME: Duration = Duration::from_millis(70);
/// Attempts at each port whose refusal is timed.
const REFUSALS: usize = 15;

/// Runs the guide's section. Returns the time until a former member of the staff is cut.
pub(in crate::cases) async fn vpn(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section_of(PAGE, "Move an office from a VPN")?;
    office::open(bed).await?;
    for (host, port) in [(NAS, 445), (NAS, 631), (PRINTER, 631), (PRINTER, 80)] {
        serve(bed, host, ANY, port)?;
    }

    guide.run(bed, SERVER, "group add").await?;
    eventually("nas knows the group", async || {
        guide.run(bed, NAS, "allow staff 22").await.is_ok()
    })
    .await?;
    guide.run(bed, NAS, "allow staff 192").await?;
    for host in [NAS, LAPTOP, KIOSK] {
        office::spawn(bed, host, &guide.take("reach on")?)?;
    }
    let laptop = office::address(bed, LAPTOP).await?;
    for host in [NAS, KIOSK] {
        office::address(bed, host).await?;
    }
    let same_block = command(bed, LAPTOP, "reach 192.168.1.0/24 --via nas").await;
    ensure!(same_block.is_err_and(|error| error.to_string().contains("--as")));
    for host in [LAPTOP, KIOSK] {
        guide.run(bed, host, "reach 192").await?;
    }

    ensure!(get(bed, LAPTOP, "nas.opus.internal:445").await? == format!("a1 {laptop}"));
    ensure!(get(bed, LAPTOP, "10.9.1.12:631").await? == "a2 192.168.1.11");
    sh(
        bed,
        LAPTOP,
        "ping -c 1 -W 20 nas.opus; ping -c 1 -W 20 10.9.1.12",
    )
    .await?;
    for (host, server, port) in [
        (LAPTOP, "10.9.1.12", 80),
        (LAPTOP, "nas.opus", 631),
        (KIOSK, "10.9.1.12", 631),
        (KIOSK, "nas.opus", 445),
    ] {
        fails(connect_to(bed, host, server, port), ConnectionRefused).await?;
    }
    explains(KIOSK, "connect", "at nas: opus-node allow kiosk 445").await?;
    guide.run(bed, NAS, "doctor").await?;
    lan_lends_nothing(bed).await?;

    let open = [
        connect(bed, 445).await?,
        connect_to(bed, LAPTOP, "10.9.1.12", 631).await?,
    ];
    let began = Instant::now();
    guide.run(bed, SERVER, "group remove").await?;
    for stream in open {
        is_cut(stream).await?;
    }
    guide.finish().map(|()| began.elapsed())
}

/// A rule for every address includes neither `nas`, nor what `nas` may reach at others.
async fn lan_lends_nothing(bed: &Bed) -> anyhow::Result<()> {
    serve(bed, KIOSK, ANY, 80)?;
    command(bed, KIOSK, "allow nas 80").await?;
    command(bed, KIOSK, "allow nas 192.168.1.0/24").await?;
    serve(bed, "c2", ANY, 80)?;
    command(
        bed,
        NAS,
        "reach 192.168.1.0/24 --via kiosk --as 10.8.1.0/24",
    )
    .await?;
    ensure!(get(bed, NAS, "10.8.1.12").await? == "c2 192.168.1.11");
    get(bed, NAS, "kiosk.opus").await?;

    for void in ["127.0.0.1", "192.168.1.11", "10.119.0.0/16"] {
        ensure!(
            command(bed, NAS, &format!("allow laptop {void}"))
                .await
                .is_err(),
            "{void}"
        );
    }
    command(bed, NAS, "allow laptop 0.0.0.0/0").await?;
    bed.net.host(NAS)?.ip("address add 172.20.0.1/32 dev lo")?;
    let kiosk = office::resolve("kiosk.opus")?.to_string();
    for (host, port) in [
        ("192.168.1.11", 631),
        ("127.0.0.1", 631),
        ("0.0.0.0", 631),
        ("172.20.0.1", 631),
        ("10.8.1.12", 80),
        (&kiosk, 80),
    ] {
        command(
            bed,
            LAPTOP,
            &format!("reach {host} --via nas --as 10.7.0.1"),
        )
        .await?;
        let attempt = fails(connect_to(bed, LAPTOP, "10.7.0.1", port), ConnectionRefused);
        attempt
            .await
            .with_context(|| format!("{host} counts as a host in the LAN"))?;
    }
    command(bed, NAS, "allow laptop --remove").await.map(drop)
}

/// Returns the time until a machine that is off gives "No route to host".
pub(in crate::cases) async fn ports(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    office::open(bed).await?;
    bed.echo_server(NAS)?;
    serve(bed, NAS, ANY, 80)?;
    serve(bed, NAS, Ipv4Addr::LOCALHOST, 5_432)?;
    let laptop = office::turn_on(bed, LAPTOP).await?;

    // First without a device at the server.
    fails(connect(bed, 80), ConnectionRefused).await?;
    command(bed, NAS, "allow laptop all").await?;
    ensure!(get(bed, LAPTOP, "nas.opus").await? == "a1 192.168.1.11");
    carries_all(bed).await?;
    let nas = office::turn_on(bed, NAS).await?;
    ensure!(get(bed, LAPTOP, "nas.opus").await? == format!("a1 {laptop}"));
    carries_all(bed).await?;
    let listen = bed.status(NAS).await.context("no status")?.listen;
    ensure!(!listen.concat().contains(&nas), "the node lists {nas}");

    only_the_machine_has_its_rights(bed, &nas).await?;
    doctor_names_obstacles(bed).await?;
    let open = connect(bed, 80).await?;
    command(bed, NAS, "allow laptop 80 --remove").await?;
    is_cut(open).await?;
    for port in [80, 81] {
        // Other cases can delay any attempt, whereas a timer or a retry would delay all of them.
        let took = refusal_times(bed, port).await?[0];
        ensure!(took <= scaled(REFUSAL_TIME), "a refusal takes {took:?}");
    }

    survives_a_crash(bed, &laptop).await?;
    survives_its_keeper(bed).await?;
    command(bed, SERVER, "members rename nas Büro").await?;
    let renamed = eventually("the new name resolves", async || {
        office::resolve("buro.opus").is_ok_and(|address| address.to_string() == nas)
    });
    let took = renamed.await?;
    ensure!(
        took <= scaled(Duration::from_secs(5)),
        "a new name takes {took:?}"
    );

    no_member_takes_a_label(bed).await?;

    let open = connect_to(bed, LAPTOP, &nas, SERVER_PORT).await?;
    bed.crash(NAS).await?;
    let off = fails(connect_to(bed, LAPTOP, &nas, SERVER_PORT), HostUnreachable).await?;
    for host in [NAS, LAPTOP] {
        let left = sh(bed, host, "$OPUS reach off >&2; ip route; ip link; ls /run").await?;
        ensure!(
            !left.contains("opus0") && !left.contains("10.119."),
            "{left}"
        );
    }
    is_cut(open).await?;
    ensure!(fs::read_to_string("/etc/hosts")? == HOSTS);
    Ok(off)
}

/// Returns the longer median of the refusals of a forbidden port and of a closed one.
pub(in crate::cases) async fn refusal(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    office::open(bed).await?;
    for host in [LAPTOP, NAS] {
        office::turn_on(bed, host).await?;
    }
    command(bed, NAS, "allow laptop 81").await?;
    fails(connect(bed, 80), ConnectionRefused).await?;
    eventually("the path is direct", async || {
        matches!(office::check(LAPTOP, "tunnels").await, Ok(None))
    })
    .await?;

    let mut slowest = Duration::ZERO;
    for port in [80, 81] {
        let median = refusal_times(bed, port).await?[REFUSALS / 2];
        bed.note(format!("port {port} refused after {median:.0?}"));
        slowest = slowest.max(median);
    }
    ensure!(slowest <= REFUSAL_TIME, "a refusal takes {slowest:?}");
    Ok(slowest)
}

/// TCP with a half-close, datagrams beyond any line's size, and their refusals.
async fn carries_all(bed: &Bed) -> anyhow::Result<()> {
    fails(connect(bed, 5_432), ConnectionRefused).await?;
    let mut stream = connect(bed, SERVER_PORT).await?;
    stream.write_u64(0).await?;
    let mut stream = CheckedStream::new(stream);
    stream.echo(5 * MB).await?;
    stream.close().await?;

    let (socket, nas) = (bed.udp_socket(LAPTOP, 0)?, office::resolve("nas.opus")?);
    let mut reply = vec![0; 9_000];
    socket.connect((nas, SERVER_PORT)).await?;
    for datagram in [noise(8_000), Vec::new()] {
        socket.send(&datagram).await?;
        let length = timeout(scaled(PATIENCE), socket.recv(&mut reply)).await??;
        ensure!(reply[..length] == datagram, "a datagram has changed");
    }

    socket.connect((nas, 9)).await?;
    socket.send(b"x").await?;
    let refused = timeout(scaled(PATIENCE), socket.recv(&mut reply)).await?;
    ensure!(refused.is_err_and(|error| error.kind() == ConnectionRefused));
    Ok(())
}

/// The neighbour routes through the laptop, at first as a host and then like a container.
async fn only_the_machine_has_its_rights(bed: &Bed, nas: &str) -> anyhow::Result<()> {
    let laptop = bed.net.host(LAPTOP)?;
    laptop.set("ipv4/ip_forward", "1")?;
    (bed.net.host(NEIGHBOUR)?).ip("route add 10.119.0.0/16 via 192.168.1.11")?;
    let routed = get(bed, NEIGHBOUR, &format!("--max-time 1.5 {nas}")).await;
    ensure!(routed.is_err(), "a routed host has the laptop's rights");

    laptop.nft(
        "table ip containers { chain out {
            type nat hook postrouting priority 100; oifname opus0 masquerade
          }
        }",
    )?;
    let mut stream = connect_to(bed, NEIGHBOUR, nas, SERVER_PORT).await?;
    stream.write_u64(0).await?;
    CheckedStream::new(stream).echo(MB).await.map(drop)
}

async fn doctor_names_obstacles(bed: &Bed) -> anyhow::Result<()> {
    let is_ok = async || Ok::<_, anyhow::Error>(office::check(NAS, "allow").await?.map(|it| it.ok));
    ensure!(is_ok().await? == Some(true));
    bed.net.host(NAS)?.nft(FIREWALL)?;
    explains(NAS, "allow", "firewall blocks it on opus0").await?;
    ensure!(is_ok().await? == Some(false));
    bed.net.host(NAS)?.nft("flush ruleset")?;

    command(bed, NAS, "allow kiosk 5432").await?;
    explains(NAS, "allow", "listens only on 127.0.0.1").await?;
    command(bed, NAS, "allow kiosk --remove").await?;
    ensure!(is_ok().await? == Some(true));
    Ok(())
}

/// In ascending order.
async fn refusal_times(bed: &Bed, port: u16) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    for _ in 0..REFUSALS {
        times.push(fails(connect(bed, port), ConnectionRefused).await?);
    }
    times.sort();
    Ok(times)
}

/// A waiting client ends with its node, and new ones fail at once. Addresses and rules stay.
async fn survives_a_crash(bed: &mut Bed, laptop: &str) -> anyhow::Result<()> {
    let open = connect(bed, SERVER_PORT).await?;
    bed.crash(LAPTOP).await?;
    is_cut(open).await?;
    // The route fails the system call itself, so the first poll has the result.
    let attempt = fails(connect(bed, SERVER_PORT), HostUnreachable).now_or_never();
    attempt.context("without a node, a client waits")??;

    bed.stop(NAS).await?;
    for host in [NAS, LAPTOP] {
        bed.restart(host).await?;
    }
    ensure!(office::address(bed, LAPTOP).await? == laptop);
    eventually("nas is back", async || {
        connect(bed, SERVER_PORT).await.is_ok()
    })
    .await?;
    fails(connect(bed, 80), ConnectionRefused).await.map(drop)
}

/// The node resets the clients of a keeper that is killed. The next one removes what that has left.
async fn survives_its_keeper(bed: &Bed) -> anyhow::Result<()> {
    let open = connect(bed, SERVER_PORT).await?;
    sh(
        bed,
        LAPTOP,
        "kill -9 $(cat /run/opus-reach-$(stat -Lc %i /proc/self/ns/net).lock)",
    )
    .await?;
    is_cut(open).await?;
    eventually("the device ends", async || {
        sh(bed, LAPTOP, "ip link show opus0").await.is_err()
    })
    .await?;
    office::turn_on(bed, LAPTOP).await.map(drop)
}

async fn no_member_takes_a_label(bed: &mut Bed) -> anyhow::Result<()> {
    let id = bed.status(NAS).await.context("no status")?.peer_id;
    eventually("kiosk knows the name", async || {
        command(bed, KIOSK, "ping buro.opus").await.is_ok()
    })
    .await?;
    for name in ["buro", &id[8..14].to_lowercase()] {
        let script = format!("$OPUS share 80 --name {name} --to members --keep || echo $?");
        let exit = sh(bed, KIOSK, &script).await?;
        ensure!(exit == "4", "kiosk takes the name {name}: {exit}");
    }
    Ok(())
}

/// A clean end would pass truncated data off as complete.
async fn is_cut(mut stream: TcpStream) -> anyhow::Result<()> {
    let read = timeout(scaled(PATIENCE), stream.read(&mut [0])).await;
    ensure!(matches!(read, Ok(Err(_))), "no error, but {read:?}");
    Ok(())
}
