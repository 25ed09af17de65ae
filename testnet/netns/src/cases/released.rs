//! Released and new nodes in one network.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_ipc::message::DicastShow;

use super::MB;
use crate::{Bed, Home, Line, Nat::SamePort, Start, bed::ask, run::Missing};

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
    let took = match bed.agree(limit).await {
        Err(_) if is_led_by(bed, "b1").await? => without_other_home(bed, limit).await?,
        agreed => agreed?,
    };
    bed.deploy("p1").await?;
    for (from, to) in [("p1", ["p2", "a1"]), ("p2", ["p1", "b1"])] {
        bed.send(from, &to, MB, limit).await?;
    }
    let banned = bed.logged("PEER_ABUSE");
    ensure!(banned.is_empty(), "{banned:?} banned a peer");
    Ok(took)
}

/// Whether the node on `host` is the agent of the new public node.
async fn is_led_by(bed: &mut Bed, host: &str) -> anyhow::Result<bool> {
    let id = bed.status(host).await.context("no answer")?.peer_id;
    let tree = ask("p2", &DicastShow {}).await?;
    Ok(tree.cluster.is_some_and(|cluster| cluster.agent == id))
}

/// A released node behind a router that founds the tree stays its agent, although other homes
/// cannot dial it (docs/dicast.md). Returns the time until all other nodes count each other.
async fn without_other_home(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let settled = bed.settles(limit, |host, status| {
        let count = status.nodes.map_or(0, |nodes| nodes.count);
        (host != "a1" && count < 3).then(|| format!("counts {count} nodes"))
    });
    let took = settled.await?;
    bed.known("nodes outside the tree of a released agent at home", 1, 1)?;
    Ok(took)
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
