//! The disk that a nearly full store takes, while 500 writes a second change it.

use std::{convert::Infallible, fs, os::unix::fs::MetadataExt, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use opus_harness::{noise, poll_for, scaled};
use opus_ipc::{
    client::Client,
    message::state::{
        CALL_BYTES_MAX, CALL_KEYS_MAX, ENTRY_OVERHEAD_BYTES, StateCommit, StateGet, StateOp,
    },
};
use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use tokio::{
    io::AsyncReadExt,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{Store, connect, volunteer};
use crate::{
    Bed, Line,
    bed::{PATIENCE, directory},
    cases::number_in,
};

const NODES: [&str; 4] = ["p1", "p2", "p3", "p4"];
const NAME: &str = "full";

/// Of the default quota of 64 MiB.
const USED_BYTES: u64 = 62 << 20;
const RESERVED_BYTES: u64 = 192 << 20;
/// Just over a page, so that each value takes two. `OPUS_VALUE_BYTES` sets another size.
const VALUE_BYTES: u64 = 4_100;

/// Together, 500 writes a second.
const WRITERS: u64 = 10;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// The export's reader takes 2 MB a second.
const READ_BYTES: usize = 100_000;
const READ_INTERVAL: Duration = Duration::from_millis(50);
const WATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The keys of the store, which all have one value.
struct Content {
    keys: u64,
    value: Bytes,
}

/// Returns the time of the move.
pub(crate) async fn busy(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    bed.build(4, Line::V4, &[])?;
    for host in NODES {
        bed.start(host, volunteer("p1")).await?;
    }
    bed.ready().await?;
    let store = Store::create(bed, NAME, &NODES[..3], "").await?;
    let content = Content::of(number_in("OPUS_VALUE_BYTES", VALUE_BYTES)?)?;

    let mut peak_bytes = 0;
    let work = async {
        // The second and third time replace all values as fast as the hosts can.
        for _ in 0..3 {
            content.fill().await?;
        }
        let writers = try_join_all((0..WRITERS).map(|seed| content.change(seed)));
        tokio::select! {
            took = operate(bed, &store) => took,
            Err(error) = writers => Err(error),
        }
    };
    let took = tokio::select! {
        took = work => took,
        never = watch_disks(&mut peak_bytes) => match never {},
    };
    let took = took.with_context(|| format!("with at most {} MiB", peak_bytes >> 20))?;

    bed.note(format!(
        "at most {} of {} MiB",
        peak_bytes >> 20,
        RESERVED_BYTES >> 20
    ));
    ensure!(
        peak_bytes <= RESERVED_BYTES,
        "a host has exceeded its reservation"
    );
    Ok(took)
}

/// A host is away during an export, and so needs a snapshot. Then another one is replaced.
async fn operate(bed: &mut Bed, store: &Store) -> anyhow::Result<Duration> {
    bed.stop("p3").await?;
    export_slowly(bed).await?;
    bed.restart("p3").await?;
    poll_for(scaled(PATIENCE), async || has_caught_up("p3").await)
        .await
        .context("p3 does not catch up")?;
    store.await_healthy().await?;

    let (moved, begun) = (Store::at(NAME, &["p1", "p3", "p4"]).await?, Instant::now());
    moved.run(bed, "p1", "state create full").await?;
    moved.await_healthy().await?;
    Ok(begun.elapsed())
}

/// Whether the copy at `host` has all writes before this call.
async fn has_caught_up(host: &str) -> Option<()> {
    let mut read = StateGet::new(NAME, vec![key(0)]);
    let latest = connect("p1").await.ok()?.state_get(&read).await.ok()?.rev;
    sleep(Duration::from_secs(1)).await;
    read.local = true;
    let own = connect(host).await.ok()?.state_get(&read).await.ok()?.rev;
    (own >= latest).then_some(())
}

async fn export_slowly(bed: &Bed) -> anyhow::Result<()> {
    let mut command = bed.command("p1", "state export full --socket socket")?;
    let mut export = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut output = export.stdout.take().context("it has a pipe")?;

    let mut part = vec![0; READ_BYTES];
    while output.read_exact(&mut part).await.is_ok() {
        sleep(READ_INTERVAL).await;
    }
    let ended = export.wait_with_output().await?;
    ensure!(
        ended.status.success(),
        "the export fails: {}",
        ended.stderr.escape_ascii()
    );
    Ok(())
}

#[expect(clippy::infinite_loop, reason = "its caller cancels it")]
async fn watch_disks(peak_bytes: &mut u64) -> Infallible {
    loop {
        for host in NODES {
            let files = fs::read_dir(directory(host).join("data/stores"));
            let files = files.into_iter().flatten().flatten();
            let blocks = files.filter_map(|file| Some(file.metadata().ok()?.blocks()));
            *peak_bytes = (512 * blocks.sum::<u64>()).max(*peak_bytes);
        }
        sleep(WATCH_INTERVAL).await;
    }
}

impl Content {
    fn of(value_bytes: u64) -> anyhow::Result<Self> {
        Ok(Self {
            keys: USED_BYTES / (key(0).len() as u64 + value_bytes + ENTRY_OVERHEAD_BYTES),
            value: noise(value_bytes.try_into()?).into(),
        })
    }

    async fn fill(&self) -> anyhow::Result<()> {
        let client = connect("p1").await?;
        let batch = CALL_KEYS_MAX.min(CALL_BYTES_MAX / (self.value.len() + key(0).len()));
        for first in (0..self.keys).step_by(batch) {
            self.set(&client, (first..self.keys).take(batch)).await?;
        }
        Ok(())
    }

    /// Fails at the first write that does.
    async fn change(&self, seed: u64) -> anyhow::Result<Infallible> {
        let (client, mut rng) = (connect("p1").await?, ChaCha8Rng::seed_from_u64(seed));
        let mut ticks = interval(WRITE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.set(&client, [rng.random_range(0..self.keys)]).await?;
        }
    }

    async fn set(
        &self,
        client: &Client,
        numbers: impl IntoIterator<Item = u64>,
    ) -> anyhow::Result<()> {
        let set = |number| StateOp::Set {
            key: key(number),
            value: self.value.clone(),
        };
        let commit = StateCommit::new(NAME, numbers.into_iter().map(set).collect());
        client
            .state_commit(&commit)
            .await
            .context("a write fails")?;
        Ok(())
    }
}

fn key(number: u64) -> String {
    format!("{number:08}")
}
