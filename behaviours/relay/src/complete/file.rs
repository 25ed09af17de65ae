//! Files: streams of a complete flow that every member receives whole, at its own pace.
//!
//! The ring holds a file from its first frame, with the payloads in a spool on disk, until
//! `keep_s` after its last request. Members fetch its frames as pieces from their partners. The
//! tree carries the acknowledgements, and a [`FileNote`] that tells each child of the file.
//!
//! A member without room on disk keeps [`MEMORY_BYTES`], and a source without room waits for the
//! slowest receiver. A file of unknown length is kept like any other stream.

mod note;
mod pieces;
mod retention;
mod source;
mod spool;

use std::time::Duration;

use opus_core::Time;

pub(super) use self::spool::Spools;
pub(crate) use self::{note::FileNote, pieces::PieceWrite};
use super::{Complete, Role};
use crate::{
    context::Ctx,
    flow::FlowId,
    peer::PeerIndex,
    segments::{incarnation, incarnation_start},
    sink::start::Since,
};

/// The part of a file that a node without room on disk keeps.
const MEMORY_BYTES: usize = 32 << 20;
/// A shorter file follows the tree, which is done before partners could be found.
const PIECES_FROM_BYTES: u64 = 1 << 20;
/// Maximum span of a ring with a file: 32 GiB of full frames.
pub(super) const SLOTS_MAX: usize = 1 << 19;
/// Minimum patience with an attached child. Its digests wait behind the pieces that it serves.
const PATIENCE_MIN: Duration = Duration::from_secs(15);

/// The state of a flow's latest file, for the node's programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStatus {
    /// Sequence number of its first frame.
    pub first: u64,
    /// Its length, if the source has stated it.
    pub bytes: Option<u64>,
    /// Payload that has reached this node, in any order.
    pub fetched_bytes: u64,
    /// Whether a new sink would get it. That ends when all receivers have it.
    pub is_open: bool,
    /// Whether it is too long for the memory, and does not fit the disk.
    pub lacks_room: bool,
}

/// A flow's latest file.
#[derive(Debug)]
pub(super) struct SharedFile {
    first: u64,
    bytes: Option<u64>,
    /// One past its last frame, once that is known.
    end: Option<u64>,
    /// The source has dropped the frames before this one.
    floor: u64,
    began: Time,
    /// When all receivers had it, or its source stopped.
    closed: Option<Time>,
    /// When a neighbour last got a frame of it.
    requested: Time,
    /// Whether later frames have displaced it, or its time has run out.
    is_retired: bool,
    fetched_bytes: u64,
    /// The position at the last tick, and since when it has not moved.
    progress: (u64, Time),
}

impl SharedFile {
    const fn new(now: Time, first: u64, bytes: Option<u64>) -> Self {
        Self {
            first,
            bytes,
            end: None,
            floor: first,
            began: now,
            closed: None,
            requested: now,
            is_retired: false,
            fetched_bytes: 0,
            progress: (0, now),
        }
    }

    fn is_pieces(&self) -> bool {
        self.bytes.is_none_or(|bytes| bytes >= PIECES_FROM_BYTES)
    }

    /// Whether all its frames stay available.
    const fn is_kept(&self) -> bool {
        self.bytes.is_some() && !self.is_retired
    }

    fn contains(&self, seq: u64) -> bool {
        seq >= self.first
            && incarnation(seq) == incarnation(self.first)
            && self.end.is_none_or(|end| seq < end)
    }
}

impl Complete {
    /// Handles the note of the neighbour `from`. Returns whether it tells of a new file.
    pub(crate) fn on_file_note(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        note: &FileNote,
    ) -> bool {
        let now = ctx.now;
        if self.role == Role::Source || !self.upstreams.iter().any(|up| up.peer == from) {
            return false;
        }

        // A former parent may have stated a file that never comes.
        let replaces = |file: &SharedFile| {
            note.first > file.first || (note.first < file.first && file.fetched_bytes == 0)
        };
        let lacks_frames = note.end.is_none_or(|end| self.ring.position() < Some(end));
        let is_current = note
            .closed_for
            .is_none_or(|age| age <= ctx.policy.keep_for());
        let is_new = self.file.as_deref().is_none_or(replaces) && (is_current || lacks_frames);
        if is_new {
            let mut file = SharedFile::new(now, note.first, note.bytes);
            file.began = before(now, note.age);
            self.replace_file(ctx, file);
        }

        let Some(file) = self.file.as_mut().filter(|file| file.first == note.first) else {
            return false;
        };
        let is_closing = file.closed.is_none() && note.closed_for.is_some();
        file.end = file.end.or(note.end);
        file.floor = file.floor.max(note.floor);
        file.closed = file.closed.or(note.closed_for.map(|age| before(now, age)));

        if is_new || is_closing {
            self.queue_tops(ctx);
        }
        is_new
    }

