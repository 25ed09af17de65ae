//! Flows of a timed class: at most once, in order, and never after the deadline.
//!
//! Each first copy is forwarded to all other neighbours immediately. At a node with sinks, frames
//! also pass through a reorder buffer. The source sends a top every second, so that sinks can count
//! frames lost at the end of a stream.

mod neighbours;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::{Offence, Time};

use crate::{
    ack::Top,
    command::Delivery,
    complete::last_flag,
    config::Config,
    dedup::{Dedup, Seen},
    feeds::EagerPeers,
    flow::{ControlHeader, Ctx, FlowName, Timer},
    forward::Verdict,
    header::{BODY_BYTES, FLAG_LAST, Header, Kind, sealed},
    install::{Install, InstallError},
    peer::{PeerIndex, PendingControl},
    queue::{Queued, left_units},
    recent::RecentFrames,
    route::{FrameCopy, PlanRouter},
    segments::incarnation,
    served::ServedChildren,
    sink::LocalSink,
    source::{Batch, Sent, data_header, ms_since},
    stats::FlowStats,
};

/// Interval between the source's tops.
const TOP_PERIOD: Duration = Duration::from_secs(1);
/// Maximum pending checkpoints, enough for a deadline of one minute. Overflow: the oldest is
/// dropped, which delays the count of lost frames.
const CHECKPOINTS_MAX: usize = 64;

/// An entry of the reorder buffer.
#[derive(Debug)]
struct Waiting {
    /// `None` for a frame that arrived late, which is neither delivered nor awaited.
    frame: Option<Bytes>,
    deadline: Time,
}

