//! Moves the payloads of a file between the ring and the disk.
//!
//! A written frame stays in memory while it is among the [`CACHED_MAX`] last written or read.
//! Afterwards the ring keeps only its header.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::{
    bulk::disk::{DiskJob, DiskResult},
    complete::{Complete, ring::Storage},
    context::Ctx,
    header::{BODY_BYTES, PIECE_MAX},
    sink::LocalSink,
};

/// A file of up to this length stays in memory.
const UNSPOOLED_BYTES_MAX: u64 = 8 << 20;
/// The longest spooled file. The headers of its frames take 40 MB of memory.
const SPOOLED_BYTES_MAX: u64 = 16 << 30;
/// Written frames that stay in memory: 8 MiB.
const CACHED_MAX: usize = 128;
/// Writes in progress from which the node takes no further frames.
const WRITES_MAX: usize = 128;
/// Maximum reads in progress. Overflow: the reader asks again when one has ended.
const READS_MAX: usize = 64;
/// Maximum spools of one flow. Overflow: the next file has no room.
const SPOOLS_MAX: usize = 4;

/// The spools of one flow, and the jobs in progress.
#[derive(Debug, Default)]
pub(in crate::complete) struct Spools {
    /// Oldest first. Earlier ones remain until their frames are acknowledged.
    all: VecDeque<Spool>,
    cached: VecDeque<u64>,
    reading: BTreeSet<u64>,
}

#[derive(Debug)]
struct Spool {
    id: u64,
    /// The first frame of its file, and one past the last one written.
    first: u64,
    end: u64,
    /// The reserved bytes that are left; `None` once it takes no more frames.
    free: Option<u64>,
    /// Writes in progress.
    writes: usize,
}

impl Spools {
    /// Lets the current spool take no more frames.
    pub(super) fn end_writing(&mut self) {
        self.all.iter_mut().for_each(|spool| spool.free = None);
    }

    fn on_write_ended(&mut self, id: u64) {
        if let Some(spool) = self.all.iter_mut().find(|spool| spool.id == id) {
            spool.writes = spool.writes.saturating_sub(1);
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.all
            .back()
            .is_some_and(|spool| spool.writes >= WRITES_MAX)
    }

    /// One past the last frame in the spools of the files before `first`.
    pub(super) fn end_before(&self, first: u64) -> u64 {
        let earlier = self.all.iter().filter(|spool| spool.first < first);
        earlier.map(|spool| spool.end).max().unwrap_or(0)
    }

    /// Deletes the ended spools that have no frame from `first` on.
    pub(super) fn delete_before(&mut self, ctx: &mut Ctx<'_>, first: u64) {
        while let Some(spool) = self
            .all
            .front()
            .filter(|spool| spool.free.is_none() && spool.end <= first)
        {
            ctx.out.disk.delete(spool.id);
            self.all.pop_front();
        }
        self.reading.retain(|&seq| seq >= first);
    }
}

impl Complete {
    /// Whether the kept file fits: on the disk, or in memory because it is short.
    pub(super) fn has_room(&self) -> bool {
        let Some(file) = self.file.as_ref().filter(|file| file.is_kept()) else {
            return false;
        };
        let spool = self
            .spools
            .all
            .back()
            .filter(|spool| spool.first == file.first);
        let is_short = file.bytes.max(Some(file.fetched_bytes)) <= Some(UNSPOOLED_BYTES_MAX);
        is_short || spool.is_some_and(|spool| spool.free.is_some())
    }

    /// Gives the kept file a spool, unless it has had one. The frames so far go there too.
    pub(super) fn reserve_spool(&mut self, ctx: &mut Ctx<'_>) {
        let Some(file) = self.file.as_ref().filter(|file| file.is_kept()) else {
            return;
        };
        let (first, bytes) = (file.first, file.bytes.unwrap_or(0));
        let has_had_one = self
            .spools
            .all
            .back()
            .is_some_and(|spool| spool.first >= first);
        let is_suitable = (UNSPOOLED_BYTES_MAX + 1..=SPOOLED_BYTES_MAX).contains(&bytes);
        if has_had_one || !is_suitable || self.spools.all.len() >= SPOOLS_MAX {
            return;
        }

        // Headers and signatures add under 1 % to frames of 32 KiB or more.
        let reserved = bytes + bytes / 100 + PIECE_MAX as u64;
        if let Some(id) = ctx.out.disk.reserve(self.name.at, reserved) {
            self.spools.all.push_back(Spool {
                id,
                first,
                end: first,
                free: Some(reserved),
                writes: 0,
            });
            for seq in self.ring.held_from(first).collect::<Vec<_>>() {
                self.write_to_spool(ctx, seq);
            }
        }
    }

