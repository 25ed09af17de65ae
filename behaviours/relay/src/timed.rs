//! Flows of a timed class: at most once, in order, and never after the deadline.
//!
//! Each first copy is forwarded to all other neighbours immediately. At a node with sinks, frames
//! also pass through a reorder buffer. The source sends a top every second, so that sinks can count
//! frames lost at the end of a stream.

mod catch_up;
mod control;
pub(crate) mod eager;
mod held;
mod history;
mod keeping;
mod kept;
mod late;
mod pace;
mod packer;
pub(crate) mod pieces;
mod recent;
mod reorder;
mod served;
mod source;

use std::time::Duration;

use bytes::Bytes;
use opus_core::{Offence, Time};

pub(crate) use self::{catch_up::ReceivedFrames, recent::CATCH_UP_TIME};
use self::{
    eager::EagerPeers,
    held::StreamPieces,
    late::LateSinks,
    pace::Pace,
    recent::RecentFrames,
    reorder::{Arrival, OrderedFrame, Released, ReorderBuffer},
    served::ServedChildren,
    source::TimedSource,
};
use crate::{
    command::FrameResult,
    config,
    context::{Ctx, Timer},
    dedup::{Dedup, DedupResult},
    flow::FlowName,
    header::{BODY_BYTES, Header, delivery_flags, sealed},
    install::{Install, InstallError},
    peer::{PeerIndex, PendingControl},
    queue::{Queued, left_units},
    route::{FrameCopy, PlanRouter},
    sink::{LocalSink, locked::DueFrame},
    source::{Batch, SentBatch, data_header},
    stats::{FlowProgress, FlowStats},
};

/// State of one timed flow at this node.
#[derive(Debug)]
pub(crate) struct Timed {
    pub(crate) name: FlowName,
    deadline: Duration,
    window: Dedup,
    reorder: ReorderBuffer,
    source: TimedSource,
    /// All frames below this sequence number were sent and are past their deadline.
    top: u64,
    /// Installed plans. Without them, frames go to all neighbours.
    pub(crate) route: Option<Box<PlanRouter>>,
    /// Prune and graft state in a multi-sender overlay.
    eager: Option<EagerPeers>,
    /// Children that receive their frames through a plan.
    served: ServedChildren,
    /// Frames for new neighbours.
    recent: RecentFrames,
    late: LateSinks,
    pace: Pace,
    /// Present in an overlay with a crowd.
    pieces: Option<Box<StreamPieces>>,
    pub(crate) stats: FlowStats,
    reported: ReportedCounts,
}

/// Counter values at the last [`crate::Event::FlowCounts`].
#[derive(Debug, Default)]
struct ReportedCounts {
    at: Time,
    offered: u64,
    on_time: u64,
}

impl Timed {
    pub(crate) fn new(name: FlowName, deadline: Duration, eager: Option<EagerPeers>) -> Self {
        Self {
            name,
            deadline,
            window: Dedup::new(Dedup::bits_for(deadline)),
            reorder: ReorderBuffer::default(),
            source: TimedSource::default(),
            top: 0,
            route: None,
            eager,
            served: ServedChildren::default(),
            recent: RecentFrames::default(),
            late: LateSinks::default(),
            pace: Pace::default(),
            pieces: None,
            stats: FlowStats::default(),
            reported: ReportedCounts::default(),
        }
    }

    /// Installs a plan. Errors: [`InstallError`]; state is unchanged.
    pub(crate) fn install(
        &mut self,
        ctx: &mut Ctx<'_>,
        install: &Install,
    ) -> Result<(), InstallError> {
        let route = self
            .route
            .get_or_insert_with(|| Box::new(PlanRouter::new(self.name, self.deadline)));
        route.install(ctx, install)?;
        self.window.widen(install.window());
        Ok(())
    }

    /// Bitmap of the 64 frames before `seq`, with `seq - 1` in the lowest bit.
    pub(crate) fn seen_before(&self, seq: u64) -> u64 {
        self.window.before(seq)
    }

    /// The highest sequence number that was sent or received here.
    pub(crate) fn top_received(&self) -> u64 {
        self.source
            .next()
            .map_or(self.window.top(), |next| next.saturating_sub(1))
    }

