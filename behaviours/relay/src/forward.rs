//! [`Forward`]: the entry points of the forwarding core, and their dispatch to overlays.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use opus_core::{Deadline, NodeId, Offence, OverlayId, Time, Timers};

use self::early::EarlyFrames;
pub use self::transmit::{ParallelBatch, Purpose};
use crate::{
    command::{Command, Delivery, Event, FrameResult, Notice},
    config::{self, Config},
    context::{Ctx, FlowTags, LineLoad, Outputs, Timer},
    flow::FlowId,
    header::BODY_BYTES,
    line::LineMeter,
    overlay::{OpenOverlay, STREAMS, senders::DELISTED_MAX},
    peer::{PeerIndex, table::Peers},
    sink::start::Starts,
    source::{SendError, SendOptions, SentBatch},
    stats::FlowStats,
    used_sequences::UsedSequences,
};

mod crowd;
mod early;
#[cfg(test)]
mod golden;
mod receive;
mod tables;
mod transmit;

/// Bytes that one complete flow writes before the next flow's turn.
const QUANTUM: usize = 64 << 10;
/// Interval at which kept frames expire.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The forwarding core of one node. See the [crate documentation](crate) for how to drive it.
#[derive(Debug)]
pub struct Forward {
    config: Config,
    me: NodeId,
    peers: Peers,
    overlays: Vec<Option<OpenOverlay>>,
    slots: BTreeMap<OverlayId, u16>,
    tags: FlowTags,
    sinks: SinkTable,
    used_sequences: UsedSequences,
    out: Outputs,
    timers: Timers<Timer>,
    ticking: bool,
    memory: BufferMemory,
    early: EarlyFrames,
    line: LineMeter,
    /// See [`Self::piece_bytes`].
    piece_bytes: u64,
}

/// The memory of all buffers.
#[derive(Debug)]
struct BufferMemory {
    /// Bytes in all retransmission buffers.
    ring_bytes: usize,
    /// Each flow's share of the memory for kept frames, as of the last sweep.
    keep_share: usize,
}

/// The local sinks.
#[derive(Debug, Default)]
struct SinkTable {
    /// Overlay slot of each sink.
    slots: BTreeMap<u32, u16>,
    /// Positions of the sinks of closed overlays, in case these are reopened.
    parked: BTreeMap<u32, Starts>,
    /// The source and the last frame of the stream that a sink has confirmed last. It outlasts the
    /// overlay, which a node leaves between two such sinks.
    confirmed: BTreeMap<OverlayId, (NodeId, u64)>,
}

impl Forward {
    /// Creates a core without open overlays.
    pub fn new(config: Config, me: NodeId) -> Self {
        let streams = config.overlays_max * (STREAMS + Config::SENDERS + DELISTED_MAX);
        let flows = streams * Config::FLOWS as usize;
        Self {
            peers: Peers::default(),
            overlays: Vec::new(),
            slots: BTreeMap::new(),
            tags: FlowTags::default(),
            sinks: SinkTable::default(),
            used_sequences: UsedSequences::default(),
            out: Outputs::default(),
            timers: Timers::new(3 + 3 * config.overlays_max + 6 * flows),
            ticking: false,
            memory: BufferMemory {
                ring_bytes: 0,
                keep_share: usize::MAX,
            },
            early: EarlyFrames::default(),
            line: LineMeter::default(),
            piece_bytes: 0,
            config,
            me,
        }
    }

    /// Handles a command from the local node.
    pub fn command(&mut self, now: Time, command: Command) {
        let is_change = !matches!(command, Command::Taken { .. } | Command::Delay { .. });
        self.apply(now, command);
        if is_change {
            self.take_early(now);
        }
    }

