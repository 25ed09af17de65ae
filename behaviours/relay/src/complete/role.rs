//! This node's place in a complete flow: the source with its send window and stable position, the
//! edges to neighbours, and the holds for children that are not attached.
//!
//! A hold freezes the acknowledgement of a child that was lost or switched parents. Its branch can
//! then resume from a ring when it reattaches. A restarted child has forgotten its own children, so
//! a separate hold covers these *orphans*.

use bytes::Bytes;
use opus_core::{NodeId, Time};

use super::{
    Complete, Role, SourceWindow, Upstream,
    cursor::CONFIRMATION_WAIT_MIN,
    downstream::{Downstream, Presence, Sinks, SyncState, short_id_of},
    opening::Opening,
    retention::shared_space,
    ring::{RingEntry, Storage},
};
use crate::{
    bulk::piece,
    command::Event,
    config,
    context::Ctx,
    digest::Digest,
    flow::FlowId,
    header::{
        BODY_BYTES, DELIVERY_LAST, DelayBound, FLAG_COMPLETE, FLAG_LAST, FRAME_MAX, LEFT_MAX,
        SEAL_BYTES, Sealer, delivery_flags, mark_bytes,
    },
    peer::{PeerIndex, PendingControl},
    policy::Behind,
    predecessor::Statement,
    sink::LocalSink,
    source::{Batch, SendError, SentBatch, data_header, ms_since},
};

impl Complete {
    /// Attaches the local source. It starts at `seq_first`, or continues after the ring's frames.
    pub(crate) fn begin(&mut self, ctx: &mut Ctx<'_>, seq_first: u64, stated: Option<Statement>) {
        self.ends.statement = stated
            .and_then(|it| it.by(seq_first))
            .or(self.ends.statement);
        if std::mem::replace(&mut self.role, Role::Source) != Role::Source {
            self.window = SourceWindow {
                opening: Opening::new(ctx),
                ..SourceWindow::default()
            };
            if self.ring.position() < self.ring.head() {
                self.skip_gap(ctx);
            }
        }
        match self.ring.position() {
            None => self.open(seq_first),
            Some(position) if seq_first > position => self.ring.jump(seq_first),
            Some(_) => {}
        }
        self.queue_tops(ctx);
        ctx.arm_tick();
    }

    /// Announces where the local source has stopped, so that sinks can rule out a loss if another
    /// source replaces it.
    pub(crate) fn stop(&mut self, ctx: &mut Ctx<'_>) {
        if self.role == Role::Source {
            self.ends.stopped_at = self.ring.position();
            self.files.close_file(ctx.now, self.ring.position());
            self.queue_tops(ctx);
        }
    }