    /// Whether frame `seq` from a neighbour would be a first copy.
    pub(crate) fn is_new(&self, seq: u64) -> bool {
        self.source.next().is_none() && self.window.is_new(seq)
    }

    /// Limits a frame's remaining time to the flow's deadline.
    pub(crate) fn clamp(&self, left: Duration) -> Duration {
        left.min(self.deadline)
    }

    /// Handles a data frame, and forwards it to all `targets` except its sender.
    pub(crate) fn on_data(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        item: Queued,
        targets: &[PeerIndex],
        sinks: &mut [LocalSink],
    ) -> FrameResult {
        // Only an authentic frame may reach a sink, or discard the dedup window by a jump.
        let check =
            !sinks.is_empty() || ctx.policy.keep_bytes > 0 || self.window.is_jump(header.seq);
        if check && !ctx.is_authentic(&item.frame) {
            self.stats.forged += 1;
            ctx.offence(from, Offence::Forged);
            return FrameResult::Forged;
        }
        // The remaining time is not signed, so a late copy must not displace one on another path.
        if ctx.policy.is_signed
            && item.expires <= ctx.now
            && (self.eager.is_some() || self.route.is_some())
            && self.is_new(header.seq)
        {
            return FrameResult::Late;
        }
        // Our own frames can return over a mesh or from a new neighbour.
        let is_own = self.source.next().is_some();
        let seen = if is_own {
            DedupResult::Duplicate
        } else {
            self.window.mark(header.seq)
        };
        if let Some(eager) = &mut self.eager
            && eager.on_copy(ctx.now, from, seen == DedupResult::First)
        {
            ctx.queue_control(from, PendingControl::Digest(self.name.at));
        }
        let copy = FrameCopy {
            seq: header.seq,
            epoch: header.epoch,
            from: Some(from),
            item: &item,
        };
        if seen != DedupResult::First {
            return self.on_repeat(ctx, copy, seen, !sinks.is_empty());
        }
        self.stats.bytes += (item.frame.len() - BODY_BYTES) as u64;
        self.stats.frames += 1;
        let late = item.expires <= ctx.now;
        if !late {
            self.forward(ctx, copy, targets);
        } else if let Some(route) = &mut self.route {
            route.acknowledge(ctx, &copy);
        }
        self.review_need(ctx, header.epoch, targets, sinks);
        ctx.arm_tick();
        self.watch_pace(ctx);
        let age = self.deadline.saturating_sub(item.expires - ctx.now);
        self.keep(ctx, header.seq, &item.frame, age, sinks);
        if !sinks.is_empty() {
            let frame = OrderedFrame {
                seq: header.seq,
                frame: (!late).then(|| item.frame.clone()),
                deadline: item.expires,
                has_waited: false,
            };
            self.arrange(ctx, frame, sinks);
        }
        if late {
            return FrameResult::Late;
        }
        self.recent.keep(ctx, item, self.eager.is_some());
        FrameResult::Accepted
    }

    /// Handles a frame that was received before, or is too old to tell.
    fn on_repeat(
        &mut self,
        ctx: &mut Ctx<'_>,
        copy: FrameCopy<'_>,
        seen: DedupResult,
        has_sinks: bool,
    ) -> FrameResult {
        if seen == DedupResult::Duplicate {
            self.stats.duplicates += 1;
            if let Some(route) = &mut self.route {
                route.on_duplicate(ctx, copy, &mut self.stats);
            }
            return FrameResult::Duplicate;
        }
        if let Some(route) = &mut self.route {
            route.acknowledge(ctx, &copy);
        }
        self.stats.late += u64::from(has_sinks);
        FrameResult::Late
    }

    /// Forwards a first copy by its plan, and over the tree to nodes that the plan does not serve.
    fn forward(&mut self, ctx: &mut Ctx<'_>, copy: FrameCopy<'_>, targets: &[PeerIndex]) {
        if let Some(route) = &mut self.route
            && route.is_for(&copy)
        {
            route.on_first(ctx, copy, &mut self.stats);
        }
        self.flood(ctx, copy, targets);
    }

