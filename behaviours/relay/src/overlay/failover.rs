//! Failover for timed flows in a tree: keepalives on each edge, and catch-up on new ones.
//!
//! **Keepalives.** While frames flow, and for [`ACTIVE_FOR`] afterwards, a node sends each tree
//! neighbour a keepalive every [`INTERVAL`]. It reports a neighbour that breaks this promise as
//! silent, and keeps sending to it. Only direct neighbours notice a failure, because a node that
//! receives no frames still sends keepalives.
//!
//! **Catch-up.** On a new edge or channel, both ends send their *holdings*: the frames that they
//! have of each flow. A node sends no frames until it knows the other end's holdings. It then sends
//! the recent frames that are missing there, followed by the new ones. Frames thus arrive once and
//! in order, at the pace of any other frame.
//!
//! A neighbour whose policy lacks failover sends neither message. It promises nothing, so it is
//! never silent, and it receives frames after [`HOLDINGS_TIMEOUT`].

mod watch;
pub(crate) mod wire;

use std::time::Duration;

use bytes::BytesMut;
use opus_core::{OverlayId, Time};

use self::{
    watch::{INTERVAL, Watch},
    wire::{EDGE_TAG, EdgeMessage, Holdings},
};
use super::flows::{Flow, STREAMS, SourceFlows};
use crate::{
    command::Event,
    context::{ControlHeader, Ctx, Timer},
    header::{FrameKind, tag_and_seq},
    peer::{PeerIndex, PendingControl},
    timed::{CATCH_UP_TIME, Timed},
};

/// Time for which keepalives continue after the last frame. It exceeds the pause between two
/// segments of a video, and the change to another sender.
const ACTIVE_FOR: Duration = Duration::from_secs(30);
/// Maximum wait for a neighbour's holdings: several round trips, and well below [`CATCH_UP_TIME`].
const HOLDINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// The source slots of an overlay.
type Streams = [Option<SourceFlows>];

/// The failover state of one overlay.
#[derive(Debug)]
pub(crate) struct Failover {
    overlay: OverlayId,
    slot: u16,
    /// Earlier frames are not owed to this node.
    joined: Time,
    /// End of the keepalives.
    active_until: Time,
    next_keepalive: Time,
    /// The deadline of the timer, if it is set.
    due: Option<Time>,
    /// One for each tree neighbour.
    edges: Vec<Edge>,
    /// The neighbours that receive new frames.
    targets: Vec<PeerIndex>,
}

#[derive(Debug)]
struct Edge {
    peer: PeerIndex,
    is_child: bool,
    /// Start of the wait for the neighbour's holdings, while it lasts.
    waiting_since: Option<Time>,
    /// Earliest time for another catch-up, so that requests can at most double the upload.
    next_catch_up: Time,
    watch: Watch,
}

impl Failover {
    pub(crate) const fn new(now: Time, overlay: OverlayId, slot: u16) -> Self {
        Self {
            overlay,
            slot,
            joined: now,
            active_until: Time::ZERO,
            next_keepalive: Time::ZERO,
            due: None,
            edges: Vec::new(),
            targets: Vec::new(),
        }
    }

    /// Replaces the tree edges. Frames that are queued for former neighbours are dropped, because
    /// their new neighbours send them.
    pub(crate) fn set_edges(
        &mut self,
        ctx: &mut Ctx<'_>,
        neighbours: &[PeerIndex],
        parent: Option<PeerIndex>,
        streams: &mut Streams,
    ) {
        for edge in self
            .edges
            .extract_if(.., |it| !neighbours.contains(&it.peer))
        {
            drop_queued(ctx, edge.peer, streams);
        }
        self.targets.retain(|peer| neighbours.contains(peer));
        for &peer in neighbours {
            let is_child = parent != Some(peer);
            if let Some(edge) = self.edge(peer) {
                edge.is_child = is_child;
                continue;
            }
            self.edges.push(Edge {
                peer,
                is_child,
                waiting_since: None,
                next_catch_up: Time::ZERO,
                watch: Watch::default(),
            });
            self.request_holdings(ctx, peer);
        }
    }

