//! Stores and their files: the largest store moves, a disk fills, and files are damaged.

use std::{
    convert::Infallible,
    fs::{self, File},
    io::{self, ErrorKind},
    ops::Range,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use opus_harness::{noise, poll_for, scaled};
use opus_ipc::{
    client::{CallError, Client},
    message::state::{StateCommit, StateGet, StateOp, VALUE_BYTES_MAX},
};
use tokio::time::{Instant, sleep};

use super::{Store, await_no_problem, await_problem, clients::Clients, connect, volunteer};
use crate::{
    Bed, Line,
    bed::{PATIENCE, directory},
    sandbox,
};

const HOSTS: [&str; 3] = ["p1", "p2", "p3"];

/// 1,020 MiB, which leaves room for the keys and the clients' counters within 1 GiB.
const LARGE_VALUES: u32 = 4_080;

const MEMORY_KIB_MAX: u64 = 200 << 10;
const MEMORY_INTERVAL: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The values that a small store has before its fault.
const FIRST: Range<u32> = 0..8;

/// More than the free pages within a store's file can take, and within its quota.
const FURTHER: Range<u32> = 8..56;

/// Begins each value, so that a case finds the values in a file.
const MARK: &[u8] = b"a value of the testbed";

/// A store of 1 GiB leaves its founder for a new host. Returns the time of the move.
pub(crate) async fn large_move(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let all = ["p1", "p2", "p3", "p4"];
    sandbox::mount_proc()?;
    bed.build(4, Line::V4, &[])?;
    for host in all {
        bed.put_on_disk(host)?;
        bed.start(host, volunteer("p1")).await?;
        bed.opus(host, "limit --disk 4GiB --socket socket").await?;
    }
    bed.ready().await?;

    let store = Store::create(bed, "large", &HOSTS, " --state-max 1GiB").await?;
    let moved = Store::at(store.name, &all[1..]).await?;
    let mut peak_kib = 0;
    let work = async {
        write(HOSTS[0], store.name, 0..LARGE_VALUES).await?;
        let mut clients = Clients::start(store.name, &HOSTS[1..]).await?;

        let begun = Instant::now();
        moved.run(bed, HOSTS[0], "state create large").await?;
        moved.await_healthy().await?;
        let took = begun.elapsed();

        clients.await_writes(&HOSTS[1..]).await?;
        ensure_copy("p4", store.name, 0..LARGE_VALUES).await?;
        anyhow::Ok((clients, took))
    };
    let (clients, took) = tokio::select! {
        done = work => done?,
        Err(error) = watch_memory(bed, &mut peak_kib) => return Err(error),
    };

    let pause = clients.finish(bed).await?;
    bed.note(format!(
        "longest pause {pause:.1?}, at most {} MiB",
        peak_kib >> 10
    ));
    ensure!(pause <= PAUSE_MAX, "writes paused during the move");
    ensure!(peak_kib <= MEMORY_KIB_MAX, "a node took too much memory");
    Ok(took)
}

/// The disk fills at the leader of one store, which is the only host of another. Returns the time
/// from the end of the fault until both are whole, without a restart.
pub(crate) async fn full_disk(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let data = directory("p1").join("data");
    fs::create_dir_all(&data)?;
    sandbox::mount(&format!(
        "-t tmpfs -o size=192m,mode=700 none {}",
        data.display()
    ))?;
    let (shared, single) = start_stores(bed).await?;

    let ballast = data.join("ballast");
    let filled = io::copy(&mut io::repeat(0), &mut File::create(&ballast)?);
    ensure!(filled.is_err_and(|error| error.kind() == ErrorKind::StorageFull));

    let (client, mut kept) = (connect("p1").await?, FIRST);
    let refusal = loop {
        match set(&client, single.name, kept.end).await {
            Ok(()) => kept.end += 1,
            Err(error) => break error,
        }
        ensure!(kept.end < FURTHER.end, "a full disk takes every write");
    };
    ensure!(
        refusal.to_string().contains("space"),
        "the cause is unclear: {refusal}"
    );
    await_problem("p1", &[single.name, "space"], PATIENCE).await?;

    bed.opus(
        "p1",
        &format!("state export {} --out saved --socket socket", single.name),
    )
    .await?;

    // The other two hosts are a majority.
    write_patiently("p2", shared.name, FURTHER).await?;
    await_problem("p1", &[shared.name, "space"], PATIENCE).await?;

    fs::remove_file(ballast)?;
    let begun = Instant::now();
    for store in [&shared, &single] {
        store.await_healthy().await?;
        await_no_problem("p1", store.name).await?;
    }
    let took = begun.elapsed();

    ensure_copy("p1", shared.name, 0..FURTHER.end).await?;
    ensure_copy("p1", single.name, kept).await?;
    write("p1", single.name, FURTHER).await?;
    Ok(took)
}

/// Each host of a store gets another kind of damage, the last also to a store of its own. Returns
/// the longest time until a host had its copy again.
pub(crate) async fn damaged(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let (shared, single) = start_stores(bed).await?;
    let mut longest = Duration::ZERO;

    let damages = [
        ("p3", Damage::Values),
        ("p2", Damage::End),
        ("p1", Damage::Header),
    ];
    for (host, damage) in damages {
        bed.stop(host).await?;
        damage.apply(host)?;
        bed.restart(host).await?;

        let begun = Instant::now();
        let repaired = async {
            ensure_copy(host, shared.name, FIRST).await?;
            shared.await_healthy().await
        };
        repaired
            .await
            .with_context(|| format!("damage to {damage:?} at {host}"))?;
        longest = longest.max(begun.elapsed());
        ensure!(
            bed.logged("damaged").contains(&host),
            "{host} does not log the damage"
        );
    }

    // Nobody can repair this store, and it must not pass for an empty one.
    await_problem("p1", &[single.name, "damaged"], PATIENCE).await?;
    let read = StateGet::new(single.name, vec![key(0)]);
    let read = connect("p1").await?.state_get(&read).await;
    ensure!(read.is_err(), "a damaged store answers");

    write("p1", shared.name, FURTHER).await?;
    Ok(longest)
}

/// What happens to each store's file at a host.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// One bit of each value flips, which only a checksum reveals.
    Values,
    /// The second half is lost.
    End,
    /// The first page is overwritten.
    Header,
}

