//! The files of spools. All operations block.
//!
//! A spool is an unnamed file, so the system removes it when the node ends in any way, and nothing
//! is synced. Records are appended in their order of arrival. Their index and checksums stay in
//! memory, and take less than a thousandth of a file with full frames.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::File,
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use opus_relay::{DiskJob, DiskResult};

/// Spools at once; each holds a descriptor. Overflow: the write fails.
const SPOOLS_MAX: usize = 128;

/// Records of all spools, whose index takes about 60 MiB. Overflow: the write fails.
const RECORDS_MAX: usize = 1 << 20;

/// The size of [`RECORDS_MAX`] full frames.
pub(super) const BYTES_MAX: u64 = RECORDS_MAX as u64 * (64 << 10);

/// The spools of a node, by their numbers.
#[derive(Debug)]
pub(super) struct SpoolStore {
    dir: PathBuf,
    spools: BTreeMap<u64, SpoolFile>,
    /// Whether the latest write failed. Only the first failure of a series is logged.
    is_failing: bool,
}

#[derive(Debug)]
struct SpoolFile {
    file: File,
    /// End of the last record.
    bytes: u64,
    records: BTreeMap<u64, SpoolRecord>,
    /// Whether a read has failed. Only the first failure is logged.
    is_damaged: bool,
}

#[derive(Clone, Copy, Debug)]
struct SpoolRecord {
    offset: u64,
    length: usize,
    checksum: [u8; 8],
}

impl SpoolStore {
    /// A store whose files are on the file system of `dir`.
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            spools: BTreeMap::new(),
            is_failing: false,
        }
    }

    /// Runs a job, and keeps all spools within `room_bytes`. A deletion has no result.
    pub(super) fn run(&mut self, job: DiskJob, room_bytes: u64) -> Option<DiskResult> {
        match job {
            DiskJob::Write { spool, seq, bytes } => {
                let written = self.write(spool, seq, &bytes, room_bytes);
                let was_failing = std::mem::replace(&mut self.is_failing, written.is_err());
                let Err(error) = written else {
                    return Some(DiskResult::Written { spool, seq });
                };

                if !was_failing {
                    tracing::warn!(%error, "failed to store a piece of a file");
                }
                Some(DiskResult::WriteFailed { spool, seq })
            }
            DiskJob::Read { spool, seq } => {
                let bytes = self.spools.get_mut(&spool).and_then(|file| file.load(seq));
                Some(DiskResult::Read { spool, seq, bytes })
            }
            DiskJob::Delete { spool } => {
                self.spools.remove(&spool);
                None
            }
        }
    }

    /// Size of all spools.
    pub(super) fn bytes(&self) -> u64 {
        self.spools.values().map(|file| file.bytes).sum()
    }

    fn write(&mut self, spool: u64, seq: u64, bytes: &[u8], room_bytes: u64) -> io::Result<()> {
        let records: usize = self.spools.values().map(|file| file.records.len()).sum();
        let growth_max = if records < RECORDS_MAX {
            room_bytes.saturating_sub(self.bytes())
        } else {
            0
        };

        let is_full = self.spools.len() >= SPOOLS_MAX;
        let file = match self.spools.entry(spool) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_full => {
                return Err(io::Error::other(format!("{SPOOLS_MAX} files are stored")));
            }
            Entry::Vacant(entry) => entry.insert(SpoolFile {
                file: tempfile::tempfile_in(&self.dir)?,
                bytes: 0,
                records: BTreeMap::new(),
                is_damaged: false,
            }),
        };
        file.write(seq, bytes, growth_max)
    }
}

impl SpoolFile {
    fn write(&mut self, seq: u64, bytes: &[u8], growth_max: u64) -> io::Result<()> {
        let length = bytes.len() as u64;
        let offset = match self.records.remove(&seq) {
            Some(earlier) if earlier.length >= bytes.len() => earlier.offset,
            _ if length.max(1) <= growth_max => self.bytes,
            _ => {
                let why = "limits.disk or the free space leaves no room";
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, why));
            }
        };

        self.file.seek(SeekFrom::Start(offset))?;
        self.file.write_all(bytes)?;

        self.bytes = self.bytes.max(offset + length);
        let record = SpoolRecord {
            offset,
            length: bytes.len(),
            checksum: checksum(bytes),
        };
        self.records.insert(seq, record);
        Ok(())
    }

    /// `None`: the record is absent, unreadable or corrupt.
    fn load(&mut self, seq: u64) -> Option<Bytes> {
        let read = self.read(*self.records.get(&seq)?);
        if let Err(error) = &read
            && !std::mem::replace(&mut self.is_damaged, true)
        {
            tracing::warn!(%error, "failed to read a piece of a file");
        }
        read.ok()
    }

    fn read(&mut self, record: SpoolRecord) -> io::Result<Bytes> {
        let mut bytes = vec![0; record.length];
        self.file.seek(SeekFrom::Start(record.offset))?;
        self.file.read_exact(&mut bytes)?;

        if checksum(&bytes) != record.checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "wrong checksum"));
        }
        Ok(bytes.into())
    }
}

/// Detects faults of the disk. No other program can open the file, so it need not resist forgery.
fn checksum(bytes: &[u8]) -> [u8; 8] {
    let hash = blake3::hash(bytes);
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM_BYTES: u64 = 10;

    fn store() -> (tempfile::TempDir, SpoolStore) {
        let dir = tempfile::tempdir().unwrap();
        let store = SpoolStore::new(dir.path());
        (dir, store)
    }

    fn write(store: &mut SpoolStore, spool: u64, seq: u64, text: &'static str) -> bool {
        let bytes = text.into();
        let result = store.run(DiskJob::Write { spool, seq, bytes }, ROOM_BYTES);
        matches!(result, Some(DiskResult::Written { .. }))
    }

    fn read(store: &mut SpoolStore, spool: u64, seq: u64) -> Option<Bytes> {
        let result = store.run(DiskJob::Read { spool, seq }, ROOM_BYTES);
        let Some(DiskResult::Read { bytes, .. }) = result else {
            panic!("{result:?}");
        };
        bytes
    }

    #[test]
    fn records_return_after_writes_in_any_order() {
        let (dir, mut store) = store();
        for (seq, text) in [(9, "ab"), (3, "cd"), (9, "ef"), (3, "ghi")] {
            assert!(write(&mut store, 1, seq, text));
        }

        assert_eq!(read(&mut store, 1, 9).unwrap(), "ef");
        assert_eq!(read(&mut store, 1, 3).unwrap(), "ghi");
        assert_eq!(read(&mut store, 1, 4), None);
        assert_eq!(read(&mut store, 2, 9), None);
        assert_eq!(store.bytes(), 7);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn corrupt_record_is_not_returned() {
        let (_dir, mut store) = store();
        write(&mut store, 1, 1, "abc");

        let mut file = &store.spools[&1].file;
        file.rewind().unwrap();
        file.write_all(b"x").unwrap();
        assert_eq!(read(&mut store, 1, 1), None);
    }

    #[test]
    fn write_beyond_the_room_fails_until_a_deletion() {
        let (_dir, mut store) = store();
        assert!(write(&mut store, 1, 1, "12345678"));
        assert!(!write(&mut store, 2, 1, "abc"));

        store.run(DiskJob::Delete { spool: 1 }, ROOM_BYTES);
        assert!(write(&mut store, 2, 1, "abc"));
        assert_eq!(store.bytes(), 3);
    }

    #[test]
    fn write_fails_without_the_directory() {
        let (dir, mut store) = store();
        drop(dir);
        assert!(!write(&mut store, 1, 1, "abc"));
    }
}