    /// Stops sending frames to the neighbour `peer` until it has stated its holdings.
    pub(crate) fn request_holdings(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        let Some(edge) = self.edge(peer) else { return };
        edge.waiting_since = Some(ctx.now);
        self.targets.retain(|&target| target != peer);
        queue_once(ctx, peer, PendingControl::Holdings(self.slot));
        self.wake_by(ctx, ctx.now + HOLDINGS_TIMEOUT);
    }

    /// Records that a frame was sent or received, which keeps the keepalives going.
    pub(crate) fn on_frame(&mut self, ctx: &mut Ctx<'_>) {
        self.active_until = ctx.now + ACTIVE_FOR;
        self.wake_by(ctx, self.next_keepalive.max(ctx.now));
    }

    /// Handles a keepalive, with or without holdings. Returns `false` if `from` is no neighbour.
    pub(crate) fn on_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        message: &EdgeMessage,
        streams: &mut Streams,
    ) -> bool {
        let (overlay, slot, now) = (self.overlay, self.slot, ctx.now);
        let Some(edge) = self.edge(from) else {
            return false;
        };
        if edge
            .watch
            .on_keepalive(now, message.promise.min(ACTIVE_FOR))
        {
            report(ctx, overlay, from, false);
        }
        let deadline = edge.deadline(ctx);
        if let Some(holdings) = &message.holdings {
            if holdings.is_request {
                queue_once(ctx, from, PendingControl::Holdings(slot));
            }
            if edge.waiting_since.is_some() || (holdings.is_request && edge.next_catch_up <= now) {
                edge.next_catch_up = now + CATCH_UP_TIME;
                self.catch_up(ctx, from, holdings, streams);
            }
        }
        if let Some(deadline) = deadline {
            self.wake_by(ctx, deadline);
        }
        true
    }

    /// Sends the keepalives that are due, and reports the neighbours that have fallen silent.
    pub(crate) fn on_timer(&mut self, ctx: &mut Ctx<'_>, streams: &mut Streams) {
        let now = ctx.now;
        let lateness = self.due.take().map_or(Duration::ZERO, |due| now - due);
        let is_active = now < self.active_until;
        let sends = is_active && self.next_keepalive <= now;
        if sends {
            self.next_keepalive = now + INTERVAL;
        }
        let mut next = is_active.then_some(self.next_keepalive);
        let mut overdue = Vec::new();
        for edge in &mut self.edges {
            if sends {
                queue_once(ctx, edge.peer, PendingControl::Keepalive(self.slot));
            }
            let link = ctx.peers.get(edge.peer);
            let (heard, margin) = (link.receiver.heard(), edge.margin(ctx));
            if let Some(is_silent) = edge.watch.check(now, heard, lateness, margin) {
                report(ctx, self.overlay, edge.peer, is_silent);
            }
            let timeout = edge.waiting_since.map(|since| since + HOLDINGS_TIMEOUT);
            if timeout.is_some_and(|at| at <= now) {
                overdue.extend(edge.waiting_since.map(|since| (edge.peer, now - since)));
            }
            let deadlines = [next, edge.deadline(ctx), timeout.filter(|&at| at > now)];
            next = deadlines.into_iter().flatten().min();
        }
        for (peer, age) in overdue {
            self.catch_up(ctx, peer, &Holdings::of_newcomer(age), streams);
        }
        if let Some(next) = next {
            self.wake_by(ctx, next);
        }
    }

    /// Writes a keepalive for `peer`, which also states the holdings if `streams` are given.
    pub(crate) fn write(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        streams: Option<&mut Streams>,
        out: &mut BytesMut,
    ) {
        let Some(is_request) = self.edge(peer).map(|edge| edge.waiting_since.is_some()) else {
            return;
        };
        let holdings = streams.map(|streams| Holdings {
            is_request,
            age: ctx.now - self.joined,
            flows: timed_flows(streams)
                .filter_map(|(_, flow)| Some((flow.name.tag, flow.received()?)))
                .collect(),
        });
        let message = EdgeMessage {
            promise: self.active_until - ctx.now,
            holdings,
        };
        let control = ControlHeader {
            kind: FrameKind::Top,
            flags: 0,
            seq: self.overlay.0,
        };
        ctx.write_control(peer, EDGE_TAG, control, &message.encode(), out);
    }

    /// Clears the timer, and withdraws the reports of silence.
    pub(crate) fn close(self, ctx: &mut Ctx<'_>) {
        ctx.timers.clear(Timer::Keepalive(self.slot));
        for edge in self.edges.iter().filter(|edge| edge.watch.is_silent()) {
            report(ctx, self.overlay, edge.peer, false);
        }
    }

    /// The neighbours that receive new frames.
    pub(crate) fn targets(&self) -> &[PeerIndex] {
        &self.targets
    }

    /// Queues the recent frames that `peer` lacks, and resumes sending it new ones.
    fn catch_up(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        holdings: &Holdings,
        streams: &mut Streams,
    ) {
        let Some(edge) = self.edge(peer) else { return };
        edge.waiting_since = None;
        let is_child = edge.is_child;
        drop_queued(ctx, peer, streams);
        // The frames of an overlay's only source never travel up the tree.
        for (_, flow) in timed_flows(streams).filter(|&(slot, _)| is_child || slot >= STREAMS) {
            let received = holdings.flows.get(&flow.name.tag).copied();
            flow.catch_up(ctx, peer, received.unwrap_or_default(), holdings.age);
        }
        if !self.targets.contains(&peer) {
            self.targets.push(peer);
        }
    }

    fn wake_by(&mut self, ctx: &mut Ctx<'_>, at: Time) {
        if self.due.is_none_or(|due| at < due) {
            self.due = Some(at);
            ctx.timers.set(Timer::Keepalive(self.slot), at);
        }
    }

    fn edge(&mut self, peer: PeerIndex) -> Option<&mut Edge> {
        self.edges.iter_mut().find(|edge| edge.peer == peer)
    }
}