/// State of one timed flow at this node.
#[derive(Debug)]
pub(crate) struct Timed {
    pub(crate) name: FlowName,
    deadline: Duration,
    window: Dedup,
    /// At most `reorder_frames` entries. Overflow: the first gap is skipped.
    order: BTreeMap<u64, Waiting>,
    /// Next sequence number to deliver; 0 before the first frame.
    next: u64,
    /// Deadline of the last frame released.
    last_deadline: Time,
    /// Next sequence number to send; `None` until a local source attaches.
    local_next: Option<u64>,
    started: Option<Time>,
    /// Times at which the source had sent all frames below a sequence number.
    checkpoints: VecDeque<(Time, u64)>,
    /// All frames below this sequence number were sent and are past their deadline.
    top: u64,
    top_sent_at: Time,
    /// Installed plans. Without them, frames go to all neighbours.
    pub(crate) route: Option<Box<PlanRouter>>,
    /// Prune and graft state in a multi-sender overlay.
    eager: Option<EagerPeers>,
    /// Children that receive their frames through a plan.
    pub(crate) served: ServedChildren,
    /// Frames for new neighbours.
    recent: RecentFrames,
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
            order: BTreeMap::new(),
            next: 0,
            last_deadline: Time::ZERO,
            local_next: None,
            started: None,
            checkpoints: VecDeque::new(),
            top: 0,
            top_sent_at: Time::ZERO,
            route: None,
            eager,
            served: ServedChildren::default(),
            recent: RecentFrames::default(),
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
    ) -> Verdict {
        // Only an authentic frame may reach a sink, or discard the dedup window by a jump.
        let check = !sinks.is_empty() || self.window.is_jump(header.seq);
        if check && !ctx.is_authentic(&item.frame) {
            self.stats.forged += 1;
            ctx.offence(from, Offence::Forged);
            return Verdict::Forged;
        }
        // Our own frames can return over a mesh or from a new neighbour.
        let is_own = self.local_next.is_some();
        let seen = if is_own {
            Seen::Again
        } else {
            self.window.mark(header.seq)
        };
        if let Some(eager) = &mut self.eager
            && eager.on_copy(ctx.now, from, seen == Seen::First)
        {
            ctx.queue_control(from, PendingControl::Digest(self.name.at));
        }
        let copy = FrameCopy {
            seq: header.seq,
            epoch: header.epoch,
            from: Some(from),
            item: &item,
        };
        match seen {
            Seen::First => {}
            Seen::Again => {
                self.stats.duplicates += 1;
                if let Some(route) = &mut self.route {
                    route.on_duplicate(ctx, copy, &mut self.stats);
                }
                return Verdict::Duplicate;
            }
            Seen::Old => {
                if let Some(route) = &mut self.route {
                    route.acknowledge(ctx, &copy);
                }
                self.stats.late += u64::from(!sinks.is_empty());
                return Verdict::Late;
            }
        }
        self.stats.bytes += (item.frame.len() - BODY_BYTES) as u64;
        self.stats.frames += 1;
        let late = item.expires <= ctx.now;
        if !late {
            self.forward(ctx, copy, targets);
        } else if let Some(route) = &mut self.route {
            route.acknowledge(ctx, &copy);
        }
        ctx.arm_tick();
        if !sinks.is_empty() {
            let frame = (!late).then(|| item.frame.clone());
            self.arrange(ctx, header.seq, frame, item.expires, sinks);
        }
        if late {
            return Verdict::Late;
        }
        self.recent.keep(ctx, item);
        Verdict::Accepted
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
        if item.hop_limit == 0 {
            return;
        }
        for &target in targets {
            let eager = self.eager.as_ref();
            let is_pruned = eager.is_some_and(|eager| eager.is_pruned_by(ctx.now, target));
            let is_served = self.served.has(ctx.now, target, copy.epoch);
            if Some(target) == copy.from || is_served || is_pruned {
                continue;
            }
            let peer = ctx.peers.get_mut(target);
            if !peer.up || !item.fits(ctx.now, peer.delay) {
                self.stats.dropped += 1;
                continue;
            }
            self.stats.dropped += peer.timed.push(ctx.now, item.clone());
            self.stats.copies += 1;
            ctx.peers.wake(target);
        }
    }

    /// Passes a frame to the reorder buffer. `frame` is `None` if it arrived late.
    fn arrange(
        &mut self,
        ctx: &mut Ctx<'_>,
        seq: u64,
        frame: Option<Bytes>,
        deadline: Time,
        sinks: &mut [LocalSink],
    ) {
        if self.next == 0 {
            self.next = seq;
        }
        if seq < self.next {
            // This frame was skipped earlier and counted as lost.
            self.stats.lost = self.stats.lost.saturating_sub(1);
            self.stats.late += 1;
            return;
        }
        let waiting = Waiting { frame, deadline };
        if seq == self.next && self.order.is_empty() {
            self.pass(ctx, seq, waiting, sinks);
            return;
        }
        self.order.insert(seq, waiting);
        self.release(ctx, sinks);
    }

    /// Releases the frames that are in order or have waited long enough.
    fn release(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        while let Some((&seq, waiting)) = self.order.first_key_value() {
            let gap = seq.saturating_sub(self.next);
            let restart = incarnation(seq) != incarnation(self.next);
            let full = self.order.len() > ctx.config.order_frames;
            let until = give_up_at(ctx.config, self.last_deadline, waiting.deadline, gap);
            if gap > 0 && !restart && !full && ctx.now < until {
                ctx.timers.set_earliest(Timer::Reorder(self.name.at), until);
                return;
            }
            if !restart {
                self.stats.lost += gap;
                self.stats.offered += gap;
            }
            if gap > 0 {
                self.graft(ctx, seq - 1);
            }
            let Some(waiting) = self.order.remove(&seq) else {
                return;
            };
            self.pass(ctx, seq, waiting, sinks);
        }
    }

    /// Handles the reorder timer.
    pub(crate) fn on_order(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        self.release(ctx, sinks);
    }

    /// Delivers one frame to all sinks, or counts it as late.
    fn pass(&mut self, ctx: &mut Ctx<'_>, seq: u64, waiting: Waiting, sinks: &mut [LocalSink]) {
        self.next = seq.saturating_add(1);
        self.last_deadline = self.last_deadline.max(waiting.deadline);
        self.stats.offered += 1;
        let Some(frame) = waiting.frame.filter(|_| ctx.now <= waiting.deadline) else {
            self.stats.late += 1;
            return;
        };
        self.stats.on_time += 1;
        let left = waiting.deadline - ctx.now;
        self.stats
            .latency
            .record(self.deadline.saturating_sub(left));
        self.deliver(ctx, seq, &frame, sinks);
    }

    fn deliver(&mut self, ctx: &mut Ctx<'_>, seq: u64, frame: &Bytes, sinks: &mut [LocalSink]) {
        for sink in sinks {
            let delivery = Delivery {
                att: sink.att,
                flow: self.name.id,
                seq,
                flags: last_flag(frame),
                data: frame.slice(BODY_BYTES..),
            };
            self.stats.dropped += sink.offer(ctx.now, ctx.config, self.name.at, delivery, ctx.out);
        }
    }

    /// Attaches the local source.
    pub(crate) fn begin(&mut self, seq_first: u64) {
        // The source needs no eager peers for its own frames.
        self.eager.iter_mut().for_each(|eager| eager.set_target(0));
        let next = self.local_next.unwrap_or(0).max(seq_first);
        self.local_next = Some(next);
    }

    /// Sends a batch, which is always accepted whole.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &Batch<'_>,
        targets: &[PeerIndex],
        sinks: &mut [LocalSink],
    ) -> Option<Sent> {
        let first = self.local_next?;
        let n = batch.frames.len();
        let started = *self.started.get_or_insert(ctx.now);
        let ms = ms_since(started, ctx.now);
        let expires = ctx.now + self.deadline;
        let planned = self.route.as_ref().map_or(0, |route| route.epoch(ctx.now));
        for (seq, payload) in (first..).zip(batch.frames) {
            let epoch = self.admit(ctx.now, planned);
            let is_last = batch.last && seq + 1 == first + n as u64;
            let flags = if is_last { FLAG_LAST } else { 0 };
            let left = left_units(ctx.now, expires);
            let header = Header {
                epoch,
                ..data_header(&self.name, seq, left, flags, ms)
            };
            let frame = sealed(&ctx.key, &header, payload);
            self.stats.bytes += payload.len() as u64;
            self.deliver(ctx, seq, &frame, sinks);
            let item = Queued::new(ctx.now, frame, expires, ctx.config.hops_max);
            let copy = FrameCopy {
                seq,
                epoch,
                from: None,
                item: &item,
            };
            self.forward(ctx, copy, targets);
            self.recent.keep(ctx, item);
        }
        self.stats.frames += n as u64;
        self.stats.on_time += if sinks.is_empty() { 0 } else { n as u64 };
        self.local_next = Some(first + n as u64);
        ctx.arm_tick();
        Some(Sent { seq: first, n })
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

    /// Handles a top: all earlier frames were sent and are past their deadline.
    pub(crate) fn on_top(
        &mut self,
        ctx: &mut Ctx<'_>,
        top: &Top,
        targets: &[PeerIndex],
    ) -> Verdict {
        let Some(&(_, end)) = top.segments.runs().last() else {
            return Verdict::Accepted;
        };
        // Tops are not authenticated. One may count up to a window of frames as lost, but never
        // moves the window.
        let is_plausible = end.saturating_sub(self.window.top()) < self.window.bits();
        if end <= self.top || !is_plausible {
            return Verdict::Dropped;
        }
        self.top = end;
        // Tops also arrive from pruned neighbours, so they reveal missing frames.
        if end > self.window.top() {
            self.graft(ctx, end);
        }
        self.queue_tops(ctx, targets);
        Verdict::Accepted
    }

    fn queue_tops(&mut self, ctx: &mut Ctx<'_>, targets: &[PeerIndex]) {
        let heads = self
            .route
            .as_ref()
            .map_or_else(Vec::new, |route| route.next_hops());
        for &target in targets.iter().chain(&heads) {
            let want = PendingControl::Top(self.name.at);
            if !ctx.peers.get(target).control.contains(&want) {
                ctx.queue_control(target, want);
            }
        }
    }

    /// Writes the top queued for `peer`.
    pub(crate) fn write_top(&self, ctx: &mut Ctx<'_>, peer: PeerIndex, out: &mut BytesMut) {
        if self.top > 0 {
            let mut top = Top::default();
            top.segments.push(self.top, self.top);
            let control = ControlHeader {
                kind: Kind::Top,
                flags: 0,
                seq: self.top,
            };
            ctx.write_control(peer, self.name.tag, control, &top.encode(), out);
        }
    }

    /// Runs periodic work. Returns whether another tick is needed.
    pub(crate) fn on_tick(&mut self, ctx: &mut Ctx<'_>, targets: &[PeerIndex]) -> bool {
        let is_planned = self.route.as_mut().is_some_and(|route| route.on_tick(ctx));
        let has_pending = self.report_counts(ctx) | self.recent.expire(ctx);
        self.announce_top(ctx, targets) || is_planned || has_pending
    }

    /// At the source: records a checkpoint and announces the frames that are past their deadline.
    /// Returns whether some frames are still unannounced.
    fn announce_top(&mut self, ctx: &mut Ctx<'_>, targets: &[PeerIndex]) -> bool {
        let Some(next) = self.local_next else {
            return false;
        };
        if ctx.now - self.top_sent_at < TOP_PERIOD {
            return true;
        }
        self.top_sent_at = ctx.now;
        if self.checkpoints.back().is_none_or(|&(_, sent)| sent < next) && self.stats.offered > 0 {
            if self.checkpoints.len() >= CHECKPOINTS_MAX {
                self.checkpoints.pop_front();
            }
            self.checkpoints.push_back((ctx.now, next));
        }
        let past = |at: Time| at + self.deadline + TOP_PERIOD <= ctx.now;
        while let Some(&(at, sent)) = self.checkpoints.front()
            && past(at)
        {
            // The last checkpoint stays, to record what has been announced.
            if self.top < sent {
                self.top = sent;
            }
            if self.checkpoints.len() == 1 {
                break;
            }
            self.checkpoints.pop_front();
        }
        self.queue_tops(ctx, targets);
        self.top < next
    }

    /// Returns the counters. Frames that a top announced but that never arrived count as lost.
    pub(crate) fn snapshot(&self, has_sinks: bool) -> FlowStats {
        let tail = if has_sinks && self.next > 0 && self.order.is_empty() {
            self.top.saturating_sub(self.next)
        } else {
            0
        };
        FlowStats {
            lost: self.stats.lost + tail,
            offered: self.stats.offered + tail,
            held: self.order.len(),
            held_bytes: self
                .order
                .values()
                .filter_map(|w| w.frame.as_ref())
                .map(Bytes::len)
                .sum(),
            next: self.local_next.unwrap_or(self.next),
            ..self.stats.clone()
        }
    }

    /// Releases the flow's timers, frames and plans.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>) {
        ctx.timers.clear(Timer::Reorder(self.name.at));
        self.recent.clear(ctx);
        if let Some(route) = &mut self.route {
            route.close(ctx);
        }
    }
}

/// When to stop waiting for `gap` missing frames between deadlines `before` and `after`.
///
/// This is the interpolated deadline of the last missing frame. It always precedes `after`, so
/// reordering makes no frame late.
fn give_up_at(config: &Config, before: Time, after: Time, gap: u64) -> Time {
    let span = after.0.saturating_sub(before.0);
    let own = before.0 + span - span / gap.saturating_add(1);
    let margin = u64::try_from(config.order_margin.as_micros()).unwrap_or(0);
    Time(own.min(after.0.saturating_sub(margin)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_missing_frame_without_making_others_late() {
        let config = Config::default();
        let at = |before, after, gap| give_up_at(&config, Time(before), Time(after), gap);
        assert_eq!(at(100_000, 200_000, 1), Time(150_000));
        assert_eq!(at(100_000, 200_000, 3), Time(175_000));
        assert_eq!(
            at(200_000, 200_000, 1),
            Time(198_000),
            "frames of one batch share a deadline"
        );
    }
}