    pub(crate) fn file_status(&self) -> Option<(FlowId, FileStatus)> {
        let file = self.file.as_ref()?;
        let is_long = file.bytes.is_some_and(|bytes| bytes > MEMORY_BYTES as u64);
        let has_begun = file.fetched_bytes > 0 || self.role == Role::Source;
        let status = FileStatus {
            first: file.first,
            bytes: file.bytes,
            fetched_bytes: file.fetched_bytes.min(file.bytes.unwrap_or(u64::MAX)),
            is_open: file.closed.is_none(),
            lacks_room: is_long && has_begun && file.is_kept() && !self.has_room(),
        };
        Some((self.name.id, status))
    }

    /// Whether the flow takes part in the overlay's crowd.
    pub(crate) fn has_pieces(&self) -> bool {
        self.file.as_deref().is_some_and(SharedFile::is_pieces) || self.has_held_pieces()
    }

    /// Whether further partners would speed up a file.
    pub(crate) fn needs_partners(&self) -> bool {
        let file = self.file.as_ref().filter(|file| file.is_pieces());
        file.is_some_and(|file| match self.role {
            Role::Source => file.closed.is_none(),
            Role::Relay | Role::Former | Role::Origin => !file.is_retired && self.lacks_file(file),
        })
    }

    /// The patience that an attached child gets at least.
    pub(super) fn patience_min(&self) -> Duration {
        let file = self
            .file
            .as_ref()
            .filter(|file| file.is_pieces() && file.closed.is_none());
        file.map_or(Duration::ZERO, |_| PATIENCE_MIN)
    }

    /// The first frame of the kept file, if frame `seq` belongs to it. Partners can supply such a
    /// frame, whatever the tree holds.
    pub(super) fn file_of(&self, seq: u64) -> Option<u64> {
        let file = self
            .file
            .as_ref()
            .filter(|file| file.is_kept() && file.is_pieces())?;
        file.contains(seq).then_some(file.first)
    }

    /// Lets the sinks that attached before the file's end start with its first frame.
    pub(super) fn start_file_sinks(&mut self, ctx: &mut Ctx<'_>) {
        let Some(file) = self.file.as_ref().filter(|file| file.is_kept()) else {
            return;
        };
        let (now, first, began, closed) = (ctx.now, file.first, file.began, file.closed);
        let is_owed = |since: &Since| closed.is_none_or(|at| since.includes(now, now.since(at)));

        let mut is_needed = false;
        for cursor in self
            .cursors
            .iter_mut()
            .filter(|cursor| cursor.seek.is_some())
        {
            let Some(since) = cursor.since.filter(is_owed) else {
                continue;
            };

            is_needed = true;
            if since.includes(now, now.since(began)) && first > incarnation_start(first) {
                // It may be owed earlier streams too.
                cursor
                    .seek
                    .iter_mut()
                    .for_each(|seek| seek.limit_edge(first));
                cursor.next = Some(cursor.next.map_or(first, |next| next.min(first)));
            } else {
                cursor.start_at(first);
            }
        }

        if is_needed && self.rewind(ctx, first) {
            self.sync_crowd(ctx);
        }
    }

    /// Records that a later incarnation, a later source or the source's own stop has ended the file.
    pub(super) fn close_file(&mut self, now: Time, end: Option<u64>) {
        if let Some(file) = &mut self.file {
            file.end = file.end.or(end.filter(|&end| end >= file.first));
            file.closed.get_or_insert(now);
        }
    }

    /// Records frame `seq` with `bytes` of payload, be it a piece or not.
    pub(super) fn on_file_frame(
        &mut self,
        ctx: &mut Ctx<'_>,
        seq: u64,
        bytes: usize,
        is_last: bool,
    ) {
        let Some(file) = self.file.as_mut().filter(|file| seq >= file.first) else {
            return;
        };

        if file.contains(seq) {
            file.fetched_bytes += bytes as u64;
            file.end = file.end.or(is_last.then_some(seq + 1));
        } else {
            file.is_retired = true;
            self.close_file(ctx.now, None);
        }
    }

    /// Closes the file once all receivers have it.
    pub(super) fn review_file(&mut self, ctx: &mut Ctx<'_>) {
        let file = self.file.as_ref().filter(|file| file.closed.is_none());
        if file
            .and_then(|file| file.end)
            .is_some_and(|end| end <= self.stable + 1)
        {
            self.close_file(ctx.now, None);
            self.queue_tops(ctx);
        }
    }

    fn replace_file(&mut self, ctx: &mut Ctx<'_>, file: SharedFile) {
        self.file = Some(Box::new(file));
        self.spools.end_writing();
        self.evict_stable(ctx);
        self.start_file_sinks(ctx);
        ctx.arm_tick();
    }

    fn lacks_file(&self, file: &SharedFile) -> bool {
        let position = self.ring.position().unwrap_or(file.first);
        position <= file.first || file.contains(position)
    }
}

fn before(now: Time, age: Duration) -> Time {
    Time(
        now.0
            .saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX)),
    )
}