impl Damage {
    fn apply(self, host: &str) -> anyhow::Result<()> {
        let mut damaged = 0;
        for entry in fs::read_dir(directory(host).join("data/stores"))? {
            let path = entry?.path();
            let mut content = if path.is_file() {
                fs::read(&path)?
            } else {
                Vec::new()
            };
            let starts = content.windows(MARK.len()).enumerate();
            let marks: Vec<_> = starts
                .filter(|(_, bytes)| *bytes == MARK)
                .map(|(at, _)| at)
                .collect();
            if marks.is_empty() {
                continue;
            }

            match self {
                Self::Values => marks.into_iter().for_each(|at| content[at] ^= 1),
                Self::End => content.truncate(content.len() / 2),
                Self::Header => content[..4_096].fill(0xa5),
            }
            fs::write(path, content)?;
            damaged += 1;
        }

        ensure!(damaged > 0, "{host} has no file with values");
        Ok(())
    }
}

/// Returns a store at all [`HOSTS`], and one at `p1` alone. Both have the values [`FIRST`].
async fn start_stores(bed: &mut Bed) -> anyhow::Result<(Store, Store)> {
    bed.build(3, Line::V4, &[])?;
    for host in HOSTS {
        bed.start(host, volunteer("p1")).await?;
    }
    bed.ready().await?;

    let shared = Store::create(bed, "trio", &HOSTS, " --state-max 16MiB").await?;
    let single = Store::create(bed, "solo", &HOSTS[..1], " --state-max 16MiB").await?;
    for store in [&shared, &single] {
        write("p1", store.name, FIRST).await?;
    }
    for host in HOSTS {
        ensure_copy(host, shared.name, FIRST).await?;
    }
    Ok((shared, single))
}

/// Records the highest memory of any node, until a node ends.
async fn watch_memory(bed: &Bed, peak_kib: &mut u64) -> anyhow::Result<Infallible> {
    loop {
        for host in bed.running() {
            *peak_kib = bed.footprint(&host)?.memory_kib.max(*peak_kib);
        }
        sleep(MEMORY_INTERVAL).await;
    }
}

async fn write(host: &str, store: &str, indices: Range<u32>) -> anyhow::Result<()> {
    let client = connect(host).await?;
    for index in indices {
        let written = set(&client, store, index).await;
        written.with_context(|| format!("{host} cannot write value {index} of {store}"))?;
    }
    Ok(())
}

/// Like [`write`], but repeats a write that fails. Setting the same value twice does no harm.
async fn write_patiently(host: &str, store: &str, indices: Range<u32>) -> anyhow::Result<()> {
    let client = connect(host).await?;
    for index in indices {
        let written = poll_for(scaled(PATIENCE), async || {
            set(&client, store, index).await.ok()
        });
        if written.await.is_none() {
            write(host, store, index..index + 1).await?;
        }
    }
    Ok(())
}

async fn set(client: &Client, store: &str, index: u32) -> Result<(), CallError> {
    let (key, value) = (key(index), value(index));
    let commit = StateCommit::new(store, vec![StateOp::Set { key, value }]);
    client.state_commit(&commit).await.map(drop)
}

/// Waits until the host's own copy has these values. Fails at once at a wrong one.
async fn ensure_copy(host: &str, store: &str, indices: Range<u32>) -> anyhow::Result<()> {
    let client = connect(host).await?;
    for index in indices {
        let mut params = StateGet::new(store, vec![key(index)]);
        params.local = true;

        let read = async || client.state_get(&params).await.ok()?.values.pop()?;
        let Some(found) = poll_for(scaled(PATIENCE), read).await else {
            let cause = client.state_get(&params).await.err();
            bail!("{host} lacks value {index} of {store}: {cause:?}");
        };
        ensure!(
            found.value == value(index),
            "{host} serves a wrong value {index} of {store}"
        );
    }
    Ok(())
}

fn key(index: u32) -> String {
    format!("value/{index:04}")
}

/// The largest value, and another one for each index.
fn value(index: u32) -> Bytes {
    let mut bytes = [MARK, &index.to_be_bytes()].concat();
    bytes.extend(noise(VALUE_BYTES_MAX - bytes.len()));
    bytes.into()
}
