//! Flows of the complete class: exactly once, in order, retransmitted until acknowledged.
//!
//! Frames are buffered in a [`Ring`]. Each [`Downstream`] neighbour and each local sink
//! ([`Cursor`]) reads from it at its own pace. Acknowledgements are cumulative and aggregated: a
//! node reports the minimum over its sinks, children and holds to its parent. At the source this
//! minimum is the *stable* position. The source stays within one window of it and announces it down
//! the tree, so that all nodes can evict stable frames.
//!
//! This file receives and forwards frames. `sinks` delivers them, `repair` exchanges control
//! frames with neighbours, and `role` applies back-pressure and handles edges and lost children.
//! `receipts` records which nodes have a stream whole.

mod activity;
mod cursor;
mod downstream;
pub(crate) mod file;
mod opening;
mod receipts;
mod repair;
mod retention;
pub(crate) mod ring;
mod role;
mod seek;
mod send_window;
mod sinks;
mod state;

use bytes::BytesMut;
use opus_core::{NodeId, Offence, Time};

pub(crate) use self::state::Role;
use self::{
    cursor::Cursor,
    downstream::{Downstream, Presence},
    file::FlowFiles,
    retention::{evict, memory, shared_space, slots_max, space},
    ring::{Inserted, Ring, RingEntry},
    state::{FlowReports, GapState, LastDigest, SourceEnds, SourceWindow, StartBounds, Upstream},
};
use crate::{
    bulk::piece,
    command::FrameResult,
    context::{Ctx, Timer},
    flow::FlowName,
    header::{BODY_BYTES, FLAG_LAST, Header, Hop, is_piece, rewrite},
    peer::PeerIndex,
    receipt::Receipt,
    sealing,
    segments::{incarnation, incarnation_start},
    sink::LocalSink,
    stats::{FlowProgress, FlowStats},
};

/// Received frames between two evictions. Evicting after each costs a relay a fifth more time.
const EVICT_EVERY: u64 = 8;
/// Frames that a reader loads from the disk at once.
const READ_AHEAD: u64 = 8;

/// State of one complete flow at this node.
#[derive(Debug)]
pub(crate) struct Complete {
    name: FlowName,
    ring: Ring,
    /// Stable position, announced by the parent or computed at the source.
    stable: u64,
    bounds: StartBounds,
    links: Vec<Downstream>,
    cursors: Vec<Cursor>,
    upstreams: Vec<Upstream>,
    reports: FlowReports,
    ends: SourceEnds,
    gap: GapState,
    pub(crate) role: Role,
    window: SourceWindow,
    pub(crate) stats: FlowStats,
    /// Bytes of `ring` included in the node's total.
    counted_bytes: usize,
    files: FlowFiles,
}

impl Complete {
    pub(crate) fn new(name: FlowName) -> Self {
        Self {
            name,
            ring: Ring::default(),
            stable: 0,
            bounds: StartBounds::default(),
            links: Vec::new(),
            cursors: Vec::new(),
            upstreams: Vec::new(),
            reports: FlowReports::default(),
            ends: SourceEnds::default(),
            gap: GapState::default(),
            role: Role::Relay,
            window: SourceWindow::default(),
            stats: FlowStats::default(),
            counted_bytes: 0,
            files: FlowFiles::new(name),
        }
    }

