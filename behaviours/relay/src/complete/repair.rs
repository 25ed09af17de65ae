//! Control traffic of a complete flow: digests, tops and the periodic work.

use std::time::Duration;

use bytes::BytesMut;

use super::{
    Complete, LastDigest, Role,
    activity::time_of,
    downstream::{Downstream, Presence, SyncState, is_overtaken},
    file::SLOTS_MAX,
};
use crate::{
    command::FrameResult,
    config,
    context::{ControlHeader, Ctx, Timer},
    digest::{BRANCHES_MAX, Digest, Top, WORDS_MAX},
    header::{
        FLAG_ACK_NOW, FLAG_COMPLETE, FLAG_DETACHED, FLAG_PREDECESSOR, FLAG_STOPPED, FrameKind,
        Header, TAG_FIELD,
    },
    peer::{PeerIndex, PendingControl},
    sink::LocalSink,
};

/// Maximum ticks between digests to an unresponsive parent: 6 s.
const BACKOFF_TICKS_MAX: u32 = 30;

/// Maximum size of a lone frame. Control frames add a large overhead to frames this small.
const LONE_BYTES_MAX: usize = 512;
/// Maximum time for which a child does not learn that a lone frame is stable.
const STABLE_DELAY_MAX: Duration = Duration::from_secs(10);

impl Complete {
    /// Handles a digest from the downstream neighbour `from`.
    pub(crate) fn on_digest(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        digest: &Digest,
        hop_received: u64,
    ) -> FrameResult {
        let here = Presence::Here(from);
        let Some(index) = self.links.iter().position(|link| link.presence == here) else {
            return FrameResult::Dropped;
        };
        if self.links[index].is_stale(header.hop_seq) {
            return FrameResult::Duplicate;
        }
        // A child that needs earlier frames than the ring holds gets them from upstream.
        if let Some(needed) = self.links[index].first_needed(digest)
            && self.files.rewinds_for(ctx, &self.links[index], needed)
        {
            self.rewind(ctx, needed.max(self.bounds.rewind_min));
        }
        self.window.opening.on_child(ctx.now);
        self.keep_orphans(ctx, index, digest);
        let link = &mut self.links[index];
        let is_first = link.sync != SyncState::Confirmed;
        link.on_digest(ctx, &self.ring, digest, hop_received);
        // The child needs a top unless the ring can serve its position directly.
        let (position, floor) = (digest.position, link.window.floor);
        if position.is_none_or(|at| self.ring.available_from(at.max(floor)) != at)
            || (is_first && self.files.latest.is_some())
        {
            self.queue_top(ctx, index);
        }
        self.mark_ready(ctx, index);
        self.release_holds();
        // A child may be ahead in a file.
        let lead = if self.is_source() {
            0
        } else {
            SLOTS_MAX as u64
        };
        let end = self
            .ring
            .position()
            .unwrap_or(u64::MAX)
            .saturating_add(lead);
        self.reports
            .receipts
            .on_digest(&digest.receipts, end, &self.links);
        if self.ring.position().is_none() && self.state() != self.reports.last_digest {
            // The first frames wait for this request, so it cannot wait for the tick.
            self.queue_digests(ctx);
        }
        self.on_acked(ctx);
        FrameResult::Accepted
    }