impl Edge {
    fn deadline(&self, ctx: &Ctx<'_>) -> Option<Time> {
        self.watch.deadline(self.margin(ctx))
    }

    /// Extra patience. A parent gets the time to retransmit a lost packet. A child gets none, so
    /// its slot is known to be free when its orphans ask for it.
    fn margin(&self, ctx: &Ctx<'_>) -> Duration {
        if self.is_child {
            Duration::ZERO
        } else {
            INTERVAL / 3 + ctx.peers.get(self.peer).delay.one_way.saturating_mul(2)
        }
    }
}

/// The timed flows, each with its source slot.
fn timed_flows(streams: &mut Streams) -> impl Iterator<Item = (usize, &mut Timed)> {
    streams.iter_mut().enumerate().flat_map(|(slot, stream)| {
        let flows = stream.iter_mut().flat_map(|stream| &mut stream.flows);
        flows.filter_map(move |flow| match flow {
            Some(Flow::Timed(flow)) => Some((slot, &mut **flow)),
            Some(Flow::Complete(_)) | None => None,
        })
    })
}

/// Drops the frames of `streams` that are queued for `peer`.
fn drop_queued(ctx: &mut Ctx<'_>, peer: PeerIndex, streams: &mut Streams) {
    let tags: Vec<u64> = timed_flows(streams).map(|(_, it)| it.name.tag).collect();
    let queue = &mut ctx.peers.get_mut(peer).timed;
    queue.retain(|item| !tags.contains(&tag_and_seq(&item.frame).0));
}

fn queue_once(ctx: &mut Ctx<'_>, peer: PeerIndex, pending: PendingControl) {
    if !ctx.peers.get(peer).control.contains(&pending) {
        ctx.queue_control(peer, pending);
    }
}

fn report(ctx: &mut Ctx<'_>, overlay: OverlayId, peer: PeerIndex, is_silent: bool) {
    let peer = ctx.peers.get(peer).id;
    ctx.out.emit(Event::Liveness {
        overlay,
        peer,
        is_silent,
    });
}