    /// Handles a data frame from the permitted sender `from`.
    pub(crate) fn on_data(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        mut entry: RingEntry,
        sinks: &mut [LocalSink],
    ) -> FrameResult {
        // A node with sinks verifies every frame before storing it, so a forged frame is fetched
        // again. Other nodes verify only frames that would set their position.
        let check = !self.cursors.is_empty() || self.ring.position().is_none();
        if check && !self.verify(ctx, from, &mut entry) {
            return FrameResult::Forged;
        }
        if self.ring.position().is_none() && !self.open_at(ctx, from, header.seq) {
            self.schedule_gap(ctx);
            return FrameResult::Dropped;
        }
        if !self.make_space(ctx, entry.frame.len()) && !self.is_needed_first(header.seq) {
            self.schedule_gap(ctx);
            return FrameResult::Dropped;
        }
        let slots = self.slots_for(ctx, header.seq);
        let bytes = entry.frame.len() - BODY_BYTES;
        let added = ctx.policy.trailer_bytes() + sealing::added_bytes(&entry.frame);
        if self.ring.is_beyond(header.seq, slots) {
            self.jump_for(ctx, from, header.seq, &mut entry);
        }
        match self.ring.insert(header.seq, entry, slots) {
            Inserted::Duplicate => {
                self.stats.duplicates += 1;
                return FrameResult::Duplicate;
            }
            Inserted::Beyond => {
                // The frame may belong to another incarnation, so report our position to the
                // parent.
                self.gap.digest_due = true;
                self.schedule_gap(ctx);
                return FrameResult::Dropped;
            }
            Inserted::Next => {}
            Inserted::Ahead => self.schedule_gap(ctx),
            Inserted::Filled => {
                self.stats.repaired += 1;
                for link in &mut self.links {
                    link.window.on_filled(header.seq);
                }
            }
        }
        self.stats.bytes += bytes as u64;
        self.stats.frames += 1;
        self.files.on_pushed(ctx, header.seq);
        if self.files.latest.is_some() {
            let payload = bytes.saturating_sub(added);
            self.files
                .on_file_frame(ctx, header.seq, payload, header.flags & FLAG_LAST != 0);
            self.files.spool(&mut self.ring, ctx, header.seq);
        }
        if self.ring.has_gap() {
            self.skip_what_is_gone(ctx);
            self.schedule_gap(ctx);
        }
        if header.seq.is_multiple_of(EVICT_EVERY) {
            self.evict_stable(ctx);
        } else {
            self.count_bytes(ctx);
        }
        self.distribute(ctx, sinks);
        self.digest_if_due(ctx);
        FrameResult::Accepted
    }

    /// The span that the ring may have for the sake of frame `seq`.
    fn slots_for(&self, ctx: &Ctx<'_>, seq: u64) -> usize {
        if self.has_pieces() && self.ring.first().map(incarnation) == Some(incarnation(seq)) {
            let held = self.ring.slots() + slots_max(&self.ring, ctx);
            return self.files.file_of(seq).map_or(held, |_| file::SLOTS_MAX);
        }
        slots_max(&self.ring, ctx)
    }

    /// Whether the ring has space for `bytes`, if necessary after an eviction.
    fn make_space(&mut self, ctx: &mut Ctx<'_>, bytes: usize) -> bool {
        bytes <= space(&self.ring, ctx) || {
            self.evict_stable(ctx);
            bytes <= space(&self.ring, ctx)
        }
    }

    /// Verifies the tag once, and reports the sender of a forged frame.
    fn verify(&mut self, ctx: &mut Ctx<'_>, from: PeerIndex, entry: &mut RingEntry) -> bool {
        entry.authentic = entry.authentic || ctx.is_authentic(&entry.frame);
        if !entry.authentic {
            self.stats.forged += 1;
            ctx.offence(from, Offence::Forged);
            self.schedule_gap(ctx);
        }
        entry.authentic
    }

    /// Sets the start position when the first frame arrives. Returns whether `seq` fits.
    ///
    /// The start is the minimum of the parent's offer, earlier promises and local requests. Frames
    /// that the parent cannot supply are skipped later.
    fn open_at(&mut self, ctx: &mut Ctx<'_>, from: PeerIndex, seq: u64) -> bool {
        let up = self.upstreams.iter().find(|up| up.peer == from);
        let Some(offered) = up.and_then(|up| up.start) else {
            return false;
        };
        let slots = slots_max(&self.ring, ctx) as u64;
        let fits = |start: &u64| seq.checked_sub(*start).is_some_and(|ahead| ahead < slots);
        let requested_start = self.requested_start().filter(|requested_start| {
            incarnation(*requested_start) == incarnation(offered) && fits(requested_start)
        });
        let start = offered.min(requested_start.unwrap_or(offered));
        if fits(&start) {
            self.open(start);
            self.queue_tops(ctx);
        }
        fits(&start)
    }

