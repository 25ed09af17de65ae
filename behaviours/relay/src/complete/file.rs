//! Files: streams of a complete flow that every member receives whole, at its own pace.
//!
//! The ring holds a file from its first frame, with the payloads in a spool on disk, until
//! `keep_s` after its last request. Members fetch its frames as pieces from their partners. The
//! tree carries the acknowledgements, and a [`FileNote`] that tells each child of the file.
//!
//! A member without room on disk keeps [`MEMORY_BYTES`], and a source without room waits for the
//! slowest receiver.
//!
//! `state` and `disk` keep the files. This file connects them to the ring and the crowd.

mod disk;
mod note;
mod spool;
mod state;

use std::{ops::Range, time::Duration};

use bytes::{Bytes, BytesMut};
use opus_core::Time;

pub(crate) use self::note::FileNote;
pub(super) use self::state::{FlowFiles, SLOTS_MAX, SendTime};
use self::state::{MEMORY_BYTES, SharedFile, depends_on_this};
use super::{
    Complete, Role,
    downstream::SyncState,
    ring::{Inserted, RingEntry, Storage},
};
use crate::{
    bulk::{
        disk::DiskResult,
        piece::{self, SEQ_END},
    },
    command::{Event, FrameResult},
    context::Ctx,
    flow::FlowId,
    header::{
        BODY_BYTES, DelayBound, FLAG_LAST, Header, Hop, LEFT_UNIT_US, PAYLOAD_MAX, PIECE_MAX,
        is_piece, rewrite,
    },
    peer::PeerIndex,
    policy::Behind,
    sealing,
    segments::incarnation,
    sink::LocalSink,
};

/// A node requests pieces up to this far beyond its position, as long as its memory allows.
const AHEAD: Range<usize> = 32..MEMORY_BYTES / PAYLOAD_MAX;
/// A piece keeps this hop limit, which no partner can lower, in case the tree must push it.
const HOPS_MIN: u8 = 64;
/// Pieces that may wait for a partner: 4 MiB, which bridges the pauses of the sending program.
const UNDEALT_MAX: usize = 64;
/// Bytes by which a source without room may lead the slowest receiver.
const LEAD_BYTES: usize = MEMORY_BYTES / 4 * 3;

/// The state of a flow's latest file, for the node's programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStatus {
    /// Sequence number of its first frame.
    pub first: u64,
    /// Its declared length.
    pub bytes: u64,
    /// Payload that has reached this node, in any order.
    pub fetched_bytes: u64,
    /// Whether a new sink would get it. That ends when all receivers have it.
    pub is_open: bool,
    /// Whether it is too long for the memory, and does not fit the disk.
    pub lacks_room: bool,
    /// At the source: whether frames were lost on the disk before all receivers had the file.
    pub is_unreadable: bool,
}

