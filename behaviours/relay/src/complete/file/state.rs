//! What a complete flow knows about its files: the latest one, its spools and its pieces.

use std::time::Duration;

use opus_core::Time;
use opus_crowd::{PieceId, StoredPiece};

use super::spool::Spools;
use crate::{
    command::Event,
    complete::{
        Role,
        cursor::Cursor,
        downstream::Downstream,
        ring::{Ring, Storage},
    },
    context::Ctx,
    flow::FlowName,
    header::PAYLOAD_MAX,
    segments::incarnation,
};

/// The part of a file that a node without room on disk keeps.
pub(super) const MEMORY_BYTES: usize = 32 << 20;
/// A shorter file follows the tree, which is done before partners could be found.
const PIECES_FROM_BYTES: u64 = 1 << 20;
/// Maximum span of a ring with a file: 32 GiB of full frames.
pub(in crate::complete) const SLOTS_MAX: usize = 1 << 19;
/// Minimum patience with an attached child. Its digests wait behind the pieces that it serves.
const PATIENCE_MIN: Duration = Duration::from_secs(15);
/// A frame that no partner has offered for this long is lost: if the source has dropped it, and
/// otherwise.
const LOST_AFTER: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(20));
/// Minimum interval between two [`Event::FileRequested`].
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The files of one flow. Their frames are in the flow's ring.
#[derive(Debug)]
pub(in crate::complete) struct FlowFiles {
    pub(super) name: FlowName,
    /// The latest file.
    pub(in crate::complete) latest: Option<Box<SharedFile>>,
    pub(super) spools: Spools,
    /// One past the last frame that is no piece. Children cannot fetch the frames before it.
    pub(in crate::complete) pushed_end: u64,
    /// The highest piece in the ring; 0 if there is none.
    pub(in crate::complete) last_piece: u64,
    /// The crowd knows that the frames before this one are gone.
    pub(super) crowd_first: u64,
    /// Whether the wait for the piece at the position has ended.
    pub(super) is_piece_lost: bool,
}

impl FlowFiles {
    pub(in crate::complete) fn new(name: FlowName) -> Self {
        Self {
            name,
            latest: None,
            spools: Spools::default(),
            pushed_end: 0,
            last_piece: 0,
            crowd_first: 0,
            is_piece_lost: false,
        }
    }

    /// The patience that an attached child gets at least.
    pub(in crate::complete) fn patience_min(&self) -> Duration {
        let file = self
            .latest
            .as_ref()
            .filter(|file| file.is_pieces() && file.closed.is_none());
        file.map_or(Duration::ZERO, |_| PATIENCE_MIN)
    }

    /// The first frame of the kept file, if frame `seq` belongs to it. Partners can supply such a
    /// frame, whatever the tree holds.
    pub(in crate::complete) fn file_of(&self, seq: u64) -> Option<u64> {
        let file = self
            .latest
            .as_ref()
            .filter(|file| file.is_kept() && file.is_pieces())?;
        file.contains(seq).then_some(file.first)
    }

    /// Records that a later incarnation, a later source or the source's own stop has ended the
    /// file.
    pub(in crate::complete) fn close_file(&mut self, now: Time, end: Option<u64>) {
        if let Some(file) = &mut self.latest {
            file.end = file.end.or(end.filter(|&end| end >= file.first));
            file.closed.get_or_insert(now);
        }
    }

