//! Drawn faults of disks and operators, with real nodes, while programs keep a history.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{poll_for, scaled};
use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng, seq::IndexedRandom};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::{Store, clients::Clients, volunteer};
use crate::{
    Bed, Line,
    bed::{PATIENCE, directory},
    cases::number_in,
    run::{NODE, require},
    sandbox,
};

const HOSTS: [&str; 3] = ["p1", "p2", "p3"];
const OWNER: &str = HOSTS[0];
const NAME: &str = "counters";

#[derive(Clone, Copy, Debug)]
enum Mishap {
    /// The stores of all hosts are copied, as to new disks.
    CopyAll,
    /// A host gets the stores that it had at the start.
    RollBack,
    Wipe,
    /// A host loses its whole directory, and is restored from a backup.
    Restore,
    /// The process stands still, as on a slow disk.
    Pause,
    Crash,
    /// Its wall clock jumps, also past the time for which unused files stay.
    ClockJump,
    /// A host is lost and replaced. Later, it takes its place again.
    Replace,
    /// The owner restores an export, which begins a new history.
    StartOver,
}

const MISHAPS: [Mishap; 9] = [
    Mishap::CopyAll,
    Mishap::RollBack,
    Mishap::Wipe,
    Mishap::Restore,
    Mishap::Pause,
    Mishap::Crash,
    Mishap::ClockJump,
    Mishap::Replace,
    Mishap::StartOver,
];

/// Returns the longest time until all hosts had written again.
pub(crate) async fn drawn(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let mut rng = ChaCha8Rng::seed_from_u64(number_in("OPUS_SEED", 1)?);
    require("faketime")?;
    sandbox::mount("-t tmpfs none /dev/shm")?;
    bed.build(4, Line::V4, &[])?;
    for host in ["p4"].into_iter().chain(HOSTS) {
        bed.start(host, volunteer("p4").run_by(with_own_clock(host)?))
            .await?;
    }
    bed.ready().await?;
    let store = Store::create(bed, NAME, &HOSTS, "").await?;
    bed.opus(
        OWNER,
        "state export counters --out empty.state --socket socket",
    )
    .await?;
    keep_earlier_copies(bed, &store).await?;

    let mut clients = Clients::start(store.name, &HOSTS).await?;
    let mut longest = Duration::ZERO;
    // Each occurs once, before chance decides.
    let mut planned = MISHAPS.into_iter();
    for _ in 0..runs()? {
        let drawn = *MISHAPS.choose(&mut rng).context("there are some")?;
        let (mishap, host) = (
            planned.next().unwrap_or(drawn),
            HOSTS[rng.random_range(0..3)],
        );
        let outage = Duration::from_millis(rng.random_range(0..4_000));

        if matches!(mishap, Mishap::StartOver) {
            clients.finish(bed).await?;
            clients = start_over(bed, &store).await?;
        }

        let recovered = async {
            inflict(bed, &clients, mishap, host, outage).await?;
            let begun = Instant::now();
            clients.await_writes(&HOSTS).await?;
            let is_healthy = async || store.await_healthy().await.ok();
            ensure!(
                poll_for(scaled(PATIENCE), is_healthy).await.is_some(),
                "a host has no vote"
            );
            anyhow::Ok(begun.elapsed())
        };
        longest = longest.max(
            recovered
                .await
                .with_context(|| format!("{mishap:?} at {host}"))?,
        );
    }
    clients.finish(bed).await.map(|_| longest)
}

/// The most that the faults may take.
pub(crate) fn duration() -> anyhow::Result<Duration> {
    Ok(PATIENCE * u32::try_from(runs()?)?)
}

fn runs() -> anyhow::Result<u64> {
    number_in("OPUS_RUNS", MISHAPS.len() as u64)
}