    /// Queues a frame for each target that needs it and can receive it in time.
    fn flood(&mut self, ctx: &mut Ctx<'_>, copy: FrameCopy<'_>, targets: &[PeerIndex]) {
        let item = copy.item;
        if item.hop_limit == 0 || item.is_dealt {
            return;
        }
        for &target in targets {
            let eager = self.eager.as_ref();
            let is_pruned = eager.is_some_and(|eager| eager.is_pruned_by(ctx.now, target));
            let is_served = self.is_served(ctx, target, copy.epoch);
            if Some(target) == copy.from || is_served || is_pruned {
                continue;
            }
            let peer = ctx.peers.get_mut(target);
            // A second copy behind that of the plan gains nothing on a link that repairs losses.
            if peer.repairs() && peer.timed.ends_with(&item.frame) {
                continue;
            }
            if !peer.up || !item.fits(ctx.now, peer.delay.one_way) {
                self.stats.dropped += 1;
                continue;
            }
            self.stats.dropped += if ctx.policy.has_failover {
                peer.timed.push_burst(ctx.now, item.clone())
            } else {
                peer.timed.push(ctx.now, item.clone())
            };
            self.stats.copies += 1;
            ctx.peers.wake(target);
        }
    }

    fn is_served(&self, ctx: &Ctx<'_>, child: PeerIndex, epoch: u16) -> bool {
        // A path through other nodes may lead through a forger.
        let is_next_hop = || {
            self.route
                .as_ref()
                .is_some_and(|route| route.is_outbound(child))
        };

        self.served.has(ctx.now, child, epoch) && (!ctx.policy.is_signed || is_next_hop())
    }

    /// Passes a first copy to the sinks, through the reorder buffer.
    fn arrange(&mut self, ctx: &mut Ctx<'_>, frame: OrderedFrame, sinks: &mut [LocalSink]) {
        match self.reorder.insert(ctx.now, frame) {
            Arrival::InOrder(frame) => self.deliver_in_time(ctx, frame, sinks),
            Arrival::Buffered => {
                self.release(ctx, sinks);
                self.watch_gap(ctx);
            }
            Arrival::Skipped => {
                // It was counted as lost when it was skipped.
                self.stats.lost = self.stats.lost.saturating_sub(1);
                self.stats.late += 1;
            }
        }
    }

    /// Delivers the buffered frames that are in order or have waited long enough.
    pub(crate) fn release(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        while let Some(Released {
            frame,
            gap,
            restart,
        }) = self.reorder.pop(ctx, self.name.at)
        {
            if restart {
                // The missing tail that was reported will never be counted.
                self.reported.offered = self.reported.offered.min(self.stats.offered);
            } else {
                self.stats.lost += gap;
                self.stats.offered += gap;
            }
            if gap > 0 {
                self.graft(ctx, frame.seq - 1);
            }
            self.deliver_in_time(ctx, frame, sinks);
        }
    }

    /// Delivers one frame to all sinks, or counts it as late.
    fn deliver_in_time(
        &mut self,
        ctx: &mut Ctx<'_>,
        ordered: OrderedFrame,
        sinks: &mut [LocalSink],
    ) {
        let OrderedFrame {
            seq,
            frame,
            deadline,
            ..
        } = ordered;
        self.stats.offered += 1;
        let Some(frame) = frame.filter(|_| ctx.now <= deadline) else {
            self.stats.late += 1;
            return;
        };
        self.stats.on_time += 1;
        let left = deadline - ctx.now;
        self.stats
            .latency
            .record(self.deadline.saturating_sub(left));
        self.deliver(ctx, seq, &frame, deadline, sinks);
    }

    fn deliver(
        &mut self,
        ctx: &mut Ctx<'_>,
        seq: u64,
        frame: &Bytes,
        deadline: Time,
        sinks: &mut [LocalSink],
    ) {
        for sink in sinks {
            if self
                .late
                .history
                .as_ref()
                .is_some_and(|it| it.withholds(sink.att, seq))
                || self
                    .late
                    .resumed
                    .iter()
                    .any(|it| it.has(ctx.now, sink.att, seq))
            {
                continue;
            }
            let due = DueFrame {
                seq,
                flags: delivery_flags(frame),
                body: frame,
                deadline: Some(deadline),
            };
            if ctx.policy.has_failover {
                sink.allow(ctx.config, frame.len() - BODY_BYTES);
            }
            self.stats.dropped += sink.offer_frame(ctx, &self.name, due);
        }
    }

