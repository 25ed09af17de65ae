//! The source of a file: takes frames as fast as its partners do, and deals them as pieces.

use super::{MEMORY_BYTES, SharedFile};
use crate::{
    bulk::piece::SEQ_END,
    command::Event,
    complete::{Complete, Role},
    context::Ctx,
    header::PIECE_MAX,
    policy::Behind,
};

/// Pieces that may wait for a partner: 4 MiB, which bridges the pauses of the sending program.
const UNDEALT_MAX: usize = 64;
/// Bytes by which a source without room may lead the slowest receiver.
const LEAD_BYTES: usize = MEMORY_BYTES / 4 * 3;

impl Complete {
    /// See [`crate::Forward::begin_file`].
    pub(crate) fn begin_file(&mut self, ctx: &mut Ctx<'_>, bytes: Option<u64>) {
        let first = self.ring.position().filter(|&first| first < SEQ_END);
        let Some(first) = first.filter(|_| self.role == Role::Source && ctx.config.keys.can_sign())
        else {
            return;
        };

        self.replace_file(ctx, SharedFile::new(ctx.now, first, bytes));
        self.reserve_spool(ctx);
        self.queue_tops(ctx);
    }

    /// Whether the local source's next frames are pieces.
    pub(in crate::complete) fn sends_pieces(&self) -> bool {
        self.sent_file().is_some_and(SharedFile::is_pieces)
    }

    /// Whether the source takes its next frames by [`Self::file_allowance`] instead of its window.
    pub(in crate::complete) fn sends_ahead(&self) -> bool {
        self.sends_pieces() && self.kept_from() < u64::MAX
    }

    /// The number of full frames of a kept file that the source takes now.
    ///
    /// Receivers that fetch no pieces, such as released nodes, get the usual window.
    pub(in crate::complete) fn file_allowance(&self, ctx: &Ctx<'_>) -> usize {
        let crowd = ctx.partners.as_ref().map(|partners| &partners.crowd);
        let undealt = crowd.map_or(0, |crowd| crowd.undealt(self.name.tag));
        let window = ctx.config.complete.window_bytes / PIECE_MAX;
        let by_tree = window.saturating_sub(self.ring.outstanding(self.fastest_pushed()));
        let by_demand = UNDEALT_MAX.saturating_sub(undealt).max(by_tree);

        let by_storage = if self.has_room() {
            if self.spools.is_behind() {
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

    /// Spools and deals the piece `seq`, which the local source has just put into the ring.
    pub(in crate::complete) fn deal(&mut self, ctx: &mut Ctx<'_>, seq: u64, bytes: usize) {
        self.last_piece = seq;
        self.spool(ctx, seq);

        let now = ctx.now;
        if let Some(crowd) = ctx.crowd() {
            crowd.publish(now, self.stored(now, seq, bytes), 1);
        }
    }

    /// Stops dealing the pieces that all receivers have.
    pub(in crate::complete) fn on_file_stable(&mut self, ctx: &mut Ctx<'_>) {
        self.review_file(ctx);
        if let Some(crowd) = ctx.crowd() {
            crowd.on_stable(self.name.tag, self.stable + 1);
        }
    }

    /// Wakes the blocked source of a kept file once it can send a good part of its allowance.
    pub(crate) fn review_file_window(&mut self, ctx: &mut Ctx<'_>) {
        if self.window.blocked && self.sends_ahead() && self.file_allowance(ctx) >= UNDEALT_MAX / 8
        {
            self.window.blocked = false;
            let overlay = self.name.id.overlay;
            ctx.out.emit(Event::WindowOpen { overlay });
        }
    }

    /// The stable position, or the acknowledgement of a released child that is further.
    fn fastest_pushed(&self) -> u64 {
        let pushed = self.links.iter().filter(|link| !link.pulls);
        pushed.map(|link| link.ack).fold(self.stable, u64::max)
    }

    /// The file to which the local source's next frame belongs.
    fn sent_file(&self) -> Option<&SharedFile> {
        let file = self.file.as_deref().filter(|_| self.role == Role::Source);
        file.filter(|file| file.end.is_none() && file.closed.is_none())
    }
}