    fn apply(&mut self, now: Time, command: Command) {
        match command {
            Command::Open {
                overlay,
                class,
                key,
            } => self.open(now, overlay, class, key),
            Command::Close { overlay } => self.close(now, overlay),
            Command::Policy { overlay, policy } => self.set_policy(now, overlay, policy),
            Command::Root { overlay, source } => {
                self.set_source(now, overlay, source);
            }
            Command::Delay { peer, one_way } => self.set_delay(peer, one_way),
            Command::Edges {
                overlay,
                parent,
                children,
            } => self.set_edges(now, overlay, parent, &children),
            Command::Mesh {
                overlay,
                neighbours,
            } => self.set_mesh(now, overlay, &neighbours),
            Command::Senders {
                overlay,
                senders,
                nodes,
                copies,
            } => self.set_senders(now, overlay, &senders, &nodes, copies),
            Command::ChildMoved { overlay, child } => {
                self.with(now, overlay, |overlay, ctx| overlay.child_moved(ctx, child));
            }
            Command::ChildLeft { overlay, child } => {
                self.with(now, overlay, |overlay, ctx| overlay.child_left(ctx, child));
            }
            Command::Install { signer, part } => self.on_install(now, signer, &part),
            Command::Follow { flow, epoch } => {
                self.follow(now, flow, epoch);
            }
            Command::StopRelaying { overlay } => self.stop_relaying(now, overlay),
            Command::Source { overlay, seq_first } => self.begin_source(now, overlay, seq_first),
            Command::SourceGone { overlay } => self.end(now, overlay, self.me),
            Command::Sender {
                overlay,
                source,
                seq_first,
            } => self.begin(now, overlay, source, seq_first),
            Command::SenderGone { overlay, source } => self.end(now, overlay, source),
            Command::Sink {
                overlay,
                att,
                resume,
            } => self.add_sink(now, overlay, att, Starts::next_or_after(resume)),
            Command::SinkFrom {
                overlay,
                att,
                start,
            } => self.add_sink(now, overlay, att, Starts::new(&start)),
            Command::SinkGone { overlay, att } => self.remove_sink(now, overlay, att),
            Command::Crowd { overlay, command } => self.on_crowd_command(now, overlay, command),
            Command::Seal { overlay, command } => self.on_seal_command(now, overlay, command),
            Command::Line(command) => self.on_line_command(now, command),
            Command::Taken { att, frames, .. } => self.taken(now, att, frames),
        }
    }

    /// Reports that a frame channel to `peer` is usable. Resets the link's state.
    pub fn link_up(&mut self, now: Time, peer: NodeId) {
        if let Some(at) = self.peers.intern(peer, &self.config) {
            self.set_channel(now, at, true);
            self.reconnect_crowds(now, peer);
        }
    }

    /// Reports that the last frame channel to `peer` has closed.
    pub fn link_down(&mut self, now: Time, peer: NodeId) {
        if let Some(at) = self.peers.find(peer) {
            self.set_channel(now, at, false);
            self.peers.release(at);
            self.reconnect_crowds(now, peer);
        }
    }

    /// Appends length-prefixed frames for `peer` until `out` holds at least `budget` bytes or the
    /// queues are empty. Returns whether more frames are pending.
    ///
    /// Control frames go first. Timed frames leave a quarter of the budget to complete flows, and
    /// are dropped here if they would arrive late.
    pub fn poll_send(
        &mut self,
        now: Time,
        peer: NodeId,
        out: &mut BytesMut,
        budget: usize,
    ) -> bool {
        let Some(at) = self.peers.find(peer).filter(|&at| self.peers.get(at).up) else {
            return false;
        };
        while out.len() < budget
            && let Some(pending) = self.peers.get_mut(at).control.pop_front()
        {
            self.write_control(now, at, pending, out);
        }
        self.finish_batch(now, at, 0, out);
        let start = out.len();
        let budget = budget.min(start.saturating_add(self.peers.get(at).room()));
        let space = budget.saturating_sub(start);
        let reserve = if self.peers.get(at).has_ordered() {
            space / 4
        } else {
            0
        };
        self.write_timed(now, at, out, budget - reserve.min(budget));
        while out.len() < budget - reserve.min(budget)
            && self.write_piece(now, at, true, out).is_some()
        {}

        while out.len() < budget
            && let Some(flow) = self.peers.get_mut(at).ready.pop_front()
        {
            let quantum = budget.min(out.len() + QUANTUM);
            let more = self.with_slot(now, flow.overlay, |overlay, ctx| {
                overlay.write_data(ctx, flow, at, out, quantum)
            });
            if more == Some(true) {
                self.peers.get_mut(at).ready.push_back(flow);
            }
        }
        while out.len() < budget && self.write_piece(now, at, false, out).is_some() {}
        self.write_timed(now, at, out, budget);
        // Among the owner's frames, padding would escape the pace.
        if out.len() == start {
            self.write_padding(now, at, out, budget);
        }
        self.finish_batch(now, at, out.len() - start, out);
        self.report_losses(now, at);
        let more = self.peers.get(at).has_work() || self.padding_room(at) > 0;
        if !more {
            self.peers.drained(at);
        }
        more
    }

