//! Tests whether the data directory still accepts data.

use std::{
    io::{self, Write},
    sync::atomic::Ordering,
};

use super::{StateDir, space::BLOCK_BYTES};

/// A disk with less free space is full. The node's own writes free and take a few blocks.
const FREE_BYTES_MIN: u64 = 8 * BLOCK_BYTES;

/// Below this much free space, every probe is synced.
const FREE_BYTES_AMPLE: u64 = 64 << 20;

/// With ample space, one of this many probes is synced, which spares flash memory.
const PROBES_PER_SYNC: u32 = 16;

impl StateDir {
    /// Writes and syncs a block in an unnamed file. An empty file would fit on a full disk.
    ///
    /// Errors: the system's error, or [`io::ErrorKind::StorageFull`] if only a few blocks are free.
    pub fn probe(&self) -> io::Result<()> {
        let shared = &self.shared;
        shared.probes_running.fetch_add(1, Ordering::Relaxed);
        let written = self.write_block(shared.probes_passed.load(Ordering::Relaxed));
        if written.is_ok() {
            shared.probes_passed.fetch_add(1, Ordering::Relaxed);
        } else {
            shared.probes_passed.store(0, Ordering::Relaxed);
        }
        shared.probes_running.fetch_sub(1, Ordering::Relaxed);
        written
    }

    /// Whether a probe is waiting for the disk.
    pub fn is_probing(&self) -> bool {
        self.shared.probes_running.load(Ordering::Relaxed) > 0
    }

    fn write_block(&self, passed: u32) -> io::Result<()> {
        let mut file = tempfile::tempfile_in(&self.path)?;
        let free = opus_keys::sys::free_bytes(&self.path);
        file.write_all(&[0x55; 4 << 10])?;
        if passed.is_multiple_of(PROBES_PER_SYNC) || free.is_none_or(|it| it < FREE_BYTES_AMPLE) {
            file.sync_all()?;
        }
        if free.is_some_and(|free| free < FREE_BYTES_MIN) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}