    /// Sets the flow's initial position.
    pub(crate) fn open(&mut self, start: u64) {
        self.ring.open(start);
        for link in &mut self.links {
            link.open(start);
        }
        for cursor in &mut self.cursors {
            cursor.open(start);
        }
    }

    /// Whether eviction is blocked until `seq` arrives. Such a frame is accepted even when the ring
    /// is full; otherwise the frames after the gap would occupy it forever.
    fn is_needed_first(&self, seq: u64) -> bool {
        let first_unstable = self.stable.saturating_add(1);
        let first_unstable = first_unstable.max(self.ring.first().unwrap_or(0));
        self.ring.position() == Some(seq) && seq <= first_unstable && self.acked() == Some(seq - 1)
    }

    /// Frames that the parent may send while ring space is short, otherwise `None`. Without this
    /// limit the parent would retransmit a whole window at line rate.
    pub(crate) fn credit(&self, ctx: &Ctx<'_>) -> Option<u8> {
        let position = self.ring.position()?;
        // Only a node that catches up can reach the limit of its own ring.
        let space = if position <= self.stable {
            space(&self.ring, ctx)
        } else {
            shared_space(&self.ring, ctx)
        };
        let frame_bytes = self.ring.bytes().checked_div(self.ring.frames())?.max(1);
        let frames = (space / frame_bytes).max(self.is_needed_first(position).into());
        let is_short =
            space < ctx.config.complete.window_bytes && frames < ctx.config.complete.window_frames;
        is_short.then(|| u8::try_from(frames).unwrap_or(u8::MAX).min(254))
    }

    /// Jumps to a frame that is far ahead or from a new incarnation of the source. The frame must
    /// be authentic, and the parent must have nothing in between.
    fn jump_for(&mut self, ctx: &mut Ctx<'_>, from: PeerIndex, seq: u64, entry: &mut RingEntry) {
        let Some(first) = self.resumes_after(Some(from)) else {
            return;
        };
        let fits = seq
            .checked_sub(first)
            .is_some_and(|ahead| ahead < slots_max(&self.ring, ctx) as u64);
        if fits && self.verify(ctx, from, entry) {
            self.skip_to(ctx, first);
        }
    }

    /// Skips a gap that the upstream neighbour cannot fill, provided that an authentic frame
    /// follows it or that the gap is only due to a rewind.
    pub(crate) fn skip_what_is_gone(&mut self, ctx: &mut Ctx<'_>) {
        let Some(first) = self.resumes_after(None) else {
            return;
        };
        let end = self.ring.end().unwrap_or(0);
        if self.ring.position() < self.ring.head() {
            let first = self.ring.after_gap().map_or(first, |held| held.min(first));
            return self.skip_to(ctx, first);
        }
        if self.ring.position().map(incarnation) != Some(incarnation(first)) || first >= end {
            return;
        }
        let proof = (first..end).find_map(|seq| self.ring.get(seq));
        if proof.is_some_and(|entry| entry.authentic || ctx.is_authentic(&entry.frame)) {
            self.skip_to(ctx, first);
        }
    }

    /// Gives up on the first gap.
    fn skip_gap(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(first) = self.ring.after_gap() {
            self.skip_to(ctx, first);
        }
    }

    fn skip_to(&mut self, ctx: &mut Ctx<'_>, first: u64) {
        self.bounds.rewind_min = first;
        self.ring.jump(first);
        self.queue_tops(ctx);
    }

    /// Extends the ring back to `seq`, and requests the frames from upstream. Returns `false` if
    /// the ring starts no later, or if the frames are known to be gone or would not fit.
    fn rewind(&mut self, ctx: &mut Ctx<'_>, seq: u64) -> bool {
        // A receiver from before a restart of the source needs all frames since then.
        let seq = seq.max(self.ring.first().map_or(0, incarnation_start));
        let slots = self
            .files
            .file_of(seq)
            .map_or(slots_max(&self.ring, ctx), |_| file::SLOTS_MAX);
        let is_rewound = self.ring.first().is_some_and(|first| seq < first)
            && seq >= self.bounds.rewind_min
            && matches!(self.role, Role::Relay | Role::Former)
            && self.ring.rewind(seq, slots);
        if is_rewound {
            self.files.drop_far_ahead(&mut self.ring, ctx);
            self.count_bytes(ctx);
            self.queue_digests(ctx);
            ctx.arm_tick();
        }
        is_rewound
    }

