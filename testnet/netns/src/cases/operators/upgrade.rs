//! A closed network of `9f07bb16` is upgraded: the remote machine, the server, then one's own.
//!
//! This is the only test that runs an old program. It uses only commands to observe old nodes,
//! because the client library refuses them.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::{errors, poll_for, printed, scaled, unpack};
use tokio::time::Instant;

use super::guide::{Guide, SERVER, lists};
use crate::{
    Bed, Start, Subcommand, bed::PATIENCE, cases::town::setup::command, run::Missing,
    sharing::FORWARD_PORT, traffic::SERVER_PORT,
};

/// Next to the clone; docs/internals/testing.md shows how to build it.
const OLD_PROGRAMS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../shared/releases/9f07bb16/programs.tar.xz"
);

/// A machine behind a router with random ports, which the operator reaches only through `forward`.
const REMOTE: &str = "b1";
/// The operator's machine.
const OWN: &str = "a1";

/// What a new node says of an old one, and what an old one prints of a new node's identify.
const NEW_MESSAGE: &str = "runs 0.1.0; upgrade it";
const OLD_MESSAGE: &str = ": upgrade opus-node)";

/// Returns the time from the last upgrade until all machines are online and the share works.
pub(in crate::cases) async fn in_order(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Upgrade")?;
    let old = Start::plain().run_by(unpack_old_node()?);
    super::build(bed, 1)?;
    found(bed, old).await?;
    keep_share(bed).await?;

    upgrade(bed, &mut guide, REMOTE).await?;
    for line in ["status", "doctor"] {
        prints(bed, REMOTE, line, NEW_MESSAGE, limit).await?;
    }

    upgrade(bed, &mut guide, SERVER).await?;
    for line in ["status", "doctor"] {
        prints(bed, OWN, line, OLD_MESSAGE, limit).await?;
        prints(bed, SERVER, line, NEW_MESSAGE, limit).await?;
    }
    prints(bed, SERVER, "members", "upgrade it", limit).await?;
    lists(bed, SERVER, &[("nas", "online")], limit).await?;

    upgrade(bed, &mut guide, OWN).await?;
    let began = Instant::now();
    for host in [SERVER, REMOTE, OWN] {
        lists(bed, host, &[("nas", "online"), ("laptop", "online")], limit).await?;
    }
    reach_share(bed).await?;
    let took = began.elapsed();

    let members = guide.run(bed, SERVER, "members").await?;
    let upgraded = members.matches(env!("CARGO_PKG_VERSION")).count();
    ensure!(upgraded == 3 && !members.contains("upgrade"), "{members}");
    for host in [SERVER, REMOTE] {
        let status = command(bed, host, "status").await?;
        ensure!(!status.contains(NEW_MESSAGE), "{host}: {status}");
    }

    bed.ensure_no_ban()?;
    guide.finish().map(|()| took)
}

fn unpack_old_node() -> anyhow::Result<PathBuf> {
    let archive = Path::new(OLD_PROGRAMS);
    if !archive.exists() {
        let what = format!("no old node: {} is missing", archive.display());
        let required = "OPUS_REQUIRE_DATA";
        return Err(Missing { what, required }.into());
    }

    let dir = Path::new("/run/old");
    fs::create_dir(dir)?;
    unpack(archive, dir);
    Ok(dir.join("opus-node"))
}

async fn found(bed: &mut Bed, old: Start) -> anyhow::Result<()> {
    let create = Start {
        subcommand: Subcommand::Create,
        ..old.clone()
    };
    bed.spawn(SERVER, create)?;

    for (host, label) in [(REMOTE, "nas"), (OWN, "laptop")] {
        let invite = format!("invite --label {label}");
        let code = poll_for(scaled(PATIENCE), async || {
            command(bed, SERVER, &invite).await.ok()
        });
        let code = code.await.context("the server does not invite")?;
        let join = Start {
            subcommand: Subcommand::Join {
                code: code.trim().to_owned(),
            },
            ..old.clone()
        };
        bed.spawn(host, join)?;
    }

    for host in [REMOTE, OWN] {
        prints(bed, host, "status", "reachable: relayed", 2 * PATIENCE).await?;
    }
    Ok(())
}

/// Opens the operator's way to the remote machine, with commands that both nodes keep.
async fn keep_share(bed: &Bed) -> anyhow::Result<()> {
    bed.echo_server(REMOTE)?;
    let share = format!("share {SERVER_PORT} --name shell --keep");
    command(bed, REMOTE, &share).await?;

    prints(bed, OWN, "app list", "shell.", PATIENCE).await?;
    let forward = format!("forward shell {FORWARD_PORT}:{SERVER_PORT} --keep");
    command(bed, OWN, &forward).await?;
    reach_share(bed).await
}

async fn reach_share(bed: &Bed) -> anyhow::Result<()> {
    bed.echo_client(OWN, FORWARD_PORT).await.map(drop)
}

/// The new program drains the old node, and then runs on its data directory.
async fn upgrade(bed: &mut Bed, guide: &mut Guide, host: &str) -> anyhow::Result<()> {
    bed.install_tested_program(host)?;
    guide.run(bed, host, "drain").await?;
    guide.run(bed, host, "run").await.map(drop)
}

/// Waits until a command prints these `words`, with any exit code.
async fn prints(
    bed: &Bed,
    host: &str,
    line: &str,
    words: &str,
    limit: Duration,
) -> anyhow::Result<()> {
    let line = format!("{line} --socket socket");
    let mut last = String::new();
    let found = poll_for(scaled(limit), async || {
        let output = bed.command(host, &line).ok()?.output().await.ok()?;
        last = printed(&output) + &errors(&output);
        last.contains(words).then_some(())
    })
    .await;
    found.with_context(|| format!("{host}: `{line}` lacks {words:?}:\n{last}"))
}
