//! Released and new nodes in one network.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::Context;
use opus_harness::{Release, poll_for, scaled};
use opus_ipc::message::DicastShow;
use tokio::time::{Instant, sleep};

use super::MB;
use crate::{
    Bed, Home, Line,
    Nat::{RandomPort, SamePort},
    Start,
    bed::{POLL_INTERVAL, ask},
    run::Missing,
    sharing::{FORWARD_PORT, RELAYS, unlimited},
    traffic::SERVER_PORT,
    web::attach_replica,
};

/// A released public node is the bootstrap node of a new one, and both have members at home.
pub(super) async fn released(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let program = unpack(Release::FIRST)?;
    let homes = [Home::new("a", SamePort, 1), Home::new("b", SamePort, 1)];
    bed.build(2, Line::V4, &homes)?;
    let old = Start::default().run_by(program);
    for (host, start) in [("p1", old.clone()), ("p2", Start::default())] {
        bed.start(host, start).await?;
    }
    bed.spawn("a1", Start::default())?;
    bed.spawn("b1", old)?;
    let took = agree_or_known_miss(bed, limit).await?;
    bed.deploy("p1").await?;
    for (from, to) in [("p1", ["p2", "a1"]), ("p2", ["p1", "b1"])] {
        bed.send(from, &to, MB, limit).await?;
    }
    bed.ensure_no_ban()?;
    Ok(took)
}

