//! Lets redb use a backend whose type only the environment knows, spreads a checkpoint's
//! syncs, and keeps an export from changing the file.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::{Bound, Range},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use redb::{BackendError, StorageBackend};

use crate::environment::lock;

const BLOCK_BYTES: u16 = 4 << 10;
/// A file is synced after so many bytes. The journal's next sync may have to wait for them.
const UNSYNCED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct Boxed {
    file: Box<dyn StorageBackend>,
    changes: Option<Mutex<Changes>>,
    unsynced_bytes: AtomicUsize,
}

/// What a file would be after its writes. Bounded by what redb changes when it opens one.
#[derive(Debug)]
struct Changes {
    length: u64,
    /// By their offsets.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl Boxed {
    pub(super) const fn new(file: Box<dyn StorageBackend>) -> Self {
        Self {
            file,
            changes: None,
            unsynced_bytes: AtomicUsize::new(0),
        }
    }

    /// Keeps all writes in memory, so the disk may be full, and a damaged file stays as it is.
    pub(super) fn unchanging(file: Box<dyn StorageBackend>) -> Result<Self, BackendError> {
        let changes = Changes {
            length: file.len()?,
            blocks: BTreeMap::new(),
        };
        Ok(Self {
            changes: Some(changes.into()),
            ..Self::new(file)
        })
    }

    /// Zeros stand for what is beyond the end.
    fn read_stored(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let left = usize::try_from(self.file.len()?.saturating_sub(offset)).unwrap_or(usize::MAX);
        let (stored, beyond) = out.split_at_mut(left.min(out.len()));
        beyond.fill(0);
        if stored.is_empty() {
            Ok(())
        } else {
            self.file.read(offset, stored)
        }
    }
}

/// The blocks that a range touches: the offset of each, and the common part in it and in the range.
fn blocks_of(
    offset: u64,
    length: usize,
) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let (end, size) = (offset + length as u64, u64::from(BLOCK_BYTES));
    let index = |bytes| usize::try_from(bytes).expect("it is within a buffer");
    (offset / size..end.div_ceil(size)).map(move |number| {
        let block = number * size;
        let (from, to) = (block.max(offset), end.min(block + size));
        (
            block,
            index(from - block)..index(to - block),
            index(from - offset)..index(to - offset),
        )
    })
}

impl StorageBackend for Boxed {
    fn len(&self) -> Result<u64, BackendError> {
        (self.changes.as_ref()).map_or_else(|| self.file.len(), |changes| Ok(lock(changes).length))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let Some(changes) = self.changes.as_ref().map(lock) else {
            return self.file.read(offset, out);
        };
        self.read_stored(offset, out)?;
        for (block, within, part) in blocks_of(offset, out.len()) {
            if let Some(bytes) = changes.blocks.get(&block) {
                out[part].copy_from_slice(&bytes[within]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let Some(mut changes) = self.changes.as_ref().map(lock) else {
            return self.file.set_len(len);
        };
        changes.length = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.changes.is_some() {
            Ok(())
        } else {
            self.unsynced_bytes.store(0, Ordering::Relaxed);
            self.file.sync_data()
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let Some(mut changes) = self.changes.as_ref().map(lock) else {
            if self.unsynced_bytes.fetch_add(data.len(), Ordering::Relaxed) > UNSYNCED_BYTES_MAX {
                self.sync_data()?;
            }
            return self.file.write(offset, data);
        };
        for (block, within, part) in blocks_of(offset, data.len()) {
            let bytes = match changes.blocks.entry(block) {
                Entry::Occupied(bytes) => bytes.into_mut(),
                Entry::Vacant(place) => {
                    let mut stored = vec![0; BLOCK_BYTES.into()];
                    self.read_stored(block, &mut stored)?;
                    place.insert(stored)
                }
            };
            bytes[within].copy_from_slice(&data[part]);
        }
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
