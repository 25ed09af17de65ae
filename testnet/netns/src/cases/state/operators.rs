//! Drawn faults of disks and operators, with real nodes, while programs keep a history.

use std::{fs, time::Duration};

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
};

const HOSTS: [&str; 3] = ["p1", "p2", "p3"];

#[derive(Clone, Copy, Debug)]
enum Mishap {
    /// The stores of all hosts are copied, as to new disks.
    CopyAll,
    /// A host gets the stores that it had at the start.
    RollBack,
    Wipe,
    /// A host loses its whole directory, and is restored from a backup.
    Restore,
    /// The process stands still, as on a slow disk. Its clock jumps meanwhile.
    Pause,
    Crash,
}

const MISHAPS: [Mishap; 6] = [
    Mishap::CopyAll,
    Mishap::RollBack,
    Mishap::Wipe,
    Mishap::Restore,
    Mishap::Pause,
    Mishap::Crash,
];

/// Returns the longest time until all hosts had written again.
pub(crate) async fn drawn(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let mut rng = ChaCha8Rng::seed_from_u64(number_in("OPUS_SEED", 1)?);
    bed.build(4, Line::V4, &[])?;
    for host in ["p4"].into_iter().chain(HOSTS) {
        bed.start(host, volunteer("p4")).await?;
    }
    bed.ready().await?;
    let store = Store::create(bed, "counters", &HOSTS, "").await?;
    for host in HOSTS {
        bed.stop(host).await?;
        copy(host, "data/stores", "earlier")?;
        bed.restart(host).await?;
        store.await_healthy().await?;
    }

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

        let recovered = async {
            inflict(bed, mishap, host, outage).await?;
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
    }
    sleep(outage).await;
    bed.restart(host).await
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
