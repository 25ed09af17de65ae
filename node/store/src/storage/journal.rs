//! The appended file that makes changes durable between two checkpoints of the database.
//!
//! It has two *sides*, which take turns block by block. One receives records while a checkpoint
//! saves those of the other.
//!
//! A record has a mark, a length of four bytes, its CBOR, and a checksum. Each checksum covers the
//! one before it, and the first covers the side's start. So a side is reused without being emptied,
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

use super::{damaged, io_error, newer_release};
use crate::{
    environment::lock,
    raft::{CopyId, EntryForm, LogIdForm, VoteForm},
};

/// The file grows by whole blocks, since a sync of a new length takes longer. It is one byte
/// longer, so that a cut shows.
const BLOCK_BYTES: usize = 64 << 10;
/// Far more than two sides with all the entries that a copy accepts before it applies them.
const FILE_BYTES_MAX: usize = 512 << 20;

const LENGTH_BYTES: usize = size_of::<u32>();

type Checksum = [u8; 8];
/// A checksum of the copy's id, the number of the last durable record, and their checksum.
type Mark = [Checksum; 3];

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum JournalRecord {
    #[serde(rename = "e")]
    Entries(Vec<EntryForm>),
    /// The entries up to this index are committed, and were applied.
    #[serde(rename = "a")]
    Applied(u64),
    #[serde(rename = "v")]
    Vote(VoteForm),
    /// The log ends with this entry.
    #[serde(rename = "t")]
    Truncated(Option<LogIdForm>),
    /// The log begins after this entry.
    #[serde(rename = "p")]
    Purged(LogIdForm),
}

pub(super) struct Journal {
    file: Box<dyn StorageBackend>,
    end: Mutex<JournalEnd>,
    /// The numbers of the last record or checkpoint that is written, and that is durable.
    written: AtomicU64,
    synced: AtomicU64,
    /// Those who wait here share the next sync. `true` after a failure, which may have lost pages.
    syncing: Mutex<bool>,
}

/// Where the records after a checkpoint are, and the number from which they count.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JournalStart {
    pub(super) copy: CopyId,
    pub(super) number: u64,
    pub(super) is_odd: bool,
}

/// The place of the next record. Its lock orders all writes of a copy.
#[derive(Default)]
pub(super) struct JournalEnd {
    start: JournalStart,
    /// Within the side.
    offset: usize,
    checksum: Checksum,
    file_bytes: usize,
    /// Whether a write has failed or the file is closed, so that no record may follow.
    pub(super) is_broken: bool,
}

/// What a journal had when it was opened.
pub(super) struct JournalContent {
    pub(super) records: Vec<JournalRecord>,
    /// The other side, if it has records that follow a checkpoint which never ended.
    pub(super) later: Option<(JournalStart, Vec<JournalRecord>)>,
    /// Whether it has lost durable records.
    pub(super) is_damaged: bool,
}