async fn inflict(
    bed: &mut Bed,
    clients: &Clients,
    mishap: Mishap,
    host: &str,
    outage: Duration,
) -> anyhow::Result<()> {
    let data = directory(host).join("data");
    match mishap {
        Mishap::CopyAll => {
            for host in HOSTS {
                bed.crash(host).await?;
                copy(host, "data/stores", "copy")?;
                copy(host, "copy", "data/stores")?;
            }
            for host in HOSTS.into_iter().filter(|other| *other != host) {
                bed.restart(host).await?;
            }
        }
        Mishap::RollBack => {
            bed.crash(host).await?;
            copy(host, "earlier", "data/stores")?;
        }
        Mishap::Wipe => {
            bed.crash(host).await?;
            fs::remove_dir_all(data.join("stores"))?;
        }
        Mishap::Restore => {
            bed.opus(host, "backup node.bak --socket socket").await?;
            bed.crash(host).await?;
            fs::remove_dir_all(data)?;
            bed.opus(host, "restore node.bak --data-dir data").await?;
        }
        Mishap::Pause => {
            bed.signal(host, Signal::STOP)?;
            sleep(outage).await;
            return bed.signal(host, Signal::CONT);
        }
        Mishap::Crash => bed.crash(host).await?,
        Mishap::ClockJump => {
            let offsets = ["+8d", "-1h", "+2h", "+0"];
            let offset = offsets[outage.subsec_millis() as usize % offsets.len()];
            fs::write(directory(host).join("clock"), offset)?;
            sleep(Duration::from_secs(1) + outage).await;
            return Ok(());
        }
        Mishap::Replace => {
            clients.expect_a_move();
            return replace(bed, if host == OWNER { HOSTS[1] } else { host }).await;
        }
        Mishap::StartOver => return Ok(()),
    }
    sleep(outage).await;
    bed.restart(host).await
}

async fn replace(bed: &mut Bed, lost: &str) -> anyhow::Result<()> {
    let hosts = HOSTS.map(|host| if host == lost { "p4" } else { host });
    let (moved, back) = (
        Store::at(NAME, &hosts).await?,
        Store::at(NAME, &HOSTS).await?,
    );

    bed.crash(lost).await?;
    moved.run(bed, OWNER, "state create counters").await?;
    bed.restart(lost).await?;
    back.run(bed, OWNER, "state create counters").await
}

/// The new clients expect counters of 0, so their history shows any write that has stayed.
async fn start_over(bed: &mut Bed, store: &Store) -> anyhow::Result<Clients> {
    store
        .run(bed, OWNER, "state restore counters empty.state --yes")
        .await?;
    keep_earlier_copies(bed, store).await?;
    Clients::start(store.name, &HOSTS).await
}

/// For [`Mishap::RollBack`].
async fn keep_earlier_copies(bed: &mut Bed, store: &Store) -> anyhow::Result<()> {
    for host in HOSTS {
        bed.stop(host).await?;
        copy(host, "data/stores", "earlier")?;
        bed.restart(host).await?;
        store.await_healthy().await?;
    }
    Ok(())
}

/// Returns a program that runs the node with the offset in the host's file `clock`.
fn with_own_clock(host: &str) -> anyhow::Result<PathBuf> {
    let (clock, script) = (directory(host).join("clock"), directory(host).join("node"));
    fs::create_dir_all(directory(host))?;
    fs::write(&clock, "+0")?;
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nexec env LD_PRELOAD=\"$(faketime -m -f +0 printenv LD_PRELOAD)\" \
             FAKETIME_TIMESTAMP_FILE='{}' FAKETIME_CACHE_DURATION=1 \
             FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 '{NODE}' \"$@\"\n",
            clock.display()
        ),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

/// Replaces the directory `to` of `host`.
fn copy(host: &str, from: &str, to: &str) -> anyhow::Result<()> {
    let (from, to) = (directory(host).join(from), directory(host).join(to));
    if to.exists() {
        fs::remove_dir_all(&to)?;
    }
    fs::create_dir(&to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(())
}