    /// Returns the next neighbour with frames to send. A neighbour is returned again only after
    /// `poll_send` has returned `false` for it.
    pub fn poll_wake(&mut self) -> Option<NodeId> {
        self.peers.poll_wake()
    }

    /// Sends frames from the local source of `overlay` that has the id of this node.
    ///
    /// With `partial_ok`, accepts as many frames as fit, and at least one. Otherwise accepts all or
    /// none. `last` marks the final frame of `frames` as the end of its stream. Timed flows block
    /// only at the rate limit of signed frames: late frames are dropped along the path.
    ///
    /// Errors: [`SendError`]; state is unchanged.
    pub fn send(
        &mut self,
        now: Time,
        overlay: OverlayId,
        flow: u8,
        frames: &[Bytes],
        last: bool,
        partial_ok: bool,
    ) -> Result<SentBatch, SendError> {
        let options = SendOptions {
            last,
            partial_ok,
            ..SendOptions::default()
        };
        self.send_as(now, self.own_flow(overlay, flow), frames, options)
    }

    /// Sends frames from the local program `flow.source`, like [`Forward::send`].
    ///
    /// Errors: [`SendError`]; state is unchanged.
    pub fn send_as(
        &mut self,
        now: Time,
        flow: FlowId,
        frames: &[Bytes],
        options: SendOptions,
    ) -> Result<SentBatch, SendError> {
        if frames.is_empty() {
            return Err(SendError::Empty);
        }
        let too_large = |frame: &Bytes| frame.len() > Config::PAYLOAD_MAX;
        let bytes: usize = frames.iter().map(|frame| frame.len() + BODY_BYTES).sum();
        let never_fits = frames.len() > self.config.complete.window_frames
            || (bytes > self.config.complete.window_bytes && frames.len() > 1);
        if frames.len() > config::BATCH_MAX
            || frames.iter().any(too_large)
            || (never_fits && !options.partial_ok)
        {
            return Err(SendError::TooLarge);
        }
        self.with(now, flow.overlay, |overlay, ctx| {
            overlay.send(ctx, flow, frames, options)
        })
        .unwrap_or(Err(SendError::NoSource))
    }

    /// Next sequence number of `flow`; `None` unless its source is attached here and may send.
    pub fn next_seq_of(&mut self, now: Time, flow: FlowId) -> Option<u64> {
        self.with(now, flow.overlay, |overlay, ctx| {
            overlay.next_seq(ctx, flow)
        })?
    }

    /// Makes the next frame of the local `flow` start a new message, even if the previous one is
    /// unfinished. Sinks then see a gap. Detaching the source implies this.
    pub fn abandon_message(&mut self, flow: FlowId) {
        if let Some(local) = self.local_source(flow) {
            local.continues[flow.flow as usize] = false;
        }
    }

