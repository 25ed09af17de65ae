//! Serves the kept frames of a timed flow to new sinks and to children.
//!
//! A node that joined late lacks the earlier frames. When it first needs them, it fetches all that
//! its parent keeps, newest first, and the parent does the same in turn. Meanwhile a sink that
//! asked for them receives no new frames, which preserves their order.

use std::time::Duration;

use bytes::BytesMut;
use opus_core::Time;

use super::kept::KeptFrames;
use crate::{
    context::{ControlHeader, Ctx},
    digest::Top,
    flow::FlowName,
    header::{BODY_BYTES, FrameKind, Hop, KEPT, LEFT_MAX, delivery_flags, rewrite},
    peer::{PeerIndex, PendingControl},
    queue::left_units,
    replay::{Earlier, Replay, flags_without_end},
    segments::{Segments, incarnation},
    sink::{LocalSink, locked::DueFrame, start::FlowStart},
};

/// Silence after which a fetch is given up.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The top that ends a reply. Other tops of a timed flow have no `heard`.
pub(super) const END: Top = Top {
    stable: 0,
    start: None,
    heard: Some(1),
    segments: Segments::EMPTY,
    statement: None,
};

/// The kept frames of one flow, and who waits for them.
#[derive(Debug)]
pub(super) struct History {
    name: FlowName,
    pub(super) kept: KeptFrames,
    fetch: Option<Fetch>,
    /// Local sinks that wait for kept frames.
    waiting: Vec<(u32, FlowStart)>,
    /// Local sinks, each with the last frame that it got from `kept`.
    replayed: Vec<(u32, u64)>,
    /// At most one per neighbour.
    replies: Vec<Reply>,
}

/// A request to the parent.
#[derive(Debug)]
struct Fetch {
    peer: PeerIndex,
    /// When it started, or when the last frame arrived.
    heard_at: Time,
    is_answered: bool,
}

/// A child's request.
#[derive(Debug)]
struct Reply {
    peer: PeerIndex,
    /// The frames from here on have been written.
    written: u64,
    /// Whether the flow is in the child's `ready` queue.
    is_queued: bool,
}

impl History {
    pub(super) fn new(name: FlowName) -> Self {
        Self {
            name,
            kept: KeptFrames::default(),
            fetch: None,
            waiting: Vec::new(),
            replayed: Vec::new(),
            replies: Vec::new(),
        }
    }

    /// Keeps an authentic frame.
    pub(super) fn keep(&mut self, ctx: &mut Ctx<'_>, seq: u64, frame: &[u8], age: Duration) {
        self.kept.insert(ctx, seq, frame, age);
        self.trim(ctx);
    }

    pub(super) fn trim(&mut self, ctx: &mut Ctx<'_>) {
        // New frames for a waiting sink are held here too.
        let spare = if self.waiting.is_empty() {
            0
        } else {
            ctx.config.sink.buffer_bytes
        };
        self.kept.trim(ctx, spare);
    }

    /// Makes sink `att` wait for the kept frames that `start` asks for.
    pub(super) fn add_sink(&mut self, att: u32, start: FlowStart) {
        self.waiting.push((att, start));
    }

    /// Whether sink `att` must not get the new frame `seq`, because it gets it from here.
    pub(super) fn withholds(&self, att: u32, seq: u64) -> bool {
        self.is_awaited_by(att) || self.replayed_to(att).is_some_and(|last| seq <= last)
    }

    pub(super) fn is_awaited_by(&self, att: u32) -> bool {
        self.waiting.iter().any(|&(of, _)| of == att)
    }

    /// The last kept frame that sink `att` got.
    pub(super) fn replayed_to(&self, att: u32) -> Option<u64> {
        let found = self.replayed.iter().find(|&&(of, _)| of == att);
        found.map(|&(_, last)| last)
    }

    /// Handles a child's request.
    pub(super) fn on_request(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        if self.replies.iter().all(|reply| reply.peer != peer) {
            self.replies.push(Reply {
                peer,
                written: u64::MAX,
                is_queued: false,
            });
        }
        self.start_fetch(ctx);
        self.queue_replies(ctx);
    }

    /// Whether a fetch from `peer` is in progress.
    pub(super) fn is_fetching_from(&self, peer: PeerIndex) -> bool {
        self.fetch.as_ref().is_some_and(|fetch| fetch.peer == peer)
    }

    /// Handles an authentic frame of the fetch in progress.
    pub(super) fn on_fetched(&mut self, ctx: &mut Ctx<'_>, seq: u64, frame: &[u8], age: Duration) {
        // Frames that are not new must not keep the sinks waiting forever.
        let is_earlier = self.kept.first().is_none_or(|first| seq < first);
        if let Some(fetch) = self.fetch.as_mut().filter(|_| is_earlier) {
            fetch.heard_at = ctx.now;
            fetch.is_answered = true;
        }
        self.keep(ctx, seq, frame, age);
        self.queue_replies(ctx);
    }

    /// Forgets the requests from and to `peer`, whose channel came up or went down.
    pub(super) fn on_channel(&mut self, peer: PeerIndex) {
        self.replies.retain(|reply| reply.peer != peer);
        self.fetch.take_if(|fetch| fetch.peer == peer);
    }