/// The outcome of an attempt to write a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PieceWrite {
    Written {
        /// The size of its content.
        bytes: usize,
        /// The end of its usefulness.
        expires: Time,
    },
    /// It is being read from the disk.
    Loading,
    /// This node cannot send it.
    Gone,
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
        let is_new =
            self.files.latest.as_deref().is_none_or(replaces) && (is_current || lacks_frames);
        if is_new {
            let mut file = SharedFile::new(now, note.first, note.bytes);
            file.began = before(now, note.age);
            // The replacement starts the sinks, and a closed file is not owed to later ones.
            file.closed = note.closed_for.map(|age| before(now, age));
            file.previous = note
                .previous_age
                .map(|earlier| SendTime { at: now, earlier });
            self.replace_file(ctx, file);
        }

        let Some(file) = self
            .files
            .latest
            .as_mut()
            .filter(|file| file.first == note.first)
        else {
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
        let file = self.files.latest.as_ref()?;
        let is_long = file.bytes > MEMORY_BYTES as u64;
        let has_begun = file.fetched_bytes > 0 || self.role == Role::Source;
        let has_room = self.files.has_room() || self.files.spools.is_needless;
        let status = FileStatus {
            first: file.first,
            bytes: file.bytes,
            fetched_bytes: file.fetched_bytes.min(file.bytes),
            is_open: file.closed.is_none(),
            lacks_room: is_long && has_begun && file.is_kept() && !has_room,
            is_unreadable: file.is_unreadable && file.is_kept(),
        };
        Some((self.name.id, status))
    }

    /// Whether the flow takes part in the overlay's crowd.
    pub(crate) fn has_pieces(&self) -> bool {
        self.files
            .latest
            .as_deref()
            .is_some_and(SharedFile::is_pieces)
            || self.files.has_held_pieces(&self.ring)
    }

    /// Whether further partners would speed up a file.
    pub(crate) fn needs_partners(&self) -> bool {
        let file = self.files.latest.as_ref().filter(|file| file.is_pieces());
        file.is_some_and(|file| match self.role {
            Role::Source => file.closed.is_none(),
            Role::Relay | Role::Former | Role::Origin => !file.is_retired && self.lacks_file(file),
        })
    }

    /// Closes the file once all receivers have it.
    pub(super) fn review_file(&mut self, ctx: &mut Ctx<'_>) {
        let file = self
            .files
            .latest
            .as_ref()
            .filter(|file| file.closed.is_none());
        if file
            .and_then(|file| file.end)
            .is_some_and(|end| end <= self.stable + 1)
        {
            self.files.close_file(ctx.now, None);
            self.queue_tops(ctx);
        }
    }

    /// Handles a verified piece that the crowd lacks.
    pub(crate) fn on_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        frame: Bytes,
        transit: Duration,
        sinks: &mut [LocalSink],
    ) -> FrameResult {
        let (now, link) = (ctx.now, ctx.peers.get(from));
        let (from, content_bytes) = (link.id, piece::content(&frame).len());
        let trailer = ctx.policy.trailer_bytes() + sealing::added_bytes(&frame);
        let Some(bytes) = content_bytes.checked_sub(trailer) else {
            return FrameResult::Dropped;
        };

        let units = u32::try_from(transit.as_micros() / u128::from(LEFT_UNIT_US));
        let entry = RingEntry {
            delay_bound: DelayBound::after_link(&frame, link.delay.one_way),
            frame,
            arrived: now,
            left: header.left.saturating_sub(units.unwrap_or(u32::MAX)),
            hop_limit: header.hop_limit.saturating_sub(1).max(HOPS_MIN),
            repaired: false,
            authentic: true,
            is_slice: bytes < PAYLOAD_MAX / 2,
            storage: Storage::Memory,
        };

        // The piece proves that the source has got this far.
        if let Some(next) = self.skips_to().filter(|&next| next <= header.seq) {
            self.skip_to(ctx, next);
        }
        if bytes > PAYLOAD_MAX || !self.insert_piece(ctx, header.seq, entry) {
            return FrameResult::Dropped;
        }

        self.stats.bytes += bytes as u64;
        self.stats.frames += 1;
        self.files
            .on_file_frame(ctx, header.seq, bytes, header.flags & FLAG_LAST != 0);
        self.files.spool(&mut self.ring, ctx, header.seq);
        if let Some(crowd) = ctx.crowd() {
            crowd.on_piece(
                now,
                Some(from),
                self.files.stored(now, header.seq, content_bytes),
            );
        }

        self.distribute(ctx, sinks);
        self.evict_stable(ctx);
        self.digest_if_due(ctx);
        FrameResult::Accepted
    }

    /// Writes the piece `seq` for the partner `peer`.
    pub(crate) fn write_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        seq: u64,
        out: &mut BytesMut,
    ) -> PieceWrite {
        let Some(entry) = self.ring.get(seq).filter(|entry| is_piece(&entry.frame)) else {
            return PieceWrite::Gone;
        };
        if !entry.is_resident() {
            return PieceWrite::Loading;
        }

        let hop = Hop {
            seq: ctx.peers.get_mut(peer).sender.next_hop(),
            clock_us: ctx.now.0,
            left: entry.left(ctx.now),
            limit: entry.hop_limit,
            flags: entry.delay_bound.hop_flags(),
        };
        out.extend_from_slice(&rewrite(&entry.frame, hop));
        out.extend_from_slice(&entry.frame[BODY_BYTES..]);

        let bytes = piece::content(&entry.frame).len();
        self.stats.copies += 1;
        self.files.on_file_requested(self.role, ctx);
        PieceWrite::Written {
            bytes,
            expires: ctx.now,
        }
    }

    /// Tells the crowd which pieces the ring has dropped, and which it needs next.
    pub(crate) fn sync_crowd(&mut self, ctx: &mut Ctx<'_>) {
        if !self.has_pieces() {
            return;
        }
        self.open_for_file(ctx);

        let (now, tag, wanted) = (ctx.now, self.name.tag, self.wanted(ctx));
        let (Some(crowd), Some(first)) = (ctx.crowd(), self.ring.current_first()) else {
            return;
        };
        if !crowd.has_flow(tag) {
            crowd.open_flow(now, tag, self.name.id.source);
            self.files.crowd_first = 0;
            for seq in self.ring.held_from(first) {
                crowd.on_unservable(self.files.piece_id(seq));
            }
        }

        if std::mem::replace(&mut self.files.crowd_first, first) < first {
            crowd.forget(tag, &(0..first));
        }
        if let Some(wanted) = wanted {
            crowd.want(now, tag, wanted);
        }
    }

    /// Evicts the frames of earlier files up to `acked`, and those of the kept one that exceed the
    /// memory.
    pub(super) fn evict_files(&mut self, ctx: &mut Ctx<'_>, acked: u64) {
        let kept_from = self.files.kept_from();
        let spooled_end = self.files.spools.end_before(kept_from);
        self.ring
            .drop_before(spooled_end.min(acked.saturating_add(1)));

        if !self.files.has_room() {
            let limit = MEMORY_BYTES.min(ctx.keep_share.max(MEMORY_BYTES / 8));
            let needed = match (self.role, ctx.policy.behind) {
                (Role::Source, Behind::Skip) => self.ring.position().unwrap_or(0),
                (Role::Source, Behind::Wait) => acked.saturating_add(1),
                (Role::Relay | Role::Former | Role::Origin, _) => self.needed_here(ctx),
            };
            while self.ring.bytes() > limit
                && kept_from < u64::MAX
                && self.ring.first().is_some_and(|first| first < needed)
                && self.ring.pop_front()
            {}
        }

        let first = self.ring.first().unwrap_or(0);
        if let Some(file) = self
            .files
            .latest
            .as_mut()
            .filter(|_| self.role == Role::Source)
        {
            file.floor = file.floor.max(first);
        }
        self.files.spools.delete_before(ctx, first);
    }

    /// Retires the file when its time has run out, and forgets it with its last frame. Returns
    /// whether another tick is needed.
    pub(super) fn tick_file(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.files.latest.is_none() && self.files.last_piece == 0 {
            return false;
        }
        // No piece arrives while a paused sink fills the window.
        self.files.spools.has_several_readers = self.cursors.len() + self.links.len() > 1;
        if self.files.spools.is_needless {
            self.files.reserve_spool(&mut self.ring, ctx);
        }
        self.files.review_loss(&self.ring, ctx);
        self.review_file(ctx);

        if let Some(file) = self
            .files
            .latest
            .as_deref()
            .filter(|file| self.files.has_expired(&self.cursors, ctx, file))
        {
            let is_gone = file.is_retired && !self.files.has_held_pieces(&self.ring);
            self.files.spools.end_writing();
            self.files
                .latest
                .iter_mut()
                .for_each(|file| file.is_retired = true);
            self.files.latest.take_if(|_| is_gone);
        }
        self.evict_stable(ctx);

        if !self.has_pieces() {
            self.files.leave_crowd(ctx);
        }
        self.files.latest.is_some() || self.files.last_piece > 0
    }

    /// See [`crate::Forward::begin_file`].
    pub(crate) fn begin_file(&mut self, ctx: &mut Ctx<'_>, bytes: u64) {
        let first = self.ring.position().filter(|&first| first < SEQ_END);
        let Some(first) = first.filter(|_| self.role == Role::Source && ctx.config.keys.can_sign())
        else {
            return;
        };

        let (mut file, earlier) = (SharedFile::new(ctx.now, first, bytes), Duration::ZERO);
        file.previous = self.window.last_sent.map(|at| SendTime { at, earlier });
        self.await_receivers(0, ctx.now);
        self.replace_file(ctx, file);
        self.files.reserve_spool(&mut self.ring, ctx);
        self.queue_tops(ctx);
    }

    /// The number of full frames of a kept file that the source takes now.
    pub(super) fn file_allowance(&self, ctx: &Ctx<'_>) -> usize {
        let crowd = ctx.partners.as_ref().map(|partners| &partners.crowd);
        let undealt = crowd.map_or(0, |crowd| crowd.undealt(self.name.tag));
        let window = ctx.config.complete.window_bytes / PIECE_MAX;
        let by_tree = window.saturating_sub(self.ring.outstanding(self.stable));
        let by_demand = UNDEALT_MAX.saturating_sub(undealt).max(by_tree);

        let by_storage = if self.files.has_room() {
            if self.files.spools.is_behind() {
                0
            } else {
                usize::MAX
            }
        } else if ctx.policy.behind == Behind::Skip {
            usize::MAX
        } else {
            let lead = LEAD_BYTES.min(ctx.keep_share.max(MEMORY_BYTES / 8) / 4 * 3);
            lead.saturating_sub(self.window.bytes) / PIECE_MAX
        };
        let by_opening = self.window.opening.allowance(ctx.now) / PIECE_MAX;
        by_demand.min(by_storage).min(by_opening)
    }

    /// Stops dealing the pieces that all receivers have.
    pub(super) fn on_file_stable(&mut self, ctx: &mut Ctx<'_>) {
        self.review_file(ctx);
        if let Some(crowd) = ctx.crowd() {
            crowd.on_stable(self.name.tag, self.stable + 1);
        }
    }

    /// Wakes the blocked source of a kept file once it can send a good part of its allowance.
    pub(crate) fn review_file_window(&mut self, ctx: &mut Ctx<'_>) {
        if self.window.blocked
            && self.files.sends_ahead(self.role)
            && self.file_allowance(ctx) >= UNDEALT_MAX / 8
        {
            self.window.blocked = false;
            let overlay = self.name.id.overlay;
            ctx.out.emit(Event::WindowOpen { overlay });
        }
    }

    /// Starts to read frame `seq`, unless it is in memory.
    pub(crate) fn load(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        self.files.start_read(&self.ring, ctx, seq);
    }

    pub(crate) fn on_disk(
        &mut self,
        ctx: &mut Ctx<'_>,
        result: DiskResult,
        sinks: &mut [LocalSink],
    ) {
        self.files
            .on_job_ended(&mut self.ring, self.role, ctx, result);

        self.distribute(ctx, sinks);
        self.evict_stable(ctx);
        self.review_file_window(ctx);
    }

    fn insert_piece(&mut self, ctx: &mut Ctx<'_>, seq: u64, entry: RingEntry) -> bool {
        let inserted = self.ring.insert(seq, entry, SLOTS_MAX);
        if matches!(inserted, Inserted::Duplicate | Inserted::Beyond) {
            return false;
        }

        if inserted == Inserted::Filled {
            self.ring.clear_repaired(seq);
            self.links
                .iter_mut()
                .for_each(|link| link.window.on_filled(seq));
        }
        self.files.last_piece = self.files.last_piece.max(seq);
        self.files.is_piece_lost &= Some(seq + 1) > self.ring.position();
        ctx.arm_tick();
        true
    }

    /// Sets the first position of a flow that no parent will push a frame.
    fn open_for_file(&mut self, ctx: &mut Ctx<'_>) {
        let offered = self
            .upstreams
            .iter()
            .find_map(|up| up.start.filter(|_| up.confirmed));
        let Some(offered) = offered.filter(|_| self.ring.position().is_none()) else {
            return;
        };

        // The offer may predate our request. A start in an earlier incarnation counts too: the
        // parent then names the frame that follows it.
        let requested = self.requested_start();
        self.open(offered.min(requested.unwrap_or(offered)));
        self.queue_tops(ctx);
        self.queue_digests(ctx);
    }

    /// The range of pieces to request; `None` while the disk is behind.
    fn wanted(&self, ctx: &Ctx<'_>) -> Option<Range<u64>> {
        let start = self.skips_to().or(self.ring.position())?;
        if self.role == Role::Source {
            return Some(start..start);
        }
        if self.files.spools.is_behind() {
            return None;
        }

        let end = if self.files.has_room() || Some(start) != self.ring.position() {
            start + AHEAD.end as u64
        } else {
            let ahead = (ctx.keep_share / PAYLOAD_MAX).clamp(AHEAD.start, AHEAD.end);
            self.needed_here(ctx).min(start) + ahead as u64
        };

        // Beyond the latest file, frames come down the tree.
        let known_end =
            self.files
                .latest
                .as_ref()
                .map_or(Some(self.files.last_piece + 1), |file| {
                    let is_same = incarnation(start) == incarnation(file.first);
                    file.end
                        .filter(|_| is_same)
                        .or((!file.is_pieces()).then_some(file.first))
                });
        Some(start..end.min(known_end.unwrap_or(u64::MAX)).max(start))
    }

    /// The frame with which the flow continues, if neither parent nor partners have the next one.
    fn skips_to(&self) -> Option<u64> {
        self.resumes_after(None)
    }

    /// The first frame that a local sink needs, or a child without another supplier.
    fn needed_here(&self, ctx: &Ctx<'_>) -> u64 {
        let (Some(first), Some(position)) = (self.ring.first(), self.ring.position()) else {
            return 0;
        };

        let sinks = self
            .cursors
            .iter()
            .map(|cursor| cursor.acked.saturating_add(1).max(first));
        let children = self.links.iter().filter(|link| {
            let may_depend = link.sync == SyncState::New || depends_on_this(ctx, link);
            link.peer().is_some() && !link.is_left_behind() && may_depend
        });
        let children = children.map(|link| {
            link.reported
                .position
                .or(link.start)
                .unwrap_or(first)
                .max(first)
        });
        sinks.chain(children).fold(position, u64::min)
    }

    fn replace_file(&mut self, ctx: &mut Ctx<'_>, file: SharedFile) {
        self.files.latest = Some(Box::new(file));
        self.files.spools.is_needless = false;
        self.files.spools.end_writing();
        // First, because the eviction may open the flow, at the start that its sinks request.
        self.start_file_sinks(ctx);
        self.evict_stable(ctx);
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