    /// Handles a top from the upstream neighbour `from`.
    pub(crate) fn on_top(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        top: &Top,
        sinks: &mut [LocalSink],
    ) -> FrameResult {
        let Some(up) = self.upstreams.iter_mut().find(|up| up.peer == from) else {
            return FrameResult::Dropped;
        };
        if is_overtaken(&mut up.last_hop, header.hop_seq) {
            return FrameResult::Duplicate;
        }
        up.confirmed = true;
        up.unanswered = 0;
        up.segments = top.segments;
        up.echoed_position = top.heard;
        up.start = top.start.or(up.start);
        let promised = self.bounds.promised.into_iter().chain(top.start).min();
        if self.ring.position().is_none() && self.bounds.promised != promised {
            self.bounds.promised = promised;
            self.queue_tops(ctx);
        }
        let known = self.ends.statement.map_or(0, |it| it.incarnation);
        if top.statement.is_some_and(|it| it.incarnation > known) && self.role != Role::Source {
            self.ends.statement = top.statement;
            self.queue_tops(ctx);
        }
        if header.flags & FLAG_STOPPED != 0 && Some(header.seq) > self.ends.stopped_at {
            self.ends.stopped_at = Some(header.seq);
            self.queue_tops(ctx);
        }
        if header.flags & FLAG_ACK_NOW != 0 {
            // Reply after the reordering delay, so that reported gaps are real losses.
            self.gap.digest_due = true;
            self.schedule_gap(ctx);
        }
        if top.stable > self.stable && self.role != Role::Source {
            self.stable = top.stable;
            // First, because the eviction may open the flow of a file, and end the searches.
            self.start_seeks(ctx);
            self.evict_stable(ctx);
            self.announce_stable(ctx);
        }
        self.set_detached(ctx, header.flags & FLAG_DETACHED != 0);
        self.start_seeks(ctx);
        if self.files.latest.is_some() {
            let latest = top.segments.runs().last().map_or(0, |&(first, _)| first);
            self.files.on_upstream_frames(ctx, latest);
            self.sync_crowd(ctx);
            self.distribute(ctx, sinks);
        }
        if self.ring.has_gap() {
            self.skip_what_is_gone(ctx);
            self.distribute(ctx, sinks);
            self.evict_stable(ctx);
        }
        ctx.arm_tick();
        FrameResult::Accepted
    }

    /// Sends tops for a stable position that has advanced, unless they can wait for the next tick.
    pub(super) fn announce_stable(&mut self, ctx: &mut Ctx<'_>) {
        let is_awaited = self.reports.receipts.set_stable(self.stable);
        let behind = ctx.config.complete.window_frames as u64 / 8;
        for index in 0..self.links.len() {
            let sent = self.links[index].top.stable_sent;
            if is_awaited || sent.saturating_add(behind) <= self.stable {
                self.queue_top(ctx, index);
            }
        }
    }

    /// Records whether the source is out of reach. Once it is back, fetches the skipped frames that
    /// sinks and children still lack, before any top tells a child that they are gone.
    fn set_detached(&mut self, ctx: &mut Ctx<'_>, is_detached: bool) {
        if std::mem::replace(&mut self.gap.is_detached, is_detached) == is_detached {
            return;
        }
        if !is_detached {
            self.bounds.rewind_min = 0;
            let links = self.links.iter().filter(|link| link.peer().is_some());
            let sinks = self.cursors.iter().filter_map(|cursor| cursor.next);
            let needed: Vec<_> = links
                .filter_map(|it| it.reported.position)
                .chain(sinks)
                .collect();
            for seq in needed {
                self.rewind(ctx, seq);
            }
        }
        self.queue_tops(ctx);
    }

    fn digest(&mut self, ctx: &Ctx<'_>, up: PeerIndex) -> Digest {
        let position = self.ring.position();
        let mut words = Vec::new();
        if let (Some(position), Some(end)) = (position, self.ring.end()) {
            for bit in 0..end.saturating_sub(position + 1).min(64 * WORDS_MAX as u64) {
                if bit % 64 == 0 {
                    words.push(0);
                }
                let held = u64::from(self.ring.get(position + 1 + bit).is_some());
                if let Some(word) = words.last_mut() {
                    *word |= held << (bit % 64);
                }
            }
        }
        Digest {
            position,
            requested_start: if position.is_none() {
                self.requested_start()
            } else {
                None
            },
            ack: self.acked().unwrap_or(0),
            stable: self.stable,
            hop_seen: ctx
                .peers
                .get(up)
                .receiver
                .hop_settled(ctx.now, config::GAP_DELAY),
            has_sink: !self.cursors.is_empty(),
            credit: self.credit(ctx),
            words,
            branches: self.branches().collect(),
            receipts: self.reports.receipts.take_unheard(),
        }
    }