/// Returns the time until all nodes count each other, or all but `a1` in the known miss: a released
/// node behind a router that founds the tree stays its agent, although other homes cannot dial it
/// (docs/internals/dicast.md).
async fn agree_or_known_miss(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    loop {
        // With a limit of zero, each wait fails as soon as its state does not hold.
        let took = begun.elapsed();
        let Err(error) = bed.agree(Duration::ZERO).await else {
            return Ok(took);
        };
        let without_a1 = bed.settles(Duration::ZERO, |host, status| {
            let count = status.nodes.map_or(0, |nodes| nodes.count);
            let is_wrong = if host == "a1" { count > 3 } else { count < 3 };
            is_wrong.then(|| format!("counts {count} nodes"))
        });
        if without_a1.await.is_ok() && is_led_by(bed, "b1").await? {
            bed.known("nodes outside the tree of a released agent at home", 1, 1)?;
            return Ok(took);
        }
        if begun.elapsed() > scaled(limit) {
            return Err(error.context(format!("no agreement in {:?}", scaled(limit))));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the node on `host` is the agent of the new public node.
async fn is_led_by(bed: &mut Bed, host: &str) -> anyhow::Result<bool> {
    let id = bed.status(host).await.context("no answer")?.peer_id;
    let tree = ask("p2", &DicastShow {}).await?;
    Ok(tree.cluster.is_some_and(|cluster| cluster.agent == id))
}

/// Each version serves all the others. `a2768d6` has no `forward` and uses no relays, so clients
/// use gateways, and that version runs on a public host. Returns the time of the slowest echo.
pub(super) async fn tunnel_ends(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let first = unpack(Release::FIRST)?;
    let second = unpack(Release::SECOND)?;
    let third = unpack(Release::THIRD)?;
    // Each service has the name of its host.
    let services = [("a1", 9_001), ("b1", 9_002), ("p2", 9_003), ("c1", 9_004)];
    let gateways = services.map(|(app, port)| format!("{app}=127.0.0.1:{port}"));
    let homes = ["a", "b", "c"].map(|name| Home::new(name, RandomPort, 1));
    let started = bed.start_homes(&homes, |host| Start {
        program: match host {
            "p2" => Some(first.clone()),
            "b1" => Some(second.clone()),
            "c1" => Some(third.clone()),
            _ => None,
        },
        flags: vec![format!("--set=gateway={}", gateways.join(","))],
        ..Start::from(&RELAYS)
    });
    started.await?;
    let specs = services.map(|(app, _)| (app, "kind = \"service\"\nversion = 1\n"));
    bed.deploy_specs("p1", &specs).await?;
    let mut replicas = Vec::new();
    for (host, _) in services {
        bed.echo_server(host)?;
        replicas.push(attach_replica(host, host, SERVER_PORT).await?);
    }
    let mut slowest = Duration::ZERO;
    for (server, port) in services {
        for (client, _) in services.into_iter().filter(|&(host, _)| host != server) {
            let mut stream = bed.echo_client(client, port).await?;
            let echo = stream.echo(MB / 2).await;
            slowest = slowest.max(echo.with_context(|| format!("{client} to {server}"))?);
            stream.close().await?;
        }
    }
    bed.ensure_no_ban()?;
    Ok(slowest)
}

/// Relays of `79caafd0` end a circuit after 4 MiB, so the download needs several. Returns its
/// longest pause. `a2768d6` does not confirm its public address, and therefore does not relay.
pub(super) async fn tunnel_relay(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let old = Start::from(&RELAYS).run_by(unpack(Release::SECOND)?);
    let homes = ["a", "b"].map(|name| Home::new(name, RandomPort, 1));
    let started = bed.start_homes(&homes, |host| {
        if RELAYS.contains(&host) {
            old.clone()
        } else {
            unlimited()
        }
    });
    started.await?;
    bed.share_echo().await?;
    bed.forward_via("b1", "relay").await?.close().await?;
    let mut download = bed.download("b1", FORWARD_PORT, 10 * MB).await?;
    let pause = download.receive(10 * MB).await?;
    download.close().await?;
    bed.ensure_no_ban()?;
    Ok(pause)
}

/// Only UDP passes between the homes. Returns the longest time until a pair has exchanged a file
/// and has a direct connection.
pub(super) async fn punch(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    bed.net.core.nft(
        "table inet apart {
            chain homes {
                type filter hook forward priority 0
                iifname != \"p*\" oifname != \"p*\" meta l4proto tcp drop
            }
        }",
    )?;
    let releases = [
        ("c1", unpack(Release::THIRD)?),
        ("d1", unpack(Release::SECOND)?),
    ];
    let homes = ["a", "b", "c", "d", "e", "f"].map(|name| Home::new(name, SamePort, 1));
    bed.build(1, Line::V4, &homes)?;
    bed.start("p1", Start::default()).await?;

    // The first two releases offer only the transport over which a peer has seen them.
    let relay = format!("/ip4/{}/udp/4801/quic-v1", bed.net.address("p1", true)?);
    let over_quic = format!("--bootstrap={relay}");
    for host in ["a1", "b1", "c1", "d1"] {
        let release = releases.iter().find(|(at, _)| *at == host);
        let start = Start {
            program: release.map(|(_, program)| program.clone()),
            ..Start::from(&[])
        };
        bed.start(host, start.with(&over_quic)).await?;
    }
    for host in ["a1", "b1", "c1", "d1"] {
        bed.relayed(host, limit).await?;
    }
    bed.deploy("p1").await?;

    let mut slowest = Duration::ZERO;
    for (released, _) in releases {
        for (from, to) in [("a1", released), (released, "b1")] {
            let begun = Instant::now();
            bed.send(from, &[to], MB, limit).await?;

            await_direct(bed, to, from, limit).await?;
            slowest = slowest.max(begun.elapsed());
        }
    }

    punch_first_release(bed, &relay, limit).await?;

    bed.ensure_no_ban()?;
    Ok(slowest)
}

/// The first release dials no circuits, and neither seeks nor announces one. So both ends get its
/// circuit as a flag.
async fn punch_first_release(bed: &mut Bed, relay: &str, limit: Duration) -> anyhow::Result<()> {
    let relay_id = bed
        .status("p1")
        .await
        .context("p1 does not answer")?
        .peer_id;
    let circuit = format!("{relay}/p2p/{relay_id}/p2p-circuit");
    let released = Start::from(&[])
        .run_by(unpack(Release::FIRST)?)
        .with("--listen=/ip4/0.0.0.0/udp/4801/quic-v1")
        .with(format!("--listen={circuit}"));
    bed.start("e1", released).await?;
    bed.relayed("e1", limit).await?;

    let id = bed
        .status("e1")
        .await
        .context("e1 does not answer")?
        .peer_id;
    let new = Start::from(&[])
        .with(format!("--bootstrap={relay}/p2p/{relay_id}"))
        .with(format!("--bootstrap={circuit}/p2p/{id}"));
    bed.start("f1", new).await?;

    await_direct(bed, "e1", "f1", limit).await
}

async fn await_direct(bed: &Bed, host: &str, peer: &str, limit: Duration) -> anyhow::Result<()> {
    let address = format!("{}/udp/", bed.net.address(peer, true)?);
    let direct = poll_for(scaled(limit), async || {
        let peers = bed.opus(host, "peers --json --socket socket").await.ok()?;
        peers.contains(&address).then_some(())
    });

    direct
        .await
        .with_context(|| format!("{host} has no direct connection to {peer}"))
}

/// Unpacks a released node, and returns its path.
pub(super) fn unpack(release: Release) -> anyhow::Result<PathBuf> {
    if !release.folder().exists() {
        let what = format!("no released node: OPUS_RELEASES lacks {release:?}");
        let required = "OPUS_REQUIRE_DATA";
        return Err(Missing { what, required }.into());
    }
    let dir = PathBuf::from("/run").join(release.folder().file_name().unwrap_or_default());
    fs::create_dir(&dir)?;
    release.unpack_programs(&dir);
    Ok(dir.join("opus-node"))
}