    /// Serves the sinks whose frames are here, and fetches for the others. Returns whether a fetch
    /// is in progress.
    pub(super) fn serve(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) -> bool {
        let is_late = |fetch: &Fetch| ctx.now - fetch.heard_at >= FETCH_TIMEOUT;
        let is_over = self.kept.is_whole || self.fetch.as_ref().is_some_and(is_late);
        // The root has nobody to ask. A node without frames may still be on its way into the tree.
        let is_final = is_over || (ctx.parent.is_none() && self.kept.first().is_some());
        self.replayed
            .retain(|&(att, _)| sinks.iter().any(|sink| sink.att == att));
        for (att, start) in std::mem::take(&mut self.waiting) {
            let Some(sink) = sinks.iter_mut().find(|sink| sink.att == att) else {
                continue;
            };
            if !self.replay(ctx, sink, start, is_final) {
                self.waiting.push((att, start));
            }
        }
        if is_over || ctx.parent.is_none() {
            self.fetch = None;
            self.queue_replies(ctx);
        } else if !self.waiting.is_empty() || !self.replies.is_empty() {
            self.start_fetch(ctx);
        }
        self.fetch.is_some()
    }

    /// Whether a new frame may let [`Self::serve`] end a sink's wait.
    pub(super) fn is_due(&self) -> bool {
        !self.waiting.is_empty() && (self.kept.is_whole || self.fetch.is_none())
    }

    /// Delivers the kept frames that `start` asks for. Returns `false` instead if earlier ones are
    /// wanted, unless this attempt `is_final`.
    fn replay(
        &mut self,
        ctx: &mut Ctx<'_>,
        sink: &mut LocalSink,
        start: FlowStart,
        is_final: bool,
    ) -> bool {
        let (from, live, wants_earlier) = self.choose(ctx, start);
        if wants_earlier && !is_final {
            return false;
        }
        let Some(last) = self.kept.last() else {
            return true;
        };
        let is_resuming = matches!(start, FlowStart::After(_));
        if is_resuming && wants_earlier && incarnation(from) == incarnation(last) {
            sink.note_lost();
        }
        let bytes = self.kept.starting_at(from).map(|kept| kept.frame.len());
        sink.allow(ctx.config, bytes.sum());
        for kept in self.kept.starting_at(from) {
            let flags = if kept.seq < live.min(last) {
                flags_without_end(&kept.frame, &ctx.policy)
            } else {
                Some(delivery_flags(&kept.frame))
            };
            let Some(flags) = flags else { continue };
            let due = DueFrame {
                seq: kept.seq,
                flags,
                body: &kept.frame,
                deadline: None,
            };
            sink.offer_frame(ctx, &self.name, due);
        }
        self.replayed.push((sink.att, last));
        true
    }

    /// The first frame for `start`, the first that is no earlier message, and whether frames before
    /// the kept ones are wanted.
    fn choose(&self, ctx: &Ctx<'_>, start: FlowStart) -> (u64, u64, bool) {
        let (since, last) = match start {
            FlowStart::Next => return (u64::MAX, u64::MAX, false),
            FlowStart::After(seq) => {
                let next = seq.saturating_add(1);
                return (
                    next,
                    next,
                    self.kept.first().is_none_or(|first| first > next),
                );
            }
            FlowStart::Since { since, last } => (since, last),
        };
        let newest = self.kept.before(u64::MAX);
        let live = newest.take_while(|kept| since.includes(ctx.now, kept.age(ctx.now)));
        let live = live.last().map_or(u64::MAX, |kept| kept.seq);
        let earlier = self.kept.before(live).map(|kept| Earlier {
            seq: kept.seq,
            frame: &kept.frame,
            age: kept.age(ctx.now),
        });
        let replay = Replay::of(earlier, last, &ctx.policy);
        (replay.start.unwrap_or(live), live, replay.wants_earlier)
    }

    /// Requests the parent's frames, or repeats an unanswered request.
    fn start_fetch(&mut self, ctx: &mut Ctx<'_>) {
        let parent = ctx.parent.filter(|&peer| ctx.peers.get(peer).up);
        let Some(peer) = parent.filter(|_| !self.kept.is_whole) else {
            return;
        };
        self.fetch.take_if(|fetch| fetch.peer != peer);
        let fetch = self.fetch.get_or_insert(Fetch {
            peer,
            heard_at: ctx.now,
            is_answered: false,
        });
        let pending = PendingControl::Fetch(self.name.at);
        if !fetch.is_answered && !ctx.peers.get(peer).control.contains(&pending) {
            ctx.queue_control(peer, pending);
        }
        ctx.arm_tick();
    }

    fn queue_replies(&mut self, ctx: &mut Ctx<'_>) {
        for reply in self.replies.iter_mut().filter(|reply| !reply.is_queued) {
            reply.is_queued = true;
            ctx.peers.get_mut(reply.peer).ready.push_back(self.name.at);
            ctx.peers.wake(reply.peer);
        }
    }

    /// Writes kept frames for `peer` until `out` holds `budget` bytes, and a top after the last.
    /// Returns whether more are pending.
    pub(super) fn write(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) -> bool {
        let Some(reply) = self.replies.iter_mut().find(|reply| reply.peer == peer) else {
            return false;
        };
        for kept in self.kept.before(reply.written) {
            if out.len() >= budget {
                return true;
            }
            let age = left_units(Time::ZERO, Time::ZERO + kept.age(ctx.now));
            let hop = Hop {
                seq: ctx.peers.get_mut(peer).sender.next_hop(),
                clock_us: ctx.now.0,
                left: LEFT_MAX.saturating_sub(age),
                limit: 1,
                flags: KEPT,
            };
            let copy = ctx.under_current_key(&kept.frame, kept.age(ctx.now));
            out.extend_from_slice(&rewrite(copy.as_ref().unwrap_or(&kept.frame), hop));
            out.extend_from_slice(&kept.frame[BODY_BYTES..]);
            reply.written = kept.seq;
        }
        reply.is_queued = false;
        if self.fetch.is_none() {
            self.replies.retain(|reply| reply.peer != peer);
            let control = ControlHeader {
                kind: FrameKind::Top,
                flags: 0,
                seq: 0,
            };
            ctx.write_control(peer, self.name.tag, control, &END.encode(), out);
        }
        false
    }
}
