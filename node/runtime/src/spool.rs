//! The task that runs the data plane's disk jobs, within `limits.disk`.
//!
//! A *spool* holds the pieces of one file in transfer, so that slow and late receivers can fetch
//! them. The forwarding core decides what is stored. The jobs run on a blocking thread, outside the
//! lock of the data plane. A node without a data directory has no such task, and so no room.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use opus_config::{Config, state::StateDir};
use opus_relay::{DiskJob, DiskResult};
use opus_transport::data::Data;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use self::store::SpoolStore;

mod store;

/// Jobs in one visit to the thread. Their results wait for each other, for at most 1 MiB of I/O.
/// That covers one call of `publish`.
const BATCH_MAX: usize = 16;

/// Interval between two measurements of the room while there are no jobs.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The core gets all but this fraction of the room. It reserves the payload of a file, and a record
/// of 64 KiB has up to 2 KiB more.
const HEADROOM_PARTS: u64 = 32;

/// Starts the task. It ends with the data plane. Without `settings`, the limit is that of `dir`.
pub fn start(data: &Arc<Data>, dir: StateDir, settings: Option<watch::Receiver<Arc<Config>>>) {
    let spools = Spools {
        store: SpoolStore::new(dir.path()),
        dir,
    };
    opus_transport::task::spawn(run(Arc::downgrade(data), spools, settings));
}

/// The spools and the account of their space.
#[derive(Debug)]
struct Spools {
    store: SpoolStore,
    dir: StateDir,
}

#[derive(Debug)]
struct BatchResult {
    results: Vec<DiskResult>,
    room_bytes: u64,
}

async fn run(
    data: Weak<Data>,
    mut spools: Spools,
    mut settings: Option<watch::Receiver<Arc<Config>>>,
) {
    let mut jobs = Vec::new();
    while let Some(data) = data.upgrade() {
        let limit_bytes = match &mut settings {
            Some(settings) => settings.borrow_and_update().limits.disk_bytes,
            None => spools.dir.limit_bytes(),
        };
        let running = spawn_blocking(move || (spools.run(jobs, limit_bytes), spools));
        let Ok((batch, returned)) = running.await else {
            return;
        };
        spools = returned;

        data.set_disk_room(batch.room_bytes - batch.room_bytes / HEADROOM_PARTS);
        data.on_disk(batch.results);

        jobs = tokio::select! {
            biased;
            jobs = data.next_disk_jobs(BATCH_MAX) => jobs,
            Some(()) = async { settings.as_mut()?.changed().await.ok() } => Vec::new(),
            () = sleep(IDLE_INTERVAL) => Vec::new(),
        };
    }
}

impl Spools {
    /// Blocks.
    fn run(&mut self, jobs: Vec<DiskJob>, limit_bytes: u64) -> BatchResult {
        let room_bytes = self.dir.room_for_spools(limit_bytes).min(store::BYTES_MAX);
        let results = jobs.into_iter();
        let results = results.filter_map(|job| self.store.run(job, room_bytes));
        let results = results.collect();

        self.dir.set_spool_bytes(self.store.bytes());
        BatchResult {
            results,
            room_bytes,
        }
    }
}
