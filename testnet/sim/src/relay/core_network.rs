//! Forwarding cores connected by lossy links, in virtual time.
//!
//! Each core is driven as in a real node: one mutation, then drain. A core writes each frame once,
//! and the receiver gets a slice of that buffer.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Seed, Time};
use opus_model::Class;
use opus_relay::{Command, Config, Event, FlowId, Forward, FrameKind, Header};

use super::{
    frame_log::FrameLog,
    link::{DirectedLink, DirectedLinks},
};
use crate::{
    driver::id_of,
    queue::Queue,
    trace::{self, Trace},
};

/// The one overlay.
pub(super) const OVERLAY: OverlayId = OverlayId(5);
/// Attachment number of the sink at the destination.
const SINK: u32 = 1;
/// First sequence number of a node's first incarnation.
pub(super) const SEQ_FIRST: u64 = 1 << 40 | 1;
/// Bytes that a node writes at a time.
const WRITE: usize = 16 << 10;
/// Allocation size of the frame buffer.
const PIECE: usize = 64 << 10;

/// A network of forwarding cores that carries one flow.
#[derive(Debug)]
pub(super) struct CoreNetwork {
    pub(super) now: Time,
    nodes: Vec<CoreNode>,
    lines: DirectedLinks,
    /// Data frames sent on each link, including retransmissions.
    sends: Vec<u64>,
    queue: Queue<CoreEvent>,
    out: BytesMut,
    pub(super) ledger: FrameLog,
    pub(super) trace: Trace,
    /// Data frames lost on links.
    pub(super) lost: u64,
    /// Offset of the outage clock from the simulation clock.
    ahead: Duration,
    footprint: Footprint,
    /// The links that a frame takes without loss, when the cores remember no earlier losses.
    usual: Vec<(usize, bool)>,
}

/// The transmissions since the last frame was sent, as link and data flag, and whether any of them
/// was lost.
#[derive(Debug, Default)]
struct Footprint {
    sends: Vec<(usize, bool)>,
    is_hit: bool,
}

#[derive(Debug)]
struct CoreNode {
    forward: Forward,
    /// Time of the next scheduled wake-up.
    woken_at: Option<Time>,
    is_dead: bool,
}

#[derive(Debug)]
enum CoreEvent {
    /// A frame arrives at the end of a link.
    Frame { line: usize, frame: Bytes },
    /// A timer of a node may be due.
    Wake(usize),
}

impl CoreNetwork {
    /// Creates one core per node and opens a timed flow on all of them.
    pub(super) fn new(
        nodes: usize,
        (source, destination): (usize, usize),
        deadline: Duration,
        config: &Config,
        ledger: FrameLog,
        lines: DirectedLinks,
        seed: Seed,
    ) -> Self {
        let key = seed.derive("key", 0).bytes();
        let now = Time::from_millis(1);
        let class = Class::Timed { deadline };
        let node = |at| {
            let mut forward = Forward::new(config.clone(), id_of(at));
            let (overlay, source) = (OVERLAY, id_of(source));
            for command in [
                Command::Open {
                    overlay,
                    class,
                    key,
                },
                Command::Root { overlay, source },
            ] {
                forward.command(now, command);
            }
            CoreNode {
                forward,
                woken_at: None,
                is_dead: false,
            }
        };
        let mut net = Self {
            now,
            nodes: (0..nodes).map(node).collect(),
            sends: vec![0; lines.iter().count()],
            lines,
            queue: Queue::new(),
            out: BytesMut::new(),
            ledger,
            trace: Trace::new(nodes, 0, false),
            lost: 0,
            ahead: Duration::ZERO,
            footprint: Footprint::default(),
            usual: Vec::new(),
        };
        let begins = Command::Source {
            overlay: OVERLAY,
            seq_first: SEQ_FIRST,
        };
        net.command(source, begins);
        let sink = Command::Sink {
            overlay: OVERLAY,
            att: SINK,
            resume: None,
        };
        net.command(destination, sink);
        net.connect();
        net
    }

    /// Opens a channel on every link.
    fn connect(&mut self) {
        let lines = self.lines.iter();
        let ends: Vec<_> = lines.map(|line| (line.from, line.to, line.delay)).collect();
        for (from, to, one_way) in ends {
            let peer = id_of(to);
            self.nodes[from].forward.link_up(self.now, peer);
            self.command(from, Command::Delay { peer, one_way });
        }
    }