    /// Attaches the local source.
    pub(crate) fn begin(&mut self, seq_first: u64) {
        // The source needs no eager peers for its own frames.
        self.eager.iter_mut().for_each(|eager| eager.set_target(0));
        self.source.begin(seq_first);
    }

    /// Sends a batch, which is always accepted whole.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &Batch<'_>,
        targets: &[PeerIndex],
        sinks: &mut [LocalSink],
    ) -> Option<SentBatch> {
        let n = batch.frames.len();
        let (first, ms) = self.source.reserve(ctx.now, n)?;
        let expires = ctx.now + self.deadline;
        let planned = self.route.as_ref().map_or(0, |route| route.epoch(ctx.now));
        for (seq, (index, payload)) in (first..).zip(batch.frames.iter().enumerate()) {
            let epoch = self.admit(ctx.now, planned);
            let flags = batch.flags(index);
            let left = left_units(ctx.now, expires);
            let header = Header {
                epoch,
                ..data_header(&self.name, seq, left, flags, ms)
            };
            let payload = ctx.content(&self.name, &header, payload);
            let frame = sealed(&ctx.keys.current, &header, &payload);
            self.stats.bytes += payload.len() as u64;
            self.keep(ctx, seq, &frame, Duration::ZERO, sinks);
            self.deliver(ctx, seq, &frame, expires, sinks);
            let item = Queued {
                is_dealt: self.pack(ctx, &header, &payload),
                ..Queued::new(ctx.now, frame, expires, config::HOPS_MAX)
            };
            let copy = FrameCopy {
                seq,
                epoch,
                from: None,
                item: &item,
            };
            self.forward(ctx, copy, targets);
            self.recent.keep(ctx, item, self.eager.is_some());
        }
        self.stats.frames += n as u64;
        self.stats.on_time += if sinks.is_empty() { 0 } else { n as u64 };
        ctx.arm_tick();
        Some(SentBatch { seq: first, n })
    }

    /// Counts a new frame against the plan of `epoch`. Returns `epoch`, or 0 if the frame exceeds
    /// the plan's rate. The plan's nodes would drop such a frame, but the tree may deliver it.
    fn admit(&mut self, now: Time, epoch: u16) -> u16 {
        let route = self.route.as_mut().filter(|_| epoch != 0);
        if route.is_some_and(|route| !route.admits(now)) {
            self.stats.refused += 1;
            return 0;
        }
        self.stats.offered += 1;
        epoch
    }

    /// Runs periodic work. Tops go to `targets`. Returns whether another tick is needed.
    pub(crate) fn on_tick(
        &mut self,
        ctx: &mut Ctx<'_>,
        targets: &[PeerIndex],
        sinks: &mut [LocalSink],
    ) -> bool {
        let is_planned = self.route.as_mut().is_some_and(|route| route.on_tick(ctx));
        let has_pending = self.report_counts(ctx, !sinks.is_empty())
            | self.recent.expire(ctx)
            | self.serve_kept(ctx, sinks)
            | self.tick_pieces(ctx, sinks);
        self.announce_top(ctx, targets) || is_planned || has_pending
    }

    /// Returns the counters. Frames that a top announced but that never arrived count as lost.
    pub(crate) fn snapshot(&self, has_sinks: bool) -> FlowStats {
        let tail = if has_sinks {
            self.reorder.missing_tail(self.top)
        } else {
            0
        };
        FlowStats {
            lost: self.stats.lost + tail,
            offered: self.stats.offered + tail,
            progress: FlowProgress {
                held: self.reorder.len(),
                next: self.source.next().unwrap_or(self.reorder.next()),
                ..FlowProgress::default()
            },
            ..self.stats.clone()
        }
    }

    /// Releases the flow's timers, frames and plans.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>) {
        ctx.timers.clear(Timer::Reorder(self.name.at));
        ctx.timers.clear(Timer::Gap(self.name.at));
        ctx.timers.clear(Timer::Silence(self.name.at));
        self.recent.clear(ctx);
        self.close_pieces(ctx);
        if let Some(history) = &mut self.late.history {
            history.kept.clear(ctx);
        }
        if let Some(route) = &mut self.route {
            route.close(ctx);
        }
    }
}
