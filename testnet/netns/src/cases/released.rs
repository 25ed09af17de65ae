//! Released and new nodes in one network.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::scaled;
use opus_ipc::message::DicastShow;
use tokio::time::{Instant, sleep};

use super::MB;
use crate::{
    Bed, Home, Line,
    Nat::SamePort,
    Start,
    bed::{POLL_INTERVAL, ask},
    run::Missing,
};

/// Path below the folder of releases.
const PACKED: &str = "a2768d6/opus-node.xz";

/// A released public node is the bootstrap node of a new one, and both have members at home.
pub(super) async fn released(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let program = unpack()?;
    let homes = [Home::new("a", SamePort, 1), Home::new("b", SamePort, 1)];
    bed.build(2, Line::V4, &homes)?;
    let old = Start {
        program: Some(program),
        ..Start::default()
    };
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
    let banned = bed.logged("PEER_ABUSE");
    ensure!(banned.is_empty(), "{banned:?} banned a peer");
    Ok(took)
}

/// Returns the time until all nodes count each other, or all but `a1` in the known miss: a released
/// node behind a router that founds the tree stays its agent, although other homes cannot dial it
/// (docs/dicast.md).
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

/// Unpacks the released program, and returns its path.
pub(super) fn unpack() -> anyhow::Result<PathBuf> {
    let releases = env::var_os("OPUS_RELEASES").map_or_else(
        || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/releases"),
        PathBuf::from,
    );
    let packed = releases.join(PACKED);
    if !packed.exists() {
        let what = format!("no released node: OPUS_RELEASES has no {PACKED}");
        let required = "OPUS_REQUIRE_DATA";
        return Err(Missing { what, required }.into());
    }
    let mut command = Command::new("xz");
    let output = command
        .args(["--decompress", "--stdout"])
        .arg(&packed)
        .output();
    let output = output.context("cannot run xz")?;
    ensure!(
        output.status.success(),
        "xz cannot unpack {}",
        packed.display()
    );
    let program = PathBuf::from("/run/released-node");
    fs::write(&program, output.stdout)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    Ok(program)
}
