//! A file in memory that loses power.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use rand::{Rng, RngExt};
use redb::{BackendError, StorageBackend};
use tokio_util::sync::CancellationToken;

use crate::world::lock;

/// The database and the journal of a copy.
#[derive(Debug, Default)]
pub(crate) struct CopyFiles {
    pub(crate) birth: u64,
    pub(crate) parts: [Arc<Mutex<MemoryFile>>; 2],
}

#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryFile {
    /// What reads return.
    bytes: Vec<u8>,
    /// The writes since the last sync, each with its offset and the bytes that it replaced.
    unsynced: Vec<(usize, Vec<u8>)>,
}

/// The power and the space of one run of a node.
#[derive(Debug, Default)]
pub(crate) struct Supply {
    pub(crate) is_off: CancellationToken,
    /// Writes and syncs until the power fails.
    pub(crate) fuse: Mutex<Option<u32>>,
    pub(crate) is_full: Mutex<bool>,
    /// The most that a slow disk adds to a job.
    pub(crate) delay_ms: Mutex<u64>,
    /// How far the clock has jumped ahead of the timers, as after a sleep of the machine.
    pub(crate) slept: Mutex<Duration>,
}

#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) file: Arc<Mutex<MemoryFile>>,
    pub(crate) supply: Arc<Supply>,
}

impl CopyFiles {
    pub(crate) fn new(birth: u64) -> Self {
        Self {
            birth,
            ..Self::default()
        }
    }

    /// Those of format 1.
    #[cfg(test)]
    pub(crate) fn without_journal(database: Vec<u8>) -> Self {
        let files = Self::default();
        lock(&files.parts[0]).bytes = database;
        files
    }

    /// The length of the database.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        lock(&self.parts[0]).bytes.len()
    }

    /// As a snapshot of the disk has them.
    pub(crate) fn snapshot(&self) -> Self {
        let copy = |part: &Arc<Mutex<MemoryFile>>| Arc::new(Mutex::new(lock(part).clone()));
        Self {
            birth: self.birth,
            parts: self.parts.each_ref().map(copy),
        }
    }
}

impl MemoryFile {
    /// Undoes all unsynced writes, or a random half of them.
    pub(crate) fn lose_power(&mut self, rng: &mut impl Rng) {
        let loses_all = rng.random_bool(0.5);
        while let Some((offset, before)) = self.unsynced.pop() {
            let written = self.bytes.get_mut(offset..offset + before.len());
            if let Some(written) = written
                && (loses_all || rng.random_bool(0.5))
            {
                written.copy_from_slice(&before);
            }
        }
    }
}

impl OpenFile {
    fn check_power(&self) -> io::Result<()> {
        if self.supply.is_off.is_cancelled() {
            return Err(io::Error::other("the power is off"));
        }
        Ok(())
    }

    fn before_change(&self) -> io::Result<()> {
        match &mut *lock(&self.supply.fuse) {
            Some(0) => self.supply.is_off.cancel(),
            Some(left) => *left -= 1,
            None => {}
        }

        self.check_power()?;
        if *lock(&self.supply.is_full) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl StorageBackend for OpenFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.file).bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.check_power()?;
        let (file, offset) = (lock(&self.file), index(offset));
        let bytes = file.bytes.get(offset..offset + out.len());
        out.copy_from_slice(bytes.ok_or_else(beyond_end)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.before_change()?;
        let (bytes, len) = (&mut lock(&self.file).bytes, index(len));
        bytes.truncate(len);
        bytes.extend_from_slice(&vec![0; len - bytes.len()]);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.before_change()?;
        lock(&self.file).unsynced.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.before_change()?;
        let (file, offset) = (&mut *lock(&self.file), index(offset));
        let bytes = file.bytes.get_mut(offset..offset + data.len());
        let bytes = bytes.ok_or_else(beyond_end)?;

        file.unsynced.push((offset, bytes.to_vec()));
        bytes.copy_from_slice(data);
        Ok(())
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("the file is in memory")
}

fn beyond_end() -> io::Error {
    io::ErrorKind::UnexpectedEof.into()
}
