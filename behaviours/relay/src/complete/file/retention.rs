//! Which frames of a file a node keeps, and for how long.

use super::{MEMORY_BYTES, SharedFile};
use crate::{
    complete::{Complete, Role, downstream::Downstream, ring::Storage},
    context::Ctx,
    header::PAYLOAD_MAX,
    policy::Behind,
    segments::incarnation,
};

impl Complete {
    /// The first frame of the kept file, before which the policy decides as in any flow.
    pub(in crate::complete) fn kept_from(&self) -> u64 {
        let file = self.file.as_deref().filter(|file| file.is_kept());
        file.map_or(u64::MAX, |file| file.first)
    }

    /// Evicts the frames of earlier files up to `acked`, and those of the kept one that exceed the
    /// memory.
    pub(in crate::complete) fn evict_files(&mut self, ctx: &mut Ctx<'_>, acked: u64) {
        let kept_from = self.kept_from();
        let spooled_end = self.spools.end_before(kept_from);
        self.ring
            .drop_before(spooled_end.min(acked.saturating_add(1)));

        if !self.has_room() {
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
        if let Some(file) = self.file.as_mut().filter(|_| self.role == Role::Source) {
            file.floor = file.floor.max(first);
        }
        self.spools.delete_before(ctx, first);
    }

    /// Retires the file when its time has run out, and forgets it with its last frame. Returns
    /// whether another tick is needed.
    pub(in crate::complete) fn tick_file(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.file.is_none() && self.last_piece == 0 {
            return false;
        }
        self.review_loss(ctx);
        self.review_file(ctx);

        if let Some(file) = self
            .file
            .as_deref()
            .filter(|file| self.has_expired(ctx, file))
        {
            let is_gone = file.is_retired && !self.has_held_pieces();
            self.spools.end_writing();
            self.file.iter_mut().for_each(|file| file.is_retired = true);
            self.file.take_if(|_| is_gone);
        }
        self.evict_stable(ctx);

        if !self.has_pieces() {
            self.leave_crowd(ctx);
        }
        self.file.is_some() || self.last_piece > 0
    }

    /// Retires the file if the upstream neighbour has frames of a later incarnation.
    pub(in crate::complete) fn on_upstream_frames(&mut self, ctx: &Ctx<'_>, latest: u64) {
        if let Some(file) = self
            .file
            .as_mut()
            .filter(|file| incarnation(latest) > incarnation(file.first))
        {
            file.is_retired = true;
            self.close_file(ctx.now, None);
        }
    }

    /// After a rewind without room: drops the frames far ahead, which can be fetched again.
    pub(in crate::complete) fn drop_far_ahead(&mut self, ctx: &mut Ctx<'_>) {
        let Some(position) = self.ring.position().filter(|_| !self.has_room()) else {
            return;
        };
        let end = position + (MEMORY_BYTES / PAYLOAD_MAX) as u64;
        let is_in_memory = self
            .ring
            .get(end)
            .is_none_or(|entry| entry.storage == Storage::Memory);

        if self.file_of(position).is_some() && is_in_memory {
            self.ring.drop_from(end);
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
        self.file_of(needed).is_none() || self.has_room() || Self::depends_on_this(ctx, link)
    }

    /// Deletes the spools, and leaves the crowd.
    pub(in crate::complete) fn close_files(&mut self, ctx: &mut Ctx<'_>) {
        self.spools.end_writing();
        self.spools.delete_before(ctx, u64::MAX);
        self.leave_crowd(ctx);
    }

    /// The first frame that a local sink needs, or a child without another supplier.
    pub(super) fn needed_here(&self, ctx: &Ctx<'_>) -> u64 {
        let (Some(first), Some(position)) = (self.ring.first(), self.ring.position()) else {
            return 0;
        };

        let sinks = self
            .cursors
            .iter()
            .map(|cursor| cursor.acked.saturating_add(1).max(first));
        let children = self.links.iter().filter(|link| {
            link.peer().is_some() && !link.is_left_behind() && Self::depends_on_this(ctx, link)
        });
        let children =
            children.map(|link| link.position.or(link.start).unwrap_or(first).max(first));
        sinks.chain(children).fold(position, u64::min)
    }

    fn depends_on_this(ctx: &Ctx<'_>, link: &Downstream) -> bool {
        let crowd = ctx.partners.as_ref().map(|partners| &partners.crowd);
        !link.pulls || crowd.is_some_and(|crowd| crowd.is_dependent(link.id))
    }

    fn has_expired(&self, ctx: &Ctx<'_>, file: &SharedFile) -> bool {
        let Some(closed) = file.closed else {
            return false;
        };
        let is_reading = self
            .cursors
            .iter()
            .any(|cursor| file.contains(cursor.acked + 1));
        let is_fetching = file.end.is_some() && is_reading && !self.is_piece_lost;
        let until = closed.max(file.requested) + ctx.policy.keep_for();
        file.is_retired || (until <= ctx.now && !is_fetching)
    }

    fn leave_crowd(&mut self, ctx: &mut Ctx<'_>) {
        self.last_piece = 0;
        if let Some(crowd) = ctx.crowd() {
            crowd.close_flow(self.name.tag);
        }
    }
}