    /// Where to resume if the next frame is unavailable upstream. Always `None` for a former
    /// source, whose frames any neighbour may have.
    fn resumes_after(&self, from: Option<PeerIndex>) -> Option<u64> {
        let position = self
            .ring
            .position()
            .filter(|&next| !self.files.expects_piece(next))?;
        let up = match from {
            Some(from) => self.upstreams.iter().find(|up| up.peer == from),
            None => self.upstreams.first(),
        };
        let is_current = |up: &&Upstream| up.confirmed && up.echoed_position == Some(position);
        let up = up.filter(|up| is_current(up) && self.role != Role::Former)?;
        up.segments.resumes_after(position)
    }

    /// Passes new frames to local sinks and downstream neighbours.
    pub(crate) fn distribute(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        for sink in sinks.iter_mut() {
            self.deliver(ctx, sink);
        }
        for index in 0..self.links.len() {
            self.mark_ready(ctx, index);
        }
    }

    /// Puts this flow in a neighbour's ready queue if there are frames for it.
    pub(crate) fn mark_ready(&mut self, ctx: &mut Ctx<'_>, index: usize) {
        let pushed_end = self.pushed_end();
        let link = &mut self.links[index];
        let Some(peer) = link.peer().filter(|_| !link.window.is_queued) else {
            return;
        };
        if link.next(&self.ring, pushed_end).is_none() || !ctx.peers.get(peer).up {
            return;
        }
        link.window.is_queued = true;
        ctx.peers.get_mut(peer).ready.push_back(self.name.at);
        ctx.peers.wake(peer);
    }

    /// The end of the frames that all children get from this node.
    fn pushed_end(&self) -> u64 {
        if self.files.has_held_pieces(&self.ring) {
            self.files
                .pushed_end
                .max(self.ring.current_first().unwrap_or(0))
        } else {
            u64::MAX
        }
    }

    /// Writes frames for `peer` until `out` holds `budget` bytes. Returns whether more are pending.
    pub(crate) fn write_data(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) -> bool {
        let (here, pushed_end) = (Presence::Here(peer), self.pushed_end());
        let Some(link) = self.links.iter_mut().find(|link| link.presence == here) else {
            return false;
        };
        let may_lack_key =
            ctx.keys.former.is_some() && !link.has_former_key && self.role != Role::Former;
        while let Some((seq, again)) = link.next(&self.ring, pushed_end) {
            if out.len() >= budget {
                return true;
            }
            let Some(entry) = self.ring.get(seq) else {
                break;
            };
            if !entry.is_resident() {
                link.window.is_queued = false;
                (seq..seq + READ_AHEAD).for_each(|seq| self.load(ctx, seq));
                self.files.on_file_requested(self.role, ctx);
                return false;
            }
            let hop = Hop {
                seq: ctx.peers.get_mut(peer).sender.next_hop(),
                clock_us: ctx.now.0,
                left: entry.left(ctx.now),
                limit: entry.hop_limit,
                flags: entry.delay_bound.hop_flags(),
            };
            let copy = if is_piece(&entry.frame) {
                Some(piece::to_frame(&ctx.keys.current, &entry.frame))
            } else if may_lack_key {
                ctx.under_current_key(&entry.frame, entry.age(ctx.now))
            } else {
                None
            };
            let sealed = copy.as_ref().unwrap_or(&entry.frame);
            out.extend_from_slice(&rewrite(sealed, hop));
            out.extend_from_slice(&sealed[BODY_BYTES..]);
            link.window.on_written(seq, hop.seq);
            self.stats.copies += 1;
            self.stats.resent += u64::from(again);
        }
        link.window.is_queued = false;
        ctx.arm_tick();
        false
    }