    /// Earliest start requested at or below this node, for a flow without a position.
    pub(crate) fn requested_start(&self) -> Option<u64> {
        let links = self
            .links
            .iter()
            .filter_map(|link| link.reported.requested_start);
        let cursors = self.cursors.iter().filter_map(|cursor| cursor.next);
        links.chain(cursors).chain(self.bounds.promised).min()
    }

    /// Short ids of the descendants that have sent a digest, children first.
    fn branches(&self) -> impl Iterator<Item = u64> {
        let here = || {
            self.links
                .iter()
                .filter(|link| link.peer().is_some() && link.sync != SyncState::New)
        };
        let children = here().map(Downstream::short_id);
        let below = here().flat_map(|link| link.branches.iter().copied());
        children.chain(below).take(BRANCHES_MAX)
    }

    /// Writes the digest queued for `peer`.
    pub(crate) fn write_digest(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex, out: &mut BytesMut) {
        let Some(index) = self
            .upstreams
            .iter()
            .position(|up| up.peer == peer && up.digest_queued)
        else {
            return;
        };
        self.record_omitted(ctx);
        let digest = self.digest(ctx, peer);
        self.reports.last_digest = self.state();
        let up = &mut self.upstreams[index];
        up.digest_queued = false;
        up.is_limited = digest.credit.is_some();
        up.unanswered = up.unanswered.saturating_add(1);
        up.backoff_ticks = up.unanswered.min(BACKOFF_TICKS_MAX);

        let control = ControlHeader {
            kind: FrameKind::Digest,
            flags: FLAG_COMPLETE,
            seq: digest.position.unwrap_or(0),
        };
        ctx.write_control(peer, self.name.tag, control, &digest.encode(), out);
    }

    /// Writes the top queued for `peer`.
    pub(crate) fn write_top(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex, out: &mut BytesMut) {
        self.files.write_file_note(ctx, peer, out);

        let here = Presence::Here(peer);
        let Some(link) = self
            .links
            .iter_mut()
            .find(|link| link.presence == here && link.top.queued)
        else {
            return;
        };
        link.top.queued = false;
        link.top.stable_sent = self.stable;
        // Without a start to offer, the reply could not confirm the link either.
        let has_start = self.ring.position().or(self.bounds.promised).is_some();
        let needs_digest = (link.is_unconfirmed() && has_start)
            || link.is_behind(&self.ring)
            || link.top.stable_seen < self.stable;
        let top = Top {
            stable: self.stable,
            start: link
                .start
                .filter(|_| self.ring.position().is_some())
                .or(self.bounds.promised),
            heard: link.reported.position,
            segments: self.ring.segments().starting_at(link.window.floor),
            statement: self.ends.statement,
        };
        let mut control = ControlHeader {
            kind: FrameKind::Top,
            flags: FLAG_COMPLETE | if needs_digest { FLAG_ACK_NOW } else { 0 },
            seq: self.ends.stopped_at.or(self.ring.position()).unwrap_or(0),
        };
        control.flags |= self.ends.stopped_at.map_or(0, |_| FLAG_STOPPED);
        control.flags |= top.statement.map_or(0, |_| FLAG_PREDECESSOR);
        if self.gap.is_detached && self.role != Role::Source {
            control.flags |= FLAG_DETACHED;
        }
        let body = out.len() + 4;
        ctx.write_control(peer, self.name.tag, control, &top.encode(), out);
        if let Some(statement) = top.statement {
            out[body..][TAG_FIELD].copy_from_slice(&statement.encode(ctx.now));
        }
    }

    fn state(&self) -> LastDigest {
        let position = self.ring.position();
        LastDigest {
            position,
            requested_start: if position.is_none() {
                self.requested_start()
            } else {
                None
            },
            acked: self.acked().unwrap_or(0),
            stable: self.stable,
            branches: self.branches().count(),
        }
    }