    /// Writes frame `seq` to the disk, if it belongs to the kept file and there is room.
    pub(in crate::complete) fn spool(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        if self.file_of(seq).is_some() {
            self.reserve_spool(ctx);
            self.write_to_spool(ctx, seq);
        }
    }

    /// Starts to read frame `seq`, unless it is in memory.
    pub(crate) fn load(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        let spool = self.spools.all.iter().rfind(|spool| spool.first <= seq);
        let is_on_disk = self.ring.get(seq).is_some_and(|entry| !entry.is_resident());
        if let Some(spool) = spool.filter(|_| is_on_disk && self.spools.reading.len() < READS_MAX)
            && self.spools.reading.insert(seq)
        {
            ctx.out.disk.jobs.push_back(DiskJob::Read {
                spool: spool.id,
                seq,
            });
        }
    }

    pub(crate) fn on_disk(
        &mut self,
        ctx: &mut Ctx<'_>,
        result: DiskResult,
        sinks: &mut [LocalSink],
    ) {
        match result {
            DiskResult::Written { spool, seq } => {
                self.spools.on_write_ended(spool);
                if self
                    .ring
                    .get(seq)
                    .is_some_and(|entry| entry.storage == Storage::Writing)
                {
                    self.cache(seq, None);
                }
            }
            DiskResult::WriteFailed { spool, seq } => {
                self.spools.on_write_ended(spool);
                self.spools.end_writing();
                if self
                    .ring
                    .get(seq)
                    .is_some_and(|entry| entry.storage == Storage::Writing)
                {
                    self.ring.set_storage(seq, Storage::Memory, None);
                }
            }
            DiskResult::Read { seq, bytes, .. } => self.on_read(ctx, seq, bytes),
        }

        self.distribute(ctx, sinks);
        self.evict_stable(ctx);
        self.review_file_window(ctx);
    }

    fn write_to_spool(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        let entry = self
            .ring
            .get(seq)
            .filter(|entry| entry.storage == Storage::Memory);
        let (Some(entry), Some(spool)) = (entry, self.spools.all.back_mut()) else {
            return;
        };

        let bytes = entry.frame.clone();
        spool.free = spool
            .free
            .and_then(|free| free.checked_sub(bytes.len() as u64));
        if spool.free.is_some() {
            spool.end = spool.end.max(seq + 1);
            spool.writes += 1;
            self.ring.set_storage(seq, Storage::Writing, None);
            ctx.out.disk.jobs.push_back(DiskJob::Write {
                spool: spool.id,
                seq,
                bytes,
            });
        }
    }

    /// A damaged frame is fetched again. At the source it is lost, with all before it.
    fn on_read(&mut self, ctx: &mut Ctx<'_>, seq: u64, bytes: Option<Bytes>) {
        self.spools.reading.remove(&seq);
        let Some(entry) = self.ring.get(seq).filter(|entry| !entry.is_resident()) else {
            return;
        };

        let is_intact =
            |bytes: &Bytes| bytes.len() == entry.bytes() && bytes.starts_with(&entry.frame);
        if let Some(bytes) = bytes.filter(is_intact) {
            return self.cache(seq, Some(bytes));
        }

        self.spools.end_writing();
        if self.is_source() || Some(seq) < self.ring.current_first() {
            self.ring.drop_before(seq + 1);
        } else {
            self.ring.remove(seq);
            if let Some(crowd) = ctx.crowd() {
                crowd.forget(self.name.tag, &(seq..seq + 1));
            }
        }
    }

    fn cache(&mut self, seq: u64, frame: Option<Bytes>) {
        self.ring.set_storage(seq, Storage::Cached, frame);
        self.spools.cached.push_back(seq);

        if self.spools.cached.len() > CACHED_MAX
            && let Some(oldest) = self.spools.cached.pop_front()
            && let Some(entry) = self
                .ring
                .get(oldest)
                .filter(|entry| entry.storage == Storage::Cached)
        {
            let bytes = u32::try_from(entry.frame.len()).expect("pieces are limited");
            let header = Bytes::copy_from_slice(&entry.frame[..BODY_BYTES]);
            self.ring
                .set_storage(oldest, Storage::Disk { bytes }, Some(header));
        }
    }
}