    /// Highest sequence number acknowledged by all active sinks at or below this node; `None` until
    /// the flow has a position.
    pub(crate) fn acked(&self) -> Option<u64> {
        let first = self.ring.first()?;
        let mut acked = self.ring.position()? - 1;
        for cursor in &self.cursors {
            acked = acked.min(cursor.acked(first));
        }
        for link in &self.links {
            // A child may get a file from its partners although this ring has dropped it.
            let kept = self.files.file_of(link.ack.saturating_add(1));
            acked = acked.min(link.acked(kept.map_or(first, |kept| kept.min(first))));
        }
        Some(acked)
    }

    /// Propagates an acknowledgement: advances the window at the source, or informs the parent.
    pub(crate) fn on_acked(&mut self, ctx: &mut Ctx<'_>) {
        if self.role == Role::Source {
            self.advance_stable(ctx);
        } else {
            self.evict_stable(ctx);
            self.digest_if_due(ctx);
        }
        ctx.arm_tick();
    }

    /// Evicts the frames that are neither needed nor kept, and updates the byte total.
    pub(crate) fn evict_stable(&mut self, ctx: &mut Ctx<'_>) {
        let acked = self.stable.min(self.acked().unwrap_or(0));
        let others = *ctx.ring_bytes - self.counted_bytes;
        let kept_from = self.files.kept_from();
        if evict(&mut self.ring, ctx, acked, kept_from, others) && ctx.policy.keep_for.is_some() {
            self.bounds.rewind_min = self.bounds.rewind_min.max(self.ring.first().unwrap_or(0));
        }
        if self.files.latest.is_some() || self.files.last_piece > 0 {
            self.evict_files(ctx, acked);
        }
        self.count_bytes(ctx);
    }

    fn count_bytes(&mut self, ctx: &mut Ctx<'_>) {
        let bytes = memory(&self.ring, ctx);
        *ctx.ring_bytes = *ctx.ring_bytes - self.counted_bytes + bytes;
        self.counted_bytes = bytes;
        self.sync_crowd(ctx);
    }

    /// Evicts expired frames, and compacts those that arrived by `before`. Returns whether any
    /// frames remain.
    pub(crate) fn sweep(&mut self, ctx: &mut Ctx<'_>, before: Time) -> bool {
        self.evict_stable(ctx);
        self.ring.compact(before);
        if self.links.iter().any(|link| self.needs_stable(ctx, link)) {
            ctx.arm_tick();
        }

        self.ring.frames() > 0
    }

    /// Records that the overlay's key has changed.
    pub(crate) fn on_new_key(&mut self) {
        for link in &mut self.links {
            link.has_former_key = true;
        }
    }

    /// Moves the tags of the held frames from one key to another.
    pub(crate) fn reseal(&mut self, from: &[u8; 32], to: &[u8; 32]) {
        self.ring.reseal(from, to);
    }

    /// Releases the flow's bytes and timer.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>) {
        *ctx.ring_bytes -= self.counted_bytes;
        self.counted_bytes = 0;
        self.files.close_files(ctx);
        ctx.timers.clear(Timer::Gap(self.name.at));
    }

    /// The receipts from frame `first` on.
    pub(crate) fn receipts_from(&self, first: u64) -> Vec<Receipt> {
        self.reports.receipts.in_force(first).collect()
    }

    pub(crate) fn has_unheard_receipt(&self, me: NodeId) -> bool {
        self.role == Role::Relay && self.reports.receipts.is_unheard(me)
    }

    /// The frame before the position; 0 without one.
    fn last_frame(&self) -> u64 {
        self.ring.position().unwrap_or(0).saturating_sub(1)
    }

    pub(crate) fn holds(&self, seq: u64) -> bool {
        self.ring.get(seq).is_some()
    }

    pub(crate) const fn tag(&self) -> u64 {
        self.name.tag
    }

    pub(crate) fn snapshot(&self) -> FlowStats {
        FlowStats {
            progress: FlowProgress {
                held: self.ring.frames(),
                next: self.ring.position().unwrap_or(0),
                acked: self.acked().unwrap_or(0),
                stable: self.stable,
                left_behind: self.reports.receipts.left_behind(),
            },
            ..self.stats.clone()
        }
    }
}