    /// Accepts as many frames of `batch` as the window allows.
    ///
    /// Errors: `Blocked`. No frame is accepted.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &Batch<'_>,
        sinks: &mut [LocalSink],
    ) -> Result<SentBatch, SendError> {
        let first = self.ring.position().ok_or(SendError::NoSource)?;
        let fit = self.fitting(ctx, batch.frames);
        let n = batch.frames.len();
        if fit == 0 || (fit < n && !batch.options.partial_ok) {
            self.window.blocked = true;
            self.stats.refused += n as u64;
            return Err(SendError::Blocked);
        }
        if self.ring.frames() == 0 {
            self.window.started = ctx.now;
        }
        self.window.last_sent = Some(ctx.now);
        let ms = ms_since(self.window.started, ctx.now);
        let is_pieces = self.files.sends_pieces(self.role);
        let tagged = if is_pieces { 0 } else { fit };
        let mut sealer = Sealer::new(&ctx.keys.current, &batch.frames[..tagged]);
        for (seq, (index, payload)) in (first..).zip(batch.frames[..fit].iter().enumerate()) {
            let flags = FLAG_COMPLETE | batch.flags(index);
            let header = data_header(&self.name, seq, LEFT_MAX, flags, ms);
            let (bytes, payload) = (payload.len(), ctx.content(&self.name, &header, payload));
            let frame = if is_pieces {
                piece::build(&ctx.config.keys, &header, &payload)
            } else {
                sealer.seal(&header, &payload)
            };
            let bytes = bytes - mark_bytes(&frame);
            self.window.bytes += frame.len();
            self.window.opening.on_sent(frame.len());
            self.stats.bytes += payload.len() as u64;
            let entry = RingEntry {
                frame,
                arrived: ctx.now,
                left: LEFT_MAX,
                hop_limit: config::HOPS_MAX,
                delay_bound: DelayBound::default(),
                repaired: false,
                authentic: true,
                is_slice: tagged > 1,
                storage: Storage::Memory,
            };
            self.ring.insert(seq, entry, usize::MAX);

            self.files
                .on_file_frame(ctx, seq, bytes, flags & FLAG_LAST != 0);
            if is_pieces {
                self.files.deal(&mut self.ring, ctx, seq, payload.len());
            } else {
                self.files.on_pushed(ctx, seq);
            }
        }
        if batch.options.last && fit == n {
            self.reports.receipts.on_stream_end(self.last_frame());
        }
        self.stats.offered += fit as u64;
        self.stats.frames += fit as u64;
        if fit < n {
            self.window.blocked = true;
            self.stats.refused += (n - fit) as u64;
        }
        self.distribute(ctx, sinks);
        self.advance_stable(ctx);
        ctx.arm_tick();
        Ok(SentBatch { seq: first, n: fit })
    }

    /// Number of `frames` that fit in the window; at least one if nothing is outstanding.
    fn fitting(&self, ctx: &Ctx<'_>, frames: &[Bytes]) -> usize {
        if self.files.sends_ahead(self.role) {
            return self.file_allowance(ctx).min(frames.len());
        }
        if ctx.policy.behind == Behind::Skip {
            return frames.len();
        }
        let mut allowance = self.window.opening.allowance(ctx.now);
        let ahead = self.ring.outstanding(self.stable);
        let mut bytes = self.window.bytes;
        let bytes_max = bytes.saturating_add(shared_space(&self.ring, ctx));
        let bytes_max = bytes_max.min(ctx.config.complete.window_bytes);
        let is_sealed = ctx.out.seals.is_sealed(self.name.id.overlay);
        let trailer = ctx.policy.trailer_bytes() + if is_sealed { SEAL_BYTES } else { 0 };
        let mut fit = 0;
        for (count, payload) in (ahead..).zip(frames) {
            let len = payload.len() + BODY_BYTES + trailer;
            let full =
                count >= ctx.config.complete.frames_max(bytes + len) || bytes + len > bytes_max;
            if (full && count > 0) || len > allowance {
                break;
            }
            allowance -= len;
            bytes += len;
            fit += 1;
        }
        fit
    }

    /// Advances the stable position at the source, and reopens the window.
    pub(crate) fn advance_stable(&mut self, ctx: &mut Ctx<'_>) {
        let acked = self.acked().unwrap_or(0).min(self.stable_max(ctx.now));
        if acked > self.stable {
            let from = self
                .ring
                .first()
                .unwrap_or(0)
                .max(self.stable.saturating_add(1));
            let mut seq = self.ring.available_from(from);
            let mut was_held = false;
            while seq <= acked {
                let Some(entry) = self.ring.get(seq) else {
                    break;
                };
                was_held = true;
                self.window.bytes = self.window.bytes.saturating_sub(entry.bytes());
                seq = self.ring.available_from(seq + 1);
            }
            self.stable = acked;
            self.on_file_stable(ctx);
            self.record_omitted(ctx);
            if self.ring.outstanding(acked) == 0 {
                // This also forgets frames that were evicted before they became stable.
                self.window.bytes = 0;
            }
            if was_held {
                let FlowId {
                    overlay,
                    source,
                    flow,
                } = self.name.id;
                ctx.out.emit(Event::Stable {
                    overlay,
                    source,
                    flow,
                    seq: acked,
                });
            }
            self.announce_stable(ctx);
        }
        self.evict_stable(ctx);
        if self.files.sends_ahead(self.role) {
            return self.review_file_window(ctx);
        }

        let outstanding = self.ring.outstanding(self.stable);
        let frames_max = ctx.config.complete.frames_max(self.window.bytes * 4 / 3);
        let open = outstanding <= frames_max * 3 / 4
            && (outstanding == 0 || shared_space(&self.ring, ctx) >= FRAME_MAX)
            && self.window.bytes <= ctx.config.complete.window_bytes * 3 / 4
            && self.window.opening.allowance(ctx.now) >= FRAME_MAX;
        if self.window.blocked && (open || ctx.policy.behind == Behind::Skip) {
            self.window.blocked = false;
            let overlay = self.name.id.overlay;
            ctx.out.emit(Event::WindowOpen { overlay });
        }
    }

    /// Replaces the upstream and downstream neighbours.
    pub(crate) fn set_neighbours(
        &mut self,
        ctx: &mut Ctx<'_>,
        upstreams: &[(NodeId, PeerIndex)],
        downstreams: &[(NodeId, PeerIndex)],
    ) {
        self.upstreams
            .retain(|up| upstreams.iter().any(|(id, _)| *id == up.id));
        for &(id, peer) in upstreams {
            if !self.upstreams.iter().any(|up| up.id == id) {
                self.upstreams.push(Upstream::new(id, peer));
            }
        }
        self.hold_all_but(ctx, downstreams);
        let start = self.ring.head().or(self.bounds.promised);
        for &(id, peer) in downstreams {
            match self.links.iter_mut().find(|link| link.is_of(id)) {
                Some(link) if link.peer().is_none() => link.revive(peer),
                Some(_) => {}
                None => self.links.push(Downstream::new(id, peer, start)),
            }
        }
        self.release_holds();
        self.extend_holds(ctx);
        self.queue_digests(ctx);
        self.queue_tops(ctx);
        self.on_acked(ctx);
    }

    /// The channel to a neighbour came up or went down.
    pub(crate) fn on_channel(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        for index in 0..self.links.len() {
            if self.links[index].peer() == Some(peer) {
                self.links[index].unconfirm();
                self.queue_top(ctx, index);
            }
        }
        for up in self.upstreams.iter_mut().filter(|up| up.peer == peer) {
            *up = Upstream::new(up.id, up.peer);
            up.digest_queued = ctx.queue_control(peer, PendingControl::Digest(self.name.at));
        }
        ctx.arm_tick();
    }

    /// Marks the flow as a former source's. Every neighbour becomes both upstream and downstream,
    /// since any of them may have frames that the others lack.
    pub(crate) fn retire(&mut self, ctx: &mut Ctx<'_>, all: &[(NodeId, PeerIndex)]) {
        self.stop(ctx);
        self.files.close_file(ctx.now, None);
        if std::mem::replace(&mut self.role, Role::Former) == Role::Source {
            self.bounds.rewind_min = self.ring.first().unwrap_or(0);
        }
        self.set_neighbours(ctx, all, all);
    }

    /// Continues the flow of a former source that has returned. Its kept frames are dropped, since
    /// another source has sent later ones, under another key.
    pub(crate) fn reinstate(&mut self, ctx: &mut Ctx<'_>) {
        self.role = Role::Relay;
        if let Some(head) = self.ring.head().filter(|_| ctx.policy.keep_for.is_some()) {
            let unread = self.cursors.iter().filter_map(|cursor| cursor.next);
            let first = self.ring.current_first().unwrap_or(head);
            self.skip_to(ctx, unread.fold(head, u64::min).max(first));
            self.count_bytes(ctx);
        }
    }

    /// The neighbour that supplies the frames, unless this is a former source's flow.
    pub(crate) fn upstream(&self) -> Option<PeerIndex> {
        self.upstreams.first().map(|up| up.peer)
    }

    /// Points the flow of a group's sender at `upstream`; all other `neighbours` are downstream.
    pub(crate) fn orient(
        &mut self,
        ctx: &mut Ctx<'_>,
        upstream: Option<PeerIndex>,
        neighbours: &[(NodeId, PeerIndex)],
    ) {
        let upstream = upstream.filter(|_| self.role != Role::Source);
        if self.role != Role::Source {
            self.role = upstream.map_or(Role::Origin, |_| Role::Relay);
            self.gap.is_detached |= upstream.is_none();
        }
        let (upstreams, downstreams): (Vec<_>, Vec<_>) = neighbours
            .iter()
            .partition(|(_, peer)| Some(*peer) == upstream);
        // The new upstream neighbour acknowledges towards the sender itself, and needs no hold.
        self.links
            .retain(|link| upstreams.iter().all(|(id, _)| !link.is_of(*id)));
        self.set_neighbours(ctx, &upstreams, &downstreams);
    }

    pub(crate) fn is_source(&self) -> bool {
        self.role == Role::Source
    }

    /// Whether a neighbour whose position is `position` has frames that are new to this node.
    pub(crate) fn is_behind(&self, position: u64) -> bool {
        self.ring.head().unwrap_or(0) < position
    }

    /// Starts a hold for each attached child that is missing from `downstreams`.
    pub(crate) fn hold_all_but(&mut self, ctx: &mut Ctx<'_>, downstreams: &[(NodeId, PeerIndex)]) {
        for link in &mut self.links {
            let is_down = downstreams.iter().any(|(down, _)| link.is_of(*down));
            if link.peer().is_some() && !is_down {
                let mut hold = link.activity.patience_left(ctx);
                if link.moved {
                    hold = hold.min(config::MOVED_HOLD);
                }
                link.presence = Presence::Held(ctx.now + hold);
                link.window.is_queued = false;
                link.top.queued = false;
            }
        }
    }

    /// Shortens the hold of a child that switched parents, since the new parent takes over. The
    /// hold stays long if the new parent could be a lost child of this node.
    pub(crate) fn on_child_moved(&mut self, ctx: &mut Ctx<'_>, child: NodeId) {
        let moved = ctx.now + config::MOVED_HOLD;
        for link in self.links.iter_mut().filter(|link| link.is_of(child)) {
            link.moved = true;
            if let Presence::Held(until) = &mut link.presence {
                *until = (*until).min(moved);
            }
        }
        self.extend_holds(ctx);
    }

    /// While any child is lost, treats switched children as lost too: they may be below it.
    pub(crate) fn extend_holds(&mut self, ctx: &mut Ctx<'_>) {
        if !self.links.iter().any(|link| link.is_held() && !link.moved) {
            return;
        }
        let lost = ctx.now + ctx.policy.patience;
        for link in self.links.iter_mut().filter(|link| link.moved) {
            if let Presence::Held(until) = &mut link.presence {
                *until = lost;
                link.moved = false;
            }
        }
    }

    /// Stops waiting for the sinks of a child that left gracefully. While its edge exists, it still
    /// receives frames for its branches. It is also removed from the branches of other children,
    /// which may be lost or leaving too.
    pub(crate) fn on_child_left(&mut self, ctx: &mut Ctx<'_>, child: NodeId) {
        for link in &mut self.links {
            if link.is_of(child) {
                link.sinks = Sinks::Left;
            }
            link.branches.retain(|&branch| branch != short_id_of(child));
        }
        self.release_holds();
        self.on_acked(ctx);
    }

    /// Handles the first digest of a returning child. Branches that it no longer lists were lost in
    /// a restart, and get a hold at the position last acknowledged for them.
    pub(crate) fn keep_orphans(&mut self, ctx: &mut Ctx<'_>, index: usize, digest: &Digest) {
        let link = &self.links[index];
        if link.sync != SyncState::Unconfirmed {
            return;
        }
        let orphans = link.branches_without(&digest.branches);
        if orphans.is_empty() {
            return;
        }
        let (id, until) = (link.id, ctx.now + link.activity.patience_left(ctx));
        let orphans = link.orphans(orphans, until);
        // Keep one orphan hold per child, however often it restarts.
        let same = |link: &Downstream| link.id == id && link.is_orphans();
        match self.links.iter_mut().find(|link| same(link)) {
            Some(claim) => claim.join(&orphans),
            None => self.links.push(orphans),
        }
        ctx.arm_tick();
    }

    /// Releases holds that are no longer needed: the child, if it has sinks, and all its branches
    /// have reattached at or below this node.
    pub(crate) fn release_holds(&mut self) {
        if !self.links.iter().any(|link| link.peer().is_none()) {
            return;
        }
        let mut here = Vec::new();
        for link in self
            .links
            .iter()
            .filter(|link| link.peer().is_some() && link.sync == SyncState::Confirmed)
        {
            here.push(link.short_id());
            here.extend_from_slice(&link.branches);
        }
        self.links.retain(|link| {
            let is_back = here.contains(&link.short_id());
            let needed = (link.sinks == Sinks::Some && !is_back)
                || link.branches.iter().any(|id| !here.contains(id));
            link.peer().is_some() || (link.sync != SyncState::New && needed)
        });
    }

    /// Counts a tick against the child of link `index`, and leaves it behind once it has exhausted
    /// the policy's patience. Returns whether it did.
    pub(super) fn lose_patience(&mut self, ctx: &mut Ctx<'_>, index: usize) -> bool {
        let patience_min = self.files.patience_min();
        let link = &mut self.links[index];
        if !link.is_behind(&self.ring) {
            link.activity.on_digest(true);
            return false;
        }
        if link.sync == SyncState::Cut {
            return false;
        }
        let was_stuck = link.activity.is_stuck();
        let lacking = self.ring.get(link.ack.saturating_add(1));
        let may_confirm = lacking.is_some_and(|it| delivery_flags(&it.frame) & DELIVERY_LAST != 0);
        let stall_min = if may_confirm {
            CONFIRMATION_WAIT_MIN
        } else {
            patience_min
        };
        let is_stuck = link.activity.on_tick(ctx, stall_min);
        let is_silent = link.activity.is_silent(ctx, patience_min);
        if is_silent {
            link.sync = SyncState::Cut;
        }
        let is_new = is_stuck || (is_silent && !was_stuck);
        if is_new && self.role != Role::Former {
            let (overlay, child) = (self.name.id.overlay, link.id);
            ctx.out.emit(Event::SlowBranch { overlay, child });
        }
        is_new
    }

    /// Removes expired holds, and reports the branches that were still behind.
    pub(crate) fn expire_holds(&mut self, ctx: &mut Ctx<'_>) {
        let overlay = self.name.id.overlay;
        // The next tick would be too late.
        let soon = ctx.now + ctx.config.complete.digest_interval;
        let is_expired =
            |link: &mut Downstream| link.held_until().is_some_and(|until| until < soon);
        for link in self.links.extract_if(.., is_expired).collect::<Vec<_>>() {
            if link.is_behind(&self.ring) && !link.is_left_behind() {
                let child = link.id;
                ctx.out.emit(Event::SlowBranch { overlay, child });
                let last = self.last_frame();
                self.reports.receipts.on_expired(&link, last, &self.links);
            }
        }
    }

    /// Records the receivers that [`Complete::acked`] currently omits.
    pub(super) fn record_omitted(&mut self, ctx: &Ctx<'_>) {
        let last = self.last_frame();
        self.reports
            .receipts
            .add_omitted(ctx.me, last, &self.links, &self.cursors);
    }

    /// See [`crate::Forward::await_receivers`].
    pub(crate) fn await_receivers(&mut self, count: usize, until: Time) {
        self.reports.receipts.await_receivers(count, until);
    }

    /// The last frame that may be stable while the source's file awaits receivers.
    fn stable_max(&self, now: Time) -> u64 {
        let file = self
            .files
            .latest
            .as_ref()
            .filter(|file| file.closed.is_none());
        file.map_or(u64::MAX, |file| {
            self.reports.receipts.stable_max(now, file.first)
        })
    }
}
