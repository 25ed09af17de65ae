//! The environment of one run of a node.

use std::{
    io,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use opus_core::{NodeId, OverlayId};
use opus_store::{Environment, LinkError, StoreFile, StoreId, StoreLane};
use tokio::time::{Instant, sleep};

use crate::{
    disk::{CopyFiles, OpenFile, Supply},
    world::{Files, StoreWorld, lock},
};

pub(crate) struct NodeRun {
    pub(crate) index: u32,
    pub(crate) world: Weak<StoreWorld>,
    pub(crate) files: Arc<Mutex<Files>>,
    pub(crate) supply: Arc<Supply>,
    pub(crate) started_at: Instant,
}

impl NodeRun {
    fn open(&self, files: &CopyFiles) -> StoreFile {
        let [backend, journal] = files.parts.clone().map(|file| {
            let supply = Arc::clone(&self.supply);
            Box::new(OpenFile { file, supply })
        });
        StoreFile {
            backend,
            journal,
            birth: Some(files.birth),
            is_moved: false,
        }
    }

    fn powered_world(&self) -> io::Result<Arc<StoreWorld>> {
        let world = self
            .world
            .upgrade()
            .filter(|_| !self.supply.is_off.is_cancelled());
        world.ok_or_else(|| io::Error::other("the power is off"))
    }
}

impl Environment for NodeRun {
    fn me(&self) -> NodeId {
        NodeId::from_index(self.index)
    }

    fn network(&self) -> &'static str {
        "main"
    }

    fn now(&self) -> Duration {
        self.started_at.elapsed() + *lock(&self.supply.slept)
    }

    fn unix_s(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        self.world
            .upgrade()
            .map_or(0, |world| world.draw(0..u64::MAX))
    }

    fn send(
        &self,
        peer: NodeId,
        lane: StoreLane,
        request: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        match self.powered_world() {
            Ok(world) => world.deliver(self.index, peer, lane, request, patience),
            Err(_) => Box::pin(async { Err(LinkError::NotSent) }),
        }
    }

    /// The job runs a moment later, so that messages and other jobs may overtake it.
    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) {
        let delay = Duration::from_millis(self.random() % (2 + *lock(&self.supply.delay_ms)));
        tokio::spawn(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            job();
        });
    }

    fn consent(&self, _: OverlayId, _: [u8; 32], _: u64) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn check_size(&self, _: StoreId) -> io::Result<()> {
        Ok(())
    }

    fn has_file(&self, store: StoreId) -> bool {
        lock(&self.files).copies.contains_key(&store)
    }

    fn open_file(&self, store: StoreId) -> io::Result<StoreFile> {
        self.powered_world()?;
        let new = || CopyFiles::new(self.random());
        Ok(self.open(lock(&self.files).copies.entry(store).or_insert_with(new)))
    }

    fn set_aside(&self, store: StoreId) -> io::Result<()> {
        self.powered_world()?;
        let files = &mut *lock(&self.files);
        files.spares.extend(files.copies.remove_entry(&store));
        Ok(())
    }

    fn delete_file(&self, store: StoreId) -> io::Result<()> {
        self.powered_world()?;
        lock(&self.files).copies.remove(&store);
        Ok(())
    }

    fn open_spares(&self, _: OverlayId) -> Vec<(StoreId, StoreFile)> {
        let files = lock(&self.files);
        files
            .spares
            .iter()
            .rev()
            .map(|(store, file)| (*store, self.open(file)))
            .collect()
    }

    fn warn(&self, message: String) {
        if let Ok(world) = self.powered_world() {
            world.note(format!("node {}: {message}", self.index));
        }
    }
}