    /// Queues a digest for each upstream neighbour.
    pub(crate) fn queue_digests(&mut self, ctx: &mut Ctx<'_>) {
        for up in &mut self.upstreams {
            if !up.digest_queued {
                up.digest_queued = ctx.queue_control(up.peer, PendingControl::Digest(self.name.at));
            }
        }
    }

    /// Queues a digest after enough progress. Otherwise the next tick sends it.
    pub(crate) fn digest_if_due(&mut self, ctx: &mut Ctx<'_>) {
        ctx.arm_tick();
        let position = self.ring.position().unwrap_or(0);
        let received = position.saturating_sub(self.reports.last_digest.position.unwrap_or(0));
        let acked = self
            .acked()
            .unwrap_or(0)
            .saturating_sub(self.reports.last_digest.acked);
        let config = &ctx.config.complete;
        // Each digest costs a packet on every link up to the source. A relay passes on small steps,
        // because the delays of all levels would add up.
        let eighth = config.window_frames as u64 / 8;
        let small = config::DIGEST_FRAMES.min(eighth);
        let (received_step, acked_step) = if self.upstreams.iter().any(|up| up.is_limited) {
            (small, small)
        } else if self.links.is_empty() {
            (4 * eighth, eighth)
        } else {
            (4 * eighth, small)
        };
        // An eighth of the window in bytes, at the ring's mean frame size; a relay passes on less.
        let progress = received.max(if self.links.is_empty() {
            acked
        } else {
            acked.saturating_mul(4)
        });
        let is_due = received >= received_step
            || acked >= acked_step
            || progress.saturating_mul(self.ring.bytes() as u64)
                >= (config.window_bytes / 8 * self.ring.frames().max(1)) as u64;
        // Acknowledging a lone frame at once saves the top of the parent's next tick.
        let is_lone =
            acked > 0 && self.acked() == position.checked_sub(1) && self.is_lone(ctx, position - 1);
        if (is_due && progress > 0) || is_lone || self.reports.receipts.has_news() {
            self.queue_digests(ctx);
        } else if acked >= small.max(1) {
            // The source may be waiting with less than a window: it may be short of memory.
            self.gap.digest_due = true;
            self.schedule_gap(ctx);
        }
    }

    pub(crate) fn queue_top(&mut self, ctx: &mut Ctx<'_>, index: usize) {
        let at = self.name.at;
        let link = &mut self.links[index];
        if let Some(peer) = link.peer().filter(|_| !link.top.queued) {
            link.top.queued = ctx.queue_control(peer, PendingControl::Top(at));
        }
    }

    pub(crate) fn queue_tops(&mut self, ctx: &mut Ctx<'_>) {
        for index in 0..self.links.len() {
            self.queue_top(ctx, index);
        }
    }

    /// Schedules a gap report, unless a reordered frame fills the gap first.
    pub(crate) fn schedule_gap(&mut self, ctx: &mut Ctx<'_>) {
        if !self.gap.is_set {
            self.gap.is_set = true;
            ctx.timers
                .set(Timer::Gap(self.name.at), ctx.now + config::GAP_DELAY);
        }
        ctx.arm_tick();
    }

    pub(crate) fn on_gap(&mut self, ctx: &mut Ctx<'_>) {
        self.gap.is_set = false;
        if std::mem::take(&mut self.gap.digest_due)
            || self.ring.has_gap()
            || self.ring.position().is_none()
        {
            self.queue_digests(ctx);
        }
    }