    pub(super) fn command(&mut self, node: usize, command: Command) {
        self.nodes[node].forward.command(self.now, command);
        self.drain(node);
    }

    /// Returns the core of a node, for calls that produce no output.
    pub(super) fn forward(&mut self, node: usize) -> &mut Forward {
        &mut self.nodes[node].forward
    }

    /// Sends a frame whose payload is its send time.
    pub(super) fn send(&mut self, source: usize) {
        self.footprint.sends.clear();
        self.footprint.is_hit = false;
        let payload = Bytes::copy_from_slice(&self.now.0.to_le_bytes());
        let forward = &mut self.nodes[source].forward;
        forward
            .send(self.now, OVERLAY, 0, &[payload], false, true)
            .expect("a timed flow never blocks");
        self.ledger.offer();
        self.drain(source);
    }

    /// Silently drops all further traffic between two nodes.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        self.lines.cut(one, other);
    }

    /// Crashes a node. Its neighbours see their channels close.
    pub(super) fn kill(&mut self, node: usize) {
        self.nodes[node].is_dead = true;
        let lines = self.lines.iter().filter(|line| line.to == node);
        let neighbours: Vec<usize> = lines.map(|line| line.from).collect();
        for neighbour in neighbours {
            let forward = &mut self.nodes[neighbour].forward;
            forward.link_down(self.now, id_of(node));
            self.drain(neighbour);
        }
    }

    /// Advances the outage clock without advancing the simulation.
    pub(super) fn advance_outages(&mut self, by: Duration) {
        self.ahead += by;
    }

    /// Whether the last frame arrived on time without any loss.
    pub(super) fn was_loss_free(&self) -> bool {
        !self.footprint.is_hit && self.ledger.is_on_time()
    }

    /// Records the links of the last frame as the normal path.
    pub(super) fn note_usual(&mut self) {
        self.usual.clone_from(&self.footprint.sends);
    }

    /// Whether the last frame took the normal path.
    pub(super) fn was_usual(&self) -> bool {
        self.footprint.sends == self.usual
    }

    /// Returns the number of upcoming frames that are certain to behave like the last one. Frames
    /// are `every` apart, and their links must stay free of loss and outages for `flight`.
    pub(super) fn skippable_frames(&mut self, every: Duration, flight: Duration) -> u64 {
        let now = self.now + self.ahead;
        let mut frames = u64::MAX;
        for &(line, _) in &self.footprint.sends {
            let times = self.footprint.sends.iter().filter(|of| of.0 == line);
            let ahead = self.lines.deck(line).ahead();
            frames = frames.min(ahead / times.count() as u64);
            let until = self.lines.works_until(line, now).unwrap_or(now);
            let window = (until - now + every).saturating_sub(flight);
            let of_line = window.as_micros() / every.as_micros();
            frames = frames.min(u64::try_from(of_line).unwrap_or(u64::MAX));
        }
        frames
    }

    /// Counts frames that behave like the last one, without simulating them.
    pub(super) fn skip(&mut self, frames: u64) {
        for &(line, is_data) in &self.footprint.sends {
            self.lines.deck(line).skip(frames);
            self.sends[line] += if is_data { frames } else { 0 };
        }
        self.ledger.skip(frames);
    }

    pub(super) fn run_until(&mut self, until: Time) {
        while let Some((at, what)) = self.queue.pop(until) {
            self.now = at;
            match what {
                CoreEvent::Frame { line, frame } => self.on_frame(line, frame),
                CoreEvent::Wake(node) => self.on_wake(node),
            }
        }
        self.now = self.now.max(until);
    }

    /// Data frames sent from one node to another, including retransmissions.
    pub(super) fn sends(&self, from: usize, to: usize) -> u64 {
        let line = self.lines.between(from, to);
        line.map_or(0, |line| self.sends[line])
    }

    /// Data frames sent on all links.
    pub(super) fn all_sends(&self) -> u64 {
        self.sends.iter().sum()
    }

    fn on_frame(&mut self, line: usize, frame: Bytes) {
        let &DirectedLink { from, to, .. } = self.lines.get(line);
        if self.nodes[from].is_dead || self.nodes[to].is_dead {
            return;
        }
        let peer = id_of(from);
        let kind = trace::TraceKind::Frames;
        self.trace
            .note(self.now, to, kind, Some(peer.index()), &frame);
        let header = Header::read(&frame).expect("cores write frames that can be read");
        if header.kind == FrameKind::Data {
            self.ledger.on_arrival(header.seq, from, to);
        }
        self.nodes[to].forward.on_frame(self.now, peer, frame);
        self.drain(to);
    }

    fn on_wake(&mut self, node: usize) {
        let now = self.now;
        let of = &mut self.nodes[node];
        if of.is_dead {
            return;
        }
        if of.woken_at == Some(now) {
            of.woken_at = None;
        }
        if of.forward.poll_timeout().is_some_and(|due| due.at <= now) {
            self.trace
                .note(now, node, trace::TraceKind::Timeout, None, &[]);
            of.forward.handle_timeout(now);
        }
        self.drain(node);
    }

    /// Drains all outputs of a core after a mutation.
    fn drain(&mut self, at: usize) {
        loop {
            let (mut frames, mut bytes) = (0, 0);
            while let Some(delivery) = self.nodes[at].forward.poll_deliver() {
                let sent = delivery.data.first_chunk().expect("a payload is a time");
                let sent = Time(u64::from_le_bytes(*sent));
                self.ledger.on_delivery(self.now, delivery.seq, sent);
                frames += 1;
                bytes += delivery.data.len() as u64;
            }
            if frames > 0 {
                let att = SINK;
                let taken = Command::Taken { att, frames, bytes };
                self.nodes[at].forward.command(self.now, taken);
            }
            let mut wrote = false;
            while let Some(peer) = self.nodes[at].forward.poll_wake() {
                self.write(at, peer);
                wrote = true;
            }
            if frames == 0 && !wrote {
                break;
            }
        }
        while let Some(event) = self.nodes[at].forward.poll_event() {
            let is_defect = matches!(event, Event::Offence { .. } | Event::Refused { .. });
            assert!(!is_defect, "node {at} at {:?}: {event:?}", self.now);
        }
        self.arm(at);
    }

    /// Schedules a wake-up if the deadline moved earlier. An early wake-up is harmless, so a later
    /// deadline needs no new event.
    fn arm(&mut self, node: usize) {
        let of = &mut self.nodes[node];
        let Some(due) = of.forward.poll_timeout() else {
            return;
        };
        if of.woken_at.is_none_or(|at| due.at < at) {
            of.woken_at = Some(due.at);
            self.queue.push(due.at.max(self.now), CoreEvent::Wake(node));
        }
    }

    fn write(&mut self, from: usize, peer: NodeId) {
        let to = peer.index() as usize;
        let line = self.lines.between(from, to);
        let line = line.expect("frames go over lines only");
        loop {
            if self.out.capacity() < WRITE {
                self.out = BytesMut::with_capacity(PIECE);
            }
            let forward = &mut self.nodes[from].forward;
            let more = forward.poll_send(self.now, peer, &mut self.out, WRITE);
            let mut rest = self.out.split().freeze();
            while rest.has_remaining() {
                let length = rest.get_u32_le() as usize;
                let frame = rest.split_to(length);
                self.transmit(line, frame);
            }
            if !more {
                return;
            }
        }
    }

    fn transmit(&mut self, at: usize, frame: Bytes) {
        let header = Header::read(&frame).expect("cores write frames that can be read");
        // Frames that only carry counters are never dropped, because no result depends on them.
        if header.kind != FrameKind::Top && self.loses(at, header.kind == FrameKind::Data) {
            return;
        }
        let arrives = self.now + self.lines.get(at).delay;
        let frame = CoreEvent::Frame { line: at, frame };
        self.queue.push(arrives, frame);
    }

    fn loses(&mut self, line: usize, is_data: bool) -> bool {
        let is_lost = self.lines.loses(line, self.now + self.ahead);
        self.sends[line] += u64::from(is_data);
        self.lost += u64::from(is_lost && is_data);
        self.footprint.sends.push((line, is_data));
        self.footprint.is_hit |= is_lost;
        is_lost
    }
}

/// Returns the id of the flow from `source`.
pub(super) fn flow_of(source: usize) -> FlowId {
    FlowId {
        overlay: OVERLAY,
        source: id_of(source),
        flow: 0,
    }
}
