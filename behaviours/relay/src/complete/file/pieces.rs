//! Exchanges the frames of a file with the crowd: which are wanted, their arrival, and their
//! departure for a partner.

use std::{ops::Range, time::Duration};

use bytes::{Bytes, BytesMut};
use opus_core::Time;
use opus_crowd::{PieceId, StoredPiece};

use super::{MEMORY_BYTES, SLOTS_MAX};
use crate::{
    bulk::piece,
    command::{Event, FrameResult},
    complete::{
        Complete, Role,
        ring::{Inserted, RingEntry, Storage},
    },
    context::Ctx,
    header::{BODY_BYTES, DelayBound, FLAG_LAST, Header, Hop, LEFT_UNIT_US, PAYLOAD_MAX, rewrite},
    peer::PeerIndex,
    segments::incarnation,
    sink::LocalSink,
};

/// A node requests pieces up to this far beyond its position, as long as its memory allows.
const AHEAD: Range<usize> = 32..MEMORY_BYTES / PAYLOAD_MAX;
/// A frame that no partner has offered for this long is lost: if the source has dropped it, and
/// otherwise.
const LOST_AFTER: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(20));
/// A piece keeps this hop limit, which no partner can lower, for the released nodes below.
const HOPS_MIN: u8 = 64;
/// Minimum interval between two [`Event::FileRequested`].
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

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
        let Some(bytes) = content_bytes.checked_sub(ctx.policy.trailer_bytes()) else {
            return FrameResult::Dropped;
        };

        let units = u32::try_from(transit.as_micros() / u128::from(LEFT_UNIT_US));
        let entry = RingEntry {
            delay_bound: DelayBound::after_link(&frame, link.delay),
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
        self.on_file_frame(ctx, header.seq, bytes, header.flags & FLAG_LAST != 0);
        self.spool(ctx, header.seq);
        if let Some(crowd) = ctx.crowd() {
            crowd.on_piece(now, Some(from), self.stored(now, header.seq, content_bytes));
        }

        self.distribute(ctx, sinks);
        self.evict_stable(ctx);
        self.digest_if_due(ctx);
        FrameResult::Accepted
    }

    /// Records a frame that came down the tree. Children get it the same way, and all before it.
    pub(in crate::complete) fn on_pushed(&mut self, ctx: &mut Ctx<'_>, seq: u64) {
        self.pushed_end = self.pushed_end.max(seq + 1);
        if let Some(crowd) = ctx.crowd() {
            crowd.on_unservable(self.piece_id(seq));
        }
    }

    /// Writes the piece `seq` for the partner `peer`.
    pub(crate) fn write_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        seq: u64,
        out: &mut BytesMut,
    ) -> PieceWrite {
        let Some(entry) = self
            .ring
            .get(seq)
            .filter(|entry| piece::is_piece(&entry.frame))
        else {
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
        self.on_file_requested(ctx);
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
            self.crowd_first = 0;
            for seq in self.ring.held_from(first) {
                crowd.on_unservable(self.piece_id(seq));
            }
        }

        if std::mem::replace(&mut self.crowd_first, first) < first {
            crowd.forget(tag, &(0..first));
        }
        if let Some(wanted) = wanted {
            crowd.want(now, tag, wanted);
        }
    }

    /// Whether the ring may hold a piece.
    pub(in crate::complete) fn has_held_pieces(&self) -> bool {
        self.last_piece > 0 && self.ring.first() <= Some(self.last_piece)
    }

    /// Whether partners may still supply the frame at `position`, which the parent lacks.
    pub(in crate::complete) fn expects_piece(&self, position: u64) -> bool {
        self.file_of(position).is_some() && !self.is_piece_lost
    }

    /// Decides whether the next piece is lost, because no partner has offered it for long.
    pub(super) fn review_loss(&mut self, ctx: &mut Ctx<'_>) {
        let (now, position) = (ctx.now, self.ring.position().unwrap_or(0));
        let id = self.piece_id(position);
        let Some(file) = &mut self.file else { return };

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

    pub(super) fn insert_piece(&mut self, ctx: &mut Ctx<'_>, seq: u64, entry: RingEntry) -> bool {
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
        self.last_piece = self.last_piece.max(seq);
        self.is_piece_lost &= Some(seq + 1) > self.ring.position();
        ctx.arm_tick();
        true
    }

    /// Keeps the file for longer, and with it the source's place as the root.
    pub(in crate::complete) fn on_file_requested(&mut self, ctx: &mut Ctx<'_>) {
        let file = self.file.as_mut().filter(|file| file.is_kept());
        if let Some(file) = file.filter(|file| file.requested + REPORT_INTERVAL <= ctx.now) {
            file.requested = ctx.now;
            if file.closed.is_some() && self.role == Role::Source {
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

    /// Sets the first position of a flow that no parent will push a frame.
    fn open_for_file(&mut self, ctx: &mut Ctx<'_>) {
        let offered = self
            .upstreams
            .iter()
            .find_map(|up| up.start.filter(|_| up.confirmed));
        let Some(offered) = offered.filter(|_| self.ring.position().is_none()) else {
            return;
        };

        let requested = self.requested_start();
        let requested = requested.filter(|&start| incarnation(start) == incarnation(offered));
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
        if self.spools.is_behind() {
            return None;
        }

        let end = if self.has_room() || Some(start) != self.ring.position() {
            start + AHEAD.end as u64
        } else {
            let ahead = (ctx.keep_share / PAYLOAD_MAX).clamp(AHEAD.start, AHEAD.end);
            self.needed_here(ctx).min(start) + ahead as u64
        };

        // Beyond the latest file, frames come down the tree.
        let known_end = self
            .file
            .as_ref()
            .map_or(Some(self.last_piece + 1), |file| {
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
}