    /// Sends periodic digests and tops, expires holds and leaves stalled branches behind. Returns
    /// whether another tick is needed.
    pub(crate) fn on_tick(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) -> bool {
        let mut busy = self.tick_gap(ctx, sinks);
        busy |= self.tick_awaited(ctx, sinks);
        busy |= self.tick_notices(ctx);
        busy |= self.tick_confirmations(ctx);
        busy |= self.tick_file(ctx);
        let held = self.links.len();
        self.expire_holds(ctx);
        let mut changed = self.links.len() != held;
        let has_start = self.ring.position().or(self.bounds.promised).is_some();
        for index in 0..self.links.len() {
            let Some(peer) = self.links[index].peer() else {
                busy = true;
                continue;
            };
            changed |= self.lose_patience(ctx, index);
            let link = &self.links[index];
            let behind = link.is_behind(&self.ring);
            let needs_top = link.is_unconfirmed() || behind || self.needs_stable(ctx, link);
            if needs_top && has_start {
                busy |= ctx.peers.get(peer).up || (behind && !link.is_left_behind());
                self.queue_top(ctx, index);
            }
        }
        if self.role == Role::Source {
            self.advance_stable(ctx);
            busy |= self.window.blocked;
        }
        if changed {
            self.on_acked(ctx);
        }
        self.tick_up(ctx) || busy
    }

    /// Whether frame `seq` is small, and a pause separates it from the previous one.
    fn is_lone(&self, ctx: &Ctx<'_>, seq: u64) -> bool {
        let pair = self.ring.get(seq.saturating_sub(1)).zip(self.ring.get(seq));
        pair.is_some_and(|(previous, entry)| {
            entry.frame.len() <= LONE_BYTES_MAX
                && entry.arrived.since(previous.arrived) > 2 * ctx.config.complete.digest_interval
        })
    }

    /// Whether a child must learn the stable position. It uses that to evict frames, so a few lone
    /// ones can wait. The sweep, which runs while the policy keeps frames, ends that wait.
    pub(super) fn needs_stable(&self, ctx: &Ctx<'_>, link: &Downstream) -> bool {
        let seen = link.top.stable_seen;
        let can_wait = |seq| {
            ctx.policy.keep_for.is_some()
                && self.is_lone(ctx, seq)
                && self
                    .ring
                    .get(seq)
                    .is_some_and(|entry| ctx.now.since(entry.arrived) < STABLE_DELAY_MAX)
        };
        seen < self.stable && !(seen + 1..=self.stable).all(can_wait)
    }

    /// Skips a gap that has outlasted the policy's patience, if no single neighbour can tell that
    /// its frames are gone. Returns whether such a gap is pending.
    fn tick_gap(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) -> bool {
        let may_skip = match self.role {
            Role::Former => self.ring.has_gap(),
            // The sender may only be cut off, and then fills the gaps. Those of a rewind are
            // skipped all the same, because they hold up later frames if it never returns.
            Role::Origin => self.ring.position() < self.ring.head(),
            Role::Relay | Role::Source => false,
        };
        let position = self.ring.position().filter(|_| may_skip);
        let Some(position) = position else {
            self.gap.stuck = (0, 0);
            return false;
        };
        let (before, ticks) = self.gap.stuck;
        let ticks = if before == position { ticks + 1 } else { 0 };
        self.gap.stuck = (position, ticks);
        if time_of(ctx, ticks) >= ctx.policy.patience {
            self.skip_gap(ctx);
            self.distribute(ctx, sinks);
            self.evict_stable(ctx);
        }
        true
    }

    fn tick_up(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let changed = self.state() != self.reports.last_digest || self.ring.has_gap();
        let changed = changed || self.reports.receipts.has_news();
        let mut busy = false;
        let at = self.name.at;
        for up in &mut self.upstreams {
            if !ctx.peers.get(up.peer).up {
                continue;
            }
            if up.confirmed && !changed {
                continue;
            }
            busy = true;
            up.backoff_ticks = up.backoff_ticks.saturating_sub(1);
            if !up.digest_queued && (up.confirmed || up.backoff_ticks == 0) {
                up.digest_queued = ctx.queue_control(up.peer, PendingControl::Digest(at));
            }
        }
        busy
    }
}