    /// Marks the next frame of the local `flow` as part of a stream that began before a restart.
    pub fn continue_stream(&mut self, flow: FlowId) {
        if let Some(local) = self.local_source(flow) {
            local.is_midstream[flow.flow as usize] = true;
        }
    }

    fn local_source(&mut self, flow: FlowId) -> Option<&mut crate::source::LocalSource> {
        let slot = *self.slots.get(&flow.overlay)?;
        self.overlays[slot as usize].as_mut()?.local_source(flow)
    }

    /// The id of this node.
    pub const fn me(&self) -> NodeId {
        self.me
    }

    /// The next frame for a local sink.
    pub fn poll_deliver(&mut self) -> Option<Delivery> {
        self.out.deliveries.pop_front()
    }

    /// The next notice for a local sink. It follows all pending deliveries.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.out.notices.pop_front()
    }

    /// The next pending event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.out.events.pop_front()
    }

    /// When to call `handle_timeout` next.
    pub fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(Timer::name)
    }

    /// Fires all timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Tick => self.on_tick(now),
                Timer::Sweep => self.on_sweep(now),
                Timer::Line => self.on_line_timer(now),
                Timer::Signing(slot) => {
                    self.with_slot(now, slot, |it, ctx| it.signatures.on_timer(ctx));
                }
                Timer::Crowd(slot) => {
                    self.with_slot(now, slot, OpenOverlay::on_crowd_timer);
                }
                Timer::Pack(at) => {
                    self.with_slot(now, at.overlay, |overlay, ctx| {
                        overlay.on_pack_timer(ctx, at);
                    });
                }
                Timer::Silence(at) => {
                    self.with_slot(now, at.overlay, |overlay, ctx| overlay.on_silence(ctx, at));
                }
                Timer::Keepalive(slot) => {
                    self.with_slot(now, slot, OpenOverlay::on_keepalive_timer);
                }
                Timer::Gap(at) => {
                    self.with_slot(now, at.overlay, |overlay, ctx| overlay.on_gap(ctx, at));
                }
                Timer::Reorder(at) => {
                    self.with_slot(now, at.overlay, |overlay, ctx| {
                        overlay.on_reorder_timeout(ctx, at);
                    });
                }
                Timer::AckTimeout(at) => {
                    self.with_slot(now, at.overlay, |overlay, ctx| {
                        overlay.on_ack_timeout(ctx, at);
                    });
                }
                Timer::DelayedAck(at) => {
                    self.with_slot(now, at.overlay, |overlay, ctx| {
                        overlay.with_route(at, |route, _| route.on_acks_due(ctx));
                    });
                }
            }
        }
    }

    /// The counters of one flow; `None` if it was never seen.
    pub fn stats(&self, flow: FlowId) -> Option<FlowStats> {
        let &slot = self.slots.get(&flow.overlay)?;
        self.overlays[slot as usize]
            .as_ref()?
            .stats(flow.source, flow.flow)
    }

    /// All known flows with their counters, in ascending order.
    pub fn flows(&self) -> Vec<(FlowId, FlowStats)> {
        let mut flows = Vec::new();
        for overlay in self.overlays.iter().flatten() {
            for source in overlay.streams.iter().flatten().map(|stream| stream.source) {
                for flow in 0..Config::FLOWS {
                    let id = FlowId {
                        overlay: overlay.id,
                        source,
                        flow,
                    };
                    flows.extend(overlay.stats(source, flow).map(|stats| (id, stats)));
                }
            }
        }
        flows.sort_by_key(|(id, _)| *id);
        flows
    }

    /// Timed frames queued for `peer`: their count and their bytes.
    pub fn queued(&self, peer: NodeId) -> (usize, usize) {
        self.peers.find(peer).map_or((0, 0), |at| {
            let queue = &self.peers.get(at).timed;
            (queue.len(), queue.bytes())
        })
    }

    /// Bytes in all retransmission buffers.
    pub fn ring_bytes(&self) -> usize {
        self.memory.ring_bytes
    }

    /// Whether a frame channel to `peer` is up.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.peers
            .find(peer)
            .is_some_and(|at| self.peers.get(at).up)
    }

    const fn own_flow(&self, overlay: OverlayId, flow: u8) -> FlowId {
        FlowId {
            overlay,
            source: self.me,
            flow,
        }
    }

    fn with<R>(
        &mut self,
        now: Time,
        overlay: OverlayId,
        act: impl FnOnce(&mut OpenOverlay, &mut Ctx<'_>) -> R,
    ) -> Option<R> {
        let slot = *self.slots.get(&overlay)?;
        self.with_slot(now, slot, act)
    }

    fn with_slot<R>(
        &mut self,
        now: Time,
        slot: u16,
        act: impl FnOnce(&mut OpenOverlay, &mut Ctx<'_>) -> R,
    ) -> Option<R> {
        let piece_rate = self.line.piece_rate();
        let overlay = self.overlays.get_mut(slot as usize)?.as_mut()?;
        let mut partners = overlay.partners.take();
        let mut ctx = Ctx {
            now,
            me: self.me,
            tags: &self.tags,
            partners: &mut partners,
            config: &self.config,
            peers: &mut self.peers,
            out: &mut self.out,
            timers: &mut self.timers,
            ticking: &mut self.ticking,
            ring_bytes: &mut self.memory.ring_bytes,
            keep_share: self.memory.keep_share,
            line: LineLoad {
                piece_rate,
                is_full: self.line.is_full(now),
            },
            parent: overlay.edges.parent,
            policy: overlay.policy,
            keys: overlay.keys,
        };
        let result = act(overlay, &mut ctx);

        overlay.partners = ctx.partners.take();
        if let Some(partners) = &mut overlay.partners {
            partners.drain(&mut ctx);
        }
        Some(result)
    }

    fn set_channel(&mut self, now: Time, at: PeerIndex, up: bool) {
        self.peers.set_up(at, up);
        for slot in self.all_slots() {
            self.with_slot(now, slot, |overlay, ctx| overlay.on_channel(ctx, at));
        }
    }

    fn all_slots(&self) -> Vec<u16> {
        self.slots.values().copied().collect()
    }

    fn on_tick(&mut self, now: Time) {
        self.ticking = false;
        let mut any_busy = false;
        for (id, slot) in self.slots.clone() {
            let ticked = self.with_slot(now, slot, OpenOverlay::on_tick);
            let Some((expired, busy)) = ticked else {
                continue;
            };
            any_busy |= busy;
            if let Some(stream) = expired {
                self.forget(id, &stream);
            }
        }
        let keeps = |overlay: &OpenOverlay| overlay.policy.keep_for.is_some();
        if self.memory.ring_bytes > 0 && self.overlays.iter().flatten().any(keeps) {
            self.timers.set_earliest(Timer::Sweep, now + SWEEP_INTERVAL);
        }
        if any_busy && !self.ticking {
            self.ticking = true;
            self.timers
                .set(Timer::Tick, now + self.config.complete.digest_interval);
        }
    }

    fn on_sweep(&mut self, now: Time) {
        // Frames of a busy flow are evicted within one interval, and are not worth compacting.
        let before = Time(now.0.saturating_sub((Time::ZERO + SWEEP_INTERVAL).0));
        let mut keeping = 0;
        for slot in self.all_slots() {
            let swept = self.with_slot(now, slot, |overlay, ctx| overlay.sweep(ctx, before));
            keeping += swept.unwrap_or(0);
        }
        self.memory.keep_share = self.config.buffers.total_bytes / 2 / keeping.max(1);
        if keeping > 0 {
            self.timers.set(Timer::Sweep, now + SWEEP_INTERVAL);
        }
    }

    fn offence(&mut self, peer: NodeId, offence: Offence) -> FrameResult {
        self.out.emit(Event::Offence { peer, offence });
        FrameResult::Offence
    }
}
