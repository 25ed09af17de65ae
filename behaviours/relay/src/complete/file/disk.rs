//! Moves the payloads of a file between the ring and the disk.
//!
//! A written frame stays in memory while it is among the [`CACHED_MAX`] last written or read.
//! Afterwards the ring keeps only its header.

use bytes::Bytes;

use super::{spool::Spool, state::FlowFiles};
use crate::{
    bulk::disk::{DiskJob, DiskResult, SPOOLED_BYTES_MAX},
    complete::{
        Role,
        ring::{Ring, Storage},
    },
    context::Ctx,
    header::{BODY_BYTES, PIECE_MAX},
};

/// A file of up to this length stays in memory.
const UNSPOOLED_BYTES_MAX: u64 = 8 << 20;
/// Written frames that stay in memory: 8 MiB.
const CACHED_MAX: usize = 128;
/// Maximum reads in progress. Overflow: the reader asks again when one has ended.
const READS_MAX: usize = 64;
/// Maximum spools of one flow. Overflow: the next file has no room.
const SPOOLS_MAX: usize = 4;

impl FlowFiles {
    /// Whether the kept file fits: on the disk, or in memory because it is short.
    pub(super) fn has_room(&self) -> bool {
        let Some(file) = self.latest.as_ref().filter(|file| file.is_kept()) else {
            return false;
        };
        let spool = self
            .spools
            .all
            .back()
            .filter(|spool| spool.first == file.first);
        let is_short = file.bytes.max(file.fetched_bytes) <= UNSPOOLED_BYTES_MAX;
        is_short || spool.is_some_and(|spool| spool.free.is_some())
    }

    /// Gives the kept file a spool, unless it has had one. The frames so far go there too.
    ///
    /// A member whose only partner is the source needs none for one program, which reads as it
    /// fetches.
    pub(super) fn reserve_spool(&mut self, ring: &mut Ring, ctx: &mut Ctx<'_>) {
        let Some(file) = self.latest.as_ref().filter(|file| file.is_kept()) else {
            return;
        };
        let (first, bytes) = (file.first, file.bytes);
        let has_had_one = self
            .spools
            .all
            .back()
            .is_some_and(|spool| spool.first >= first);
        let is_suitable = (UNSPOOLED_BYTES_MAX + 1..=SPOOLED_BYTES_MAX).contains(&bytes);
        if has_had_one || !is_suitable || self.spools.all.len() >= SPOOLS_MAX {
            return;
        }

        let source = self.name.node;
        self.spools.is_needless = source != ctx.me
            && !self.spools.has_several_readers
            && ctx.crowd().is_some_and(|crowd| {
                let partners = crowd.status().partners;
                partners.iter().all(|partner| partner.peer == source)
            });
        if self.spools.is_needless {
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
            for seq in ring.held_from(first).collect::<Vec<_>>() {
                self.write_to_spool(ring, ctx, seq);
            }
        }
    }

    /// Writes frame `seq` to the disk, if it belongs to the kept file and there is room.
    pub(in crate::complete) fn spool(&mut self, ring: &mut Ring, ctx: &mut Ctx<'_>, seq: u64) {
        if self.file_of(seq).is_some() {
            self.reserve_spool(ring, ctx);
            self.write_to_spool(ring, ctx, seq);
        }
    }

    /// Starts to read frame `seq`, unless it is in memory.
    pub(super) fn start_read(&mut self, ring: &Ring, ctx: &mut Ctx<'_>, seq: u64) {
        let spool = self.spools.all.iter().rfind(|spool| spool.first <= seq);
        let is_on_disk = ring.get(seq).is_some_and(|entry| !entry.is_resident());
        if let Some(spool) = spool.filter(|_| is_on_disk && self.spools.reading.len() < READS_MAX)
            && self.spools.reading.insert(seq)
        {
            ctx.out.disk.jobs.push_back(DiskJob::Read {
                spool: spool.id,
                seq,
            });
        }
    }

    fn write_to_spool(&mut self, ring: &mut Ring, ctx: &mut Ctx<'_>, seq: u64) {
        let entry = ring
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
            ring.set_storage(seq, Storage::Writing, None);
            ctx.out.disk.jobs.push_back(DiskJob::Write {
                spool: spool.id,
                seq,
                bytes,
            });
        }
    }

    /// A damaged frame is fetched again. At the source it is lost, with all before it.
    fn on_read(
        &mut self,
        ring: &mut Ring,
        role: Role,
        ctx: &mut Ctx<'_>,
        seq: u64,
        bytes: Option<Bytes>,
    ) {
        self.spools.reading.remove(&seq);
        let Some(entry) = ring.get(seq).filter(|entry| !entry.is_resident()) else {
            return;
        };

        let is_intact =
            |bytes: &Bytes| bytes.len() == entry.bytes() && bytes.starts_with(&entry.frame);
        if let Some(bytes) = bytes.filter(is_intact) {
            return self.cache(ring, seq, Some(bytes));
        }

        self.spools.end_writing();
        if let Some(file) = &mut self.latest {
            file.is_unreadable |=
                role == Role::Source && file.closed.is_none() && file.contains(seq);
        }
        if role == Role::Source || Some(seq) < ring.current_first() {
            ring.drop_before(seq + 1);
        } else {
            ring.remove(seq);
            if let Some(crowd) = ctx.crowd() {
                crowd.forget(self.name.tag, &(seq..seq + 1));
            }
        }
    }

    fn cache(&mut self, ring: &mut Ring, seq: u64, frame: Option<Bytes>) {
        ring.set_storage(seq, Storage::Cached, frame);
        self.spools.cached.push_back(seq);

        if self.spools.cached.len() > CACHED_MAX
            && let Some(oldest) = self.spools.cached.pop_front()
            && let Some(entry) = ring
                .get(oldest)
                .filter(|entry| entry.storage == Storage::Cached)
        {
            let bytes = u32::try_from(entry.frame.len()).expect("pieces are limited");
            let header = Bytes::copy_from_slice(&entry.frame[..BODY_BYTES]);
            ring.set_storage(oldest, Storage::Disk { bytes }, Some(header));
        }
    }

    pub(super) fn on_job_ended(
        &mut self,
        ring: &mut Ring,
        role: Role,
        ctx: &mut Ctx<'_>,
        result: DiskResult,
    ) {
        match result {
            DiskResult::Written { spool, seq } => {
                self.spools.on_write_ended(spool);
                if ring
                    .get(seq)
                    .is_some_and(|entry| entry.storage == Storage::Writing)
                {
                    self.cache(ring, seq, None);
                }
            }
            DiskResult::WriteFailed { spool, seq } => {
                self.spools.on_write_ended(spool);
                self.spools.end_writing();
                if ring
                    .get(seq)
                    .is_some_and(|entry| entry.storage == Storage::Writing)
                {
                    ring.set_storage(seq, Storage::Memory, None);
                }
            }
            DiskResult::Read { seq, bytes, .. } => self.on_read(ring, role, ctx, seq, bytes),
        }
    }
}
