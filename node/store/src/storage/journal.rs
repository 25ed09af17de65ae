//! The appended file that makes entries durable between two checkpoints of the database.
//!
//! A record has a mark, a length of four bytes, its CBOR, and a checksum. Each checksum covers the
//! one before it, and the first covers the checkpoint. So the file is reused without being emptied,
//! and the first record that fails is its end.
//!
//! That record may be torn by a crash, or damaged. A *mark* tells how many records were durable
//! when it was written, so any later one can show that the failed record had been whole.

use std::{
    io,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use opus_core::codec;
use redb::StorageBackend;
use serde::{Deserialize, Serialize};

use super::{io_error, newer_release};
use crate::{
    environment::lock,
    raft::{CopyId, EntryForm},
};

/// Limits between two checkpoints. Each entry may copy a page of the database until then.
const BYTES_MAX: usize = 4 << 20;
const ENTRIES_MAX: usize = 4_096;
/// The file grows in these steps, since a sync of a new length takes longer. It is one byte
/// longer, so that a cut shows.
const GROWTH_BYTES: usize = 64 << 10;

const LENGTH_BYTES: usize = size_of::<u32>();

type Checksum = [u8; 8];
/// The checksum of the checkpoint, the number of the last durable record, and their checksum.
type Mark = [Checksum; 3];

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum JournalRecord {
    #[serde(rename = "e")]
    Entries(Vec<EntryForm>),
    /// The entries up to this index are committed, and were applied.
    #[serde(rename = "a")]
    Applied(u64),
}

pub(super) struct Journal {
    file: Box<dyn StorageBackend>,
    end: Mutex<JournalEnd>,
    /// The numbers of the last record or checkpoint that is written, and that is durable.
    written: AtomicU64,
    synced: AtomicU64,
    /// Those who wait here share the next sync.
    syncing: Mutex<()>,
    /// Whether it had lost durable records when it was opened.
    pub(super) is_damaged: bool,
}

/// The place of the next record. Its lock orders all changes of a copy.
#[derive(Default)]
pub(super) struct JournalEnd {
    checkpoint: Checksum,
    offset: usize,
    checksum: Checksum,
    entries: usize,
    file_bytes: usize,
    /// Whether the next change must be a checkpoint.
    pub(super) is_due: bool,
}

impl Journal {
    /// Returns the records that follow the checkpoint `number` of `copy`. `is_new`: no checkpoint
    /// has had a journal yet.
    pub(super) fn open(
        file: Box<dyn StorageBackend>,
        copy: CopyId,
        number: u64,
        is_new: bool,
    ) -> io::Result<(Self, Vec<JournalRecord>)> {
        if is_new {
            file.set_len(GROWTH_BYTES as u64 + 1).map_err(io_error)?;
            file.sync_data().map_err(io_error)?;
        }
        let length = usize::try_from(file.len().map_err(io_error)?).unwrap_or(usize::MAX);
        let mut bytes = vec![0; length.min(BYTES_MAX)];
        file.read(0, &mut bytes).map_err(io_error)?;

        let mut end = JournalEnd::after(copy, number, length);
        let mut records = Vec::new();
        while let Some((payload, checksum)) = split_record(&bytes[end.offset..], end.checksum) {
            let record = cbor4ii::serde::from_slice(payload).map_err(|_| newer_release())?;
            end.advance(&record, payload.len(), checksum);
            records.push(record);
        }

        let written = number.saturating_add(records.len() as u64);
        let journal = Self {
            is_damaged: length % GROWTH_BYTES != 1 || end.last_durable(&bytes) > written,
            file,
            end: Mutex::new(end),
            written: written.into(),
            synced: number.into(),
            syncing: Mutex::default(),
        };
        // A process that was killed leaves its records in the system's cache.
        journal.sync()?;
        Ok((journal, records))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, JournalEnd> {
        lock(&self.end)
    }

    /// Writes `record`, without a sync. Returns `false` if a checkpoint must take its place.
    pub(super) fn append(&self, end: &mut JournalEnd, record: &JournalRecord) -> io::Result<bool> {
        let payload = codec::encode(record);
        let next = end.offset + record_bytes(payload.len());
        if end.is_due || next > BYTES_MAX || end.entries >= ENTRIES_MAX {
            return Ok(false);
        }

        if next > end.file_bytes {
            let grown = next.next_multiple_of(GROWTH_BYTES) + 1;
            self.file.set_len(grown as u64).map_err(io_error)?;
            end.file_bytes = grown;
        }
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let checksum = checksum_of(end.checksum, &payload);
        let mark = end.mark(self.synced().to_be_bytes());
        let bytes = [
            mark.as_flattened(),
            &length.to_be_bytes(),
            &payload,
            &checksum,
        ]
        .concat();
        (self.file.write(end.offset as u64, &bytes)).map_err(io_error)?;

        end.advance(record, payload.len(), checksum);
        self.written.store(self.next_number(), Ordering::Release);
        Ok(true)
    }

    /// Begins anew, after the durable checkpoint `number` of `copy`.
    pub(super) fn restart(&self, end: &mut JournalEnd, copy: CopyId, number: u64) {
        *end = JournalEnd::after(copy, number, end.file_bytes);
        self.synced.fetch_max(number, Ordering::Release);
        self.written.store(number, Ordering::Release);
    }

    /// Makes all records so far durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        let needed = self.written.load(Ordering::Acquire);
        let _turn = lock(&self.syncing);
        if self.synced() < needed {
            let written = self.written.load(Ordering::Acquire);
            self.file.sync_data().map_err(io_error)?;
            self.synced.fetch_max(written, Ordering::Release);
        }
        Ok(())
    }

    pub(super) fn is_synced(&self) -> bool {
        self.synced() >= self.written.load(Ordering::Acquire)
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    pub(super) fn next_number(&self) -> u64 {
        self.written.load(Ordering::Acquire).saturating_add(1)
    }
}

impl JournalEnd {
    fn after(copy: CopyId, number: u64, file_bytes: usize) -> Self {
        let checkpoint = checksum_of(copy.to_be_bytes(), &number.to_be_bytes());
        Self {
            checkpoint,
            checksum: checkpoint,
            file_bytes,
            ..Self::default()
        }
    }

    fn mark(&self, synced: Checksum) -> Mark {
        [
            self.checkpoint,
            synced,
            checksum_of(self.checkpoint, &synced),
        ]
    }

    /// The highest number in the marks after this place of `file`.
    fn last_durable(&self, file: &[u8]) -> u64 {
        let places = file[self.offset..].windows(size_of::<Mark>());
        let numbers = places.filter_map(|place| {
            let synced = *place.strip_prefix(&self.checkpoint)?.first_chunk()?;
            (place == self.mark(synced).as_flattened()).then(|| u64::from_be_bytes(synced))
        });
        numbers.max().unwrap_or(0)
    }

    const fn advance(&mut self, record: &JournalRecord, payload_bytes: usize, checksum: Checksum) {
        self.offset += record_bytes(payload_bytes);
        self.checksum = checksum;
        if let JournalRecord::Entries(entries) = record {
            self.entries += entries.len();
        }
    }
}

const fn record_bytes(payload_bytes: usize) -> usize {
    size_of::<Mark>() + LENGTH_BYTES + payload_bytes + size_of::<Checksum>()
}

/// The payload and the checksum of the first record in `bytes`, if it follows `previous`.
fn split_record(bytes: &[u8], previous: Checksum) -> Option<(&[u8], Checksum)> {
    let (length, rest) = bytes
        .get(size_of::<Mark>()..)?
        .split_first_chunk::<LENGTH_BYTES>()?;
    let (payload, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    let checksum = checksum_of(previous, payload);
    rest.starts_with(&checksum).then_some((payload, checksum))
}

fn checksum_of(previous: Checksum, payload: &[u8]) -> Checksum {
    let hash = blake3::Hasher::new()
        .update(&previous)
        .update(payload)
        .finalize();
    *hash.as_bytes().first_chunk().expect("it has 32 bytes")
}