    /// Records frame `seq` with `bytes` of payload, be it a piece or not.
    pub(in crate::complete) fn on_file_frame(
        &mut self,
        ctx: &mut Ctx<'_>,
        seq: u64,
        bytes: usize,
        is_last: bool,
    ) {
        let Some(file) = self.latest.as_mut().filter(|file| seq >= file.first) else {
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

    /// Records a frame that came down the tree. Children get it the same way, and all before it.
    pub(in crate::complete) fn on_pushed(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        self.pushed_end = self.pushed_end.max(seq + 1);
        if let Some(crowd) = ctx.crowd() {
            crowd.on_unservable(self.piece_id(seq));
        }
    }

    /// Whether the ring may hold a piece.
    pub(in crate::complete) fn has_held_pieces(&self, ring: &Ring) -> bool {
        self.last_piece > 0 && ring.first() <= Some(self.last_piece)
    }

    /// Whether partners may still supply the frame at `position`, which the parent lacks.
    pub(in crate::complete) fn expects_piece(&self, position: u64) -> bool {
        self.file_of(position).is_some() && !self.is_piece_lost
    }

    /// Decides whether the next piece is lost, because no partner has offered it for long.
    pub(super) fn review_loss(&mut self, ring: &Ring, ctx: &mut Ctx<'_>) {
        let (now, position) = (ctx.now, ring.position().unwrap_or(0));
        let id = self.piece_id(position);
        let Some(file) = &mut self.latest else { return };

        let is_offered = ctx.crowd().is_some_and(|crowd| crowd.is_offered(id));
        if file.progress.0 != position || (is_offered && position >= file.floor) {
            file.progress = (position, now);
        }
        let patience = if position < file.floor {
            LOST_AFTER.0
        } else {
            LOST_AFTER.1
        };
        self.is_piece_lost = now.since(file.progress.1) >= patience;
    }

    /// Keeps the file for longer, and with it this node's place in the overlay.
    pub(in crate::complete) fn on_file_requested(&mut self, role: Role, ctx: &mut Ctx<'_>) {
        let file = self.latest.as_mut().filter(|file| file.is_kept());
        if let Some(file) = file.filter(|file| file.requested + REPORT_INTERVAL <= ctx.now) {
            file.requested = ctx.now;
            // The source has its program until the file closes. A receiver is needed until then,
            // but one that was cancelled early must not go on fetching.
            let is_nearly_whole = file.fetched_bytes >= file.bytes / 10 * 9;
            let is_needed = if role == Role::Source {
                file.closed.is_some()
            } else {
                file.closed.is_none() && file.is_pieces() && is_nearly_whole
            };
            if is_needed {
                let overlay = self.name.id.overlay;
                ctx.out.emit(Event::FileRequested { overlay });
            }
        }
    }

    pub(super) const fn stored(&self, now: Time, seq: u64, bytes: usize) -> StoredPiece {
        StoredPiece {
            id: self.piece_id(seq),
            bytes,
            published: now,
        }
    }

    pub(super) const fn piece_id(&self, seq: u64) -> PieceId {
        PieceId {
            flow: self.name.tag,
            number: seq,
        }
    }

    /// Whether the local source's next frames are pieces.
    pub(in crate::complete) fn sends_pieces(&self, role: Role) -> bool {
        self.sent_file(role).is_some_and(SharedFile::is_pieces)
    }

    /// Whether the source takes its next frames by [`Self::file_allowance`] instead of its window.
    pub(in crate::complete) fn sends_ahead(&self, role: Role) -> bool {
        self.sends_pieces(role) && self.kept_from() < u64::MAX
    }

    /// Spools and deals the piece `seq`, which the local source has just put into the ring.
    pub(in crate::complete) fn deal(
        &mut self,
        ring: &mut Ring,
        ctx: &mut Ctx<'_>,
        seq: u64,
        bytes: usize,
    ) {
        self.last_piece = seq;
        self.spool(ring, ctx, seq);

        let now = ctx.now;
        if let Some(crowd) = ctx.crowd() {
            crowd.publish(now, self.stored(now, seq, bytes), 1);
        }
    }

    /// The first frame of the kept file, before which the policy decides as in any flow.
    pub(in crate::complete) fn kept_from(&self) -> u64 {
        let file = self.latest.as_deref().filter(|file| file.is_kept());
        file.map_or(u64::MAX, |file| file.first)
    }

    /// Retires the file if the upstream neighbour has frames of a later incarnation.
    pub(in crate::complete) fn on_upstream_frames(&mut self, ctx: &Ctx<'_>, latest: u64) {
        if let Some(file) = self
            .latest
            .as_mut()
            .filter(|file| incarnation(latest) > incarnation(file.first))
        {
            file.is_retired = true;
            self.close_file(ctx.now, None);
        }
    }

    /// After a rewind without room: drops the frames far ahead, which can be fetched again.
    pub(in crate::complete) fn drop_far_ahead(&mut self, ring: &mut Ring, ctx: &mut Ctx<'_>) {
        let Some(position) = ring.position().filter(|_| !self.has_room()) else {
            return;
        };
        let end = position + (MEMORY_BYTES / PAYLOAD_MAX) as u64;
        let is_in_memory = ring
            .get(end)
            .is_none_or(|entry| entry.storage == Storage::Memory);

        if self.file_of(position).is_some() && is_in_memory {
            ring.drop_from(end);
            if let Some(crowd) = ctx.crowd() {
                crowd.forget(self.name.tag, &(end..u64::MAX));
            }
        }
    }

    /// Whether the ring must fetch frames from `needed` on again for the child `link`.
    pub(in crate::complete) fn rewinds_for(
        &self,
        ctx: &Ctx<'_>,
        link: &Downstream,
        needed: u64,
    ) -> bool {
        self.file_of(needed).is_none() || self.has_room() || depends_on_this(ctx, link)
    }

    /// Deletes the spools, and leaves the crowd.
    pub(in crate::complete) fn close_files(&mut self, ctx: &mut Ctx<'_>) {
        self.spools.end_writing();
        self.spools.delete_before(ctx, u64::MAX);
        self.leave_crowd(ctx);
    }

    pub(super) fn has_expired(&self, cursors: &[Cursor], ctx: &Ctx<'_>, file: &SharedFile) -> bool {
        let Some(closed) = file.closed else {
            return false;
        };
        let is_reading = cursors.iter().any(|cursor| file.contains(cursor.acked + 1));
        let is_fetching = file.end.is_some() && is_reading && !self.is_piece_lost;
        let until = closed.max(file.requested) + ctx.policy.keep_for();
        file.is_retired || (until <= ctx.now && !is_fetching)
    }

    pub(super) fn leave_crowd(&mut self, ctx: &mut Ctx<'_>) {
        self.last_piece = 0;
        if let Some(crowd) = ctx.crowd() {
            crowd.close_flow(self.name.tag);
        }
    }

    /// The file to which the local source's next frame belongs.
    fn sent_file(&self, role: Role) -> Option<&SharedFile> {
        let file = self.latest.as_deref().filter(|_| role == Role::Source);
        file.filter(|file| file.end.is_none() && file.closed.is_none())
    }
}

/// A flow's latest file.
#[derive(Debug)]
pub(in crate::complete) struct SharedFile {
    pub(in crate::complete) first: u64,
    pub(super) bytes: u64,
    /// One past its last frame, once that is known.
    pub(super) end: Option<u64>,
    /// The source has dropped the frames before this one.
    pub(super) floor: u64,
    pub(in crate::complete) began: Time,
    /// The source's last frame before the file, if this incarnation has sent one.
    pub(in crate::complete) previous: Option<SendTime>,
    /// When all receivers had it, or its source stopped.
    pub(in crate::complete) closed: Option<Time>,
    /// When a neighbour last got a frame of it.
    pub(super) requested: Time,
    /// Whether later frames have displaced it, or its time has run out.
    pub(super) is_retired: bool,
    /// See [`super::FileStatus::is_unreadable`].
    pub(super) is_unreadable: bool,
    pub(super) fetched_bytes: u64,
    /// The position at the last tick, and since when it has not moved.
    pub(super) progress: (u64, Time),
}

impl SharedFile {
    pub(super) const fn new(now: Time, first: u64, bytes: u64) -> Self {
        Self {
            first,
            bytes,
            end: None,
            floor: first,
            began: now,
            previous: None,
            closed: None,
            requested: now,
            is_retired: false,
            is_unreadable: false,
            fetched_bytes: 0,
            progress: (0, now),
        }
    }

    pub(in crate::complete) const fn is_pieces(&self) -> bool {
        self.bytes >= PIECES_FROM_BYTES
    }

    /// Whether all its frames stay available.
    pub(in crate::complete) const fn is_kept(&self) -> bool {
        !self.is_retired
    }

    pub(in crate::complete) fn contains(&self, seq: u64) -> bool {
        seq >= self.first
            && incarnation(seq) == incarnation(self.first)
            && self.end.is_none_or(|end| seq < end)
    }
}

/// When a frame was sent, which may be before this node started.
#[derive(Clone, Copy, Debug)]
pub(in crate::complete) struct SendTime {
    pub(super) at: Time,
    /// The frame's age at `at`.
    pub(super) earlier: Duration,
}

impl SendTime {
    pub(in crate::complete) fn age(self, now: Time) -> Duration {
        self.earlier.saturating_add(now.since(self.at))
    }
}

pub(super) fn depends_on_this(ctx: &Ctx<'_>, link: &Downstream) -> bool {
    let crowd = ctx.partners.as_ref().map(|partners| &partners.crowd);
    crowd.is_some_and(|crowd| crowd.is_dependent(link.id))
}