impl Journal {
    /// `is_new`: no checkpoint has had a journal yet.
    pub(super) fn open(
        file: Box<dyn StorageBackend>,
        start: JournalStart,
        is_new: bool,
    ) -> io::Result<(Self, JournalContent)> {
        if is_new {
            file.set_len(0).map_err(io_error)?;
            file.set_len(1).map_err(io_error)?;
            file.sync_data().map_err(io_error)?;
        }
        let length = usize::try_from(file.len().map_err(io_error)?).unwrap_or(usize::MAX);
        if length > FILE_BYTES_MAX {
            return Err(damaged("its journal is too long"));
        }
        let mut bytes = vec![0; length];
        file.read(0, &mut bytes).map_err(io_error)?;

        let (mut end, records, first_mark) = JournalEnd::find(start, &bytes)?;
        let mut written = start.number.saturating_add(records.len() as u64);
        let next = start.next(written);
        let (later_end, later, second_mark) = JournalEnd::find(next, &bytes)?;
        if !later.is_empty() {
            (end, written) = (later_end, written.saturating_add(later.len() as u64));
        }

        let content = JournalContent {
            records,
            later: (!later.is_empty()).then_some((next, later)),
            is_damaged: length % BLOCK_BYTES != 1 || first_mark.max(second_mark) > written,
        };
        let journal = Self {
            file,
            end: Mutex::new(end),
            written: written.into(),
            synced: start.number.into(),
            syncing: Mutex::default(),
        };
        // A process that was killed leaves its records in the system's cache.
        journal.sync()?;
        Ok((journal, content))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, JournalEnd> {
        lock(&self.end)
    }

    /// Writes `records`, without a sync.
    pub(super) fn append(&self, end: &mut JournalEnd, records: &[JournalRecord]) -> io::Result<()> {
        let (mark, mut bytes) = (end.start.mark(self.synced().to_be_bytes()), Vec::new());
        for record in records {
            let payload = codec::encode(record);
            let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
            end.checksum = checksum_of(end.checksum, &payload);
            for part in [
                mark.as_flattened(),
                &length.to_be_bytes(),
                &payload,
                &end.checksum,
            ] {
                bytes.extend_from_slice(part);
            }
        }

        let needed = 2 * (end.offset + bytes.len()).next_multiple_of(BLOCK_BYTES) + 1;
        if needed > end.file_bytes {
            self.resize(end, needed)?;
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let (block, within) = (end.offset / BLOCK_BYTES, end.offset % BLOCK_BYTES);
            let place = (2 * block + usize::from(end.start.is_odd)) * BLOCK_BYTES + within;
            let part;
            (part, rest) = rest.split_at(rest.len().min(BLOCK_BYTES - within));
            self.file.write(place as u64, part).map_err(io_error)?;
            end.offset += part.len();
        }

        let written = self.written().saturating_add(records.len() as u64);
        self.written.store(written, Ordering::Release);
        Ok(())
    }

    /// Continues at `start`. All before it must be durable.
    pub(super) fn restart(&self, end: &mut JournalEnd, start: JournalStart) {
        (end.start, end.offset, end.checksum) = (start, 0, start.checksum());
        self.synced.fetch_max(start.number, Ordering::Release);
        self.written.store(start.number, Ordering::Release);
    }

    /// Returns the file's space. A checkpoint must have saved all records.
    pub(super) fn clear(&self, end: &mut JournalEnd) -> io::Result<()> {
        self.resize(end, 1)
    }

    /// Makes all records so far durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        let needed = self.written();
        let mut has_failed = lock(&self.syncing);
        if *has_failed {
            return Err(io::Error::other("a sync of its journal has failed"));
        } else if self.synced() < needed {
            let (written, result) = (self.written(), self.file.sync_data());
            *has_failed = result.is_err();
            result.map_err(io_error)?;
            self.synced.fetch_max(written, Ordering::Release);
        }
        Ok(())
    }

    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    fn resize(&self, end: &mut JournalEnd, bytes: usize) -> io::Result<()> {
        self.file.set_len(bytes as u64).map_err(io_error)?;
        end.file_bytes = bytes;
        Ok(())
    }
}

impl JournalStart {
    /// The other side, after the record or checkpoint `number`.
    pub(super) const fn next(self, number: u64) -> Self {
        Self {
            copy: self.copy,
            number,
            is_odd: !self.is_odd,
        }
    }

    fn checksum(self) -> Checksum {
        checksum_of(self.copy.to_be_bytes(), &self.number.to_be_bytes())
    }

    fn tag(self) -> Checksum {
        checksum_of(self.copy.to_be_bytes(), &[])
    }

    fn mark(self, synced: Checksum) -> Mark {
        let tag = self.tag();
        [tag, synced, checksum_of(tag, &synced)]
    }
}

impl JournalEnd {
    pub(super) const fn start(&self) -> JournalStart {
        self.start
    }

    /// The size of the records since the start.
    pub(super) const fn bytes(&self) -> u64 {
        self.offset as u64
    }

    /// Also returns the records of that side of `file`, and the highest number in its other marks.
    fn find(start: JournalStart, file: &[u8]) -> io::Result<(Self, Vec<JournalRecord>, u64)> {
        let blocks = file.chunks(BLOCK_BYTES).skip(start.is_odd.into());
        let side = blocks.step_by(2).collect::<Vec<_>>().concat();

        let (mut rest, mut checksum, mut records) = (&side[..], start.checksum(), Vec::new());
        while let Some(payload) = take_record(&mut rest, &mut checksum) {
            records.push(cbor4ii::serde::from_slice(payload).map_err(|_| newer_release())?);
        }

        let tag = start.tag();
        let marks = rest.windows(size_of::<Mark>()).filter_map(|place| {
            let synced = *place.strip_prefix(&tag)?.first_chunk()?;
            (place == start.mark(synced).as_flattened()).then(|| u64::from_be_bytes(synced))
        });
        let end = Self {
            start,
            offset: side.len() - rest.len(),
            checksum,
            file_bytes: file.len(),
            is_broken: false,
        };
        Ok((end, records, marks.max().unwrap_or(0)))
    }
}

/// Returns the payload of the first record in `bytes`, if it follows `previous`. Advances both.
fn take_record<'a>(bytes: &mut &'a [u8], previous: &mut Checksum) -> Option<&'a [u8]> {
    let (length, rest) = bytes
        .get(size_of::<Mark>()..)?
        .split_first_chunk::<LENGTH_BYTES>()?;
    let (payload, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    let checksum = checksum_of(*previous, payload);

    (*bytes, *previous) = (rest.strip_prefix(&checksum)?, checksum);
    Some(payload)
}

fn checksum_of(previous: Checksum, payload: &[u8]) -> Checksum {
    let hash = blake3::Hasher::new()
        .update(&previous)
        .update(payload)
        .finalize();
    *hash.as_bytes().first_chunk().expect("it has 32 bytes")
}
