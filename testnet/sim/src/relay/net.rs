//! Forwarding cores joined by lines that delay and lose frames, in virtual time.
//!
//! Each core is driven as a node does it: one mutation, then drain. A frame is written once by the
//! core; what arrives is a slice of that.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Seed, Time};
use opus_model::Class;
use opus_relay::{Command, Config, Event, FlowId, Forward, Header, Kind};

use super::{
    ledger::Ledger,
    line::{Line, Lines},
};
use crate::{
    driver::id_of,
    queue::Queue,
    trace::{self, Trace},
};

/// The one overlay.
pub(super) const OVERLAY: OverlayId = OverlayId(5);
/// The sink at the destination.
const SINK: u32 = 1;
/// Sequence of the first frame: that of a node's first start.
pub(super) const SEQ_FIRST: u64 = 1 << 40 | 1;
/// Frames that a node writes at a time, bytes.
const WRITE: usize = 16 << 10;
/// Memory for frames is taken in such pieces.
const PIECE: usize = 64 << 10;

/// See the module.
#[derive(Debug)]
pub(super) struct Net {
    pub(super) now: Time,
    nodes: Vec<Node>,
    lines: Lines,
    /// Data frames given to each line so far, resent ones too.
    sends: Vec<u64>,
    queue: Queue<Happening>,
    out: BytesMut,
    pub(super) ledger: Ledger,
    pub(super) trace: Trace,
    /// Data frames that lines lost.
    pub(super) lost: u64,
    /// How far the time of outages is ahead of ours.
    ahead: Duration,
    footprint: Footprint,
    /// The lines of a frame that nothing hit, and that found the cores without a memory of losses.
    usual: Vec<(usize, bool)>,
}

/// What came since the last frame was sent: the lines taken, each as often as it was, and whether
/// by data or an answer; and whether some of it was lost.
#[derive(Debug, Default)]
struct Footprint {
    sends: Vec<(usize, bool)>,
    is_hit: bool,
}

#[derive(Debug)]
struct Node {
    forward: Forward,
    /// When the queue will next wake it.
    woken_at: Option<Time>,
    is_dead: bool,
}

#[derive(Debug)]
enum Happening {
    /// A frame comes to the end of a line.
    Frame { line: usize, frame: Bytes },
    /// A timer of a node may be due.
    Wake(usize),
}

impl Net {
    /// A core for each node, all of which carry one timed flow over the lines.
    pub(super) fn new(
        nodes: usize,
        (source, destination): (usize, usize),
        deadline: Duration,
        config: &Config,
        ledger: Ledger,
        lines: Lines,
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
            Node {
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

    /// Opens the channels over all lines.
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

    /// The core of a node, for what makes no output.
    pub(super) fn forward(&mut self, node: usize) -> &mut Forward {
        &mut self.nodes[node].forward
    }

    /// Sends a frame that carries the time of its sending.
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

    /// Nothing passes between two nodes any more; nobody is told.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        self.lines.cut(one, other);
    }

    /// The process of a node ends: its neighbours see their channels close.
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

    /// The weather goes on by itself.
    pub(super) fn change_weather(&mut self, by: Duration) {
        self.ahead += by;
    }

    /// Whether nothing of the last frame was lost, and it came in time.
    pub(super) fn is_calm(&self) -> bool {
        !self.footprint.is_hit && self.ledger.is_on_time()
    }

    /// The last frame went the usual way.
    pub(super) fn note_usual(&mut self) {
        self.usual.clone_from(&self.footprint.sends);
    }

    /// Whether the last frame took the usual lines.
    pub(super) fn was_usual(&self) -> bool {
        self.footprint.sends == self.usual
    }

    /// How many frames, the first now and the others `every` later, will surely go as the last one
    /// did: nothing on its lines is lost or out until each is `flight` old.
    pub(super) fn alike(&mut self, every: Duration, flight: Duration) -> u64 {
        let now = self.now + self.ahead;
        let mut frames = u64::MAX;
        for &(line, _) in &self.footprint.sends {
            let times = self.footprint.sends.iter().filter(|of| of.0 == line);
            let ahead = self.lines.deck(line).ahead();
            frames = frames.min(ahead / times.count() as u64);
            let until = self.lines.works_until(line, now).unwrap_or(now);
            let room = (until - now + every).saturating_sub(flight);
            let of_line = room.as_micros() / every.as_micros();
            frames = frames.min(u64::try_from(of_line).unwrap_or(u64::MAX));
        }
        frames
    }

    /// Counts frames that go as the last one did, instead of carrying them.
    pub(super) fn pass(&mut self, frames: u64) {
        for &(line, is_data) in &self.footprint.sends {
            self.lines.deck(line).pass(frames);
            self.sends[line] += if is_data { frames } else { 0 };
        }
        self.ledger.pass(frames);
    }

    pub(super) fn run_until(&mut self, until: Time) {
        while let Some((at, what)) = self.queue.pop(until) {
            self.now = at;
            match what {
                Happening::Frame { line, frame } => self.on_frame(line, frame),
                Happening::Wake(node) => self.on_wake(node),
            }
        }
        self.now = self.now.max(until);
    }

    /// Data frames given to the line from one node to another, resent ones too.
    pub(super) fn sends(&self, from: usize, to: usize) -> u64 {
        let line = self.lines.between(from, to);
        line.map_or(0, |line| self.sends[line])
    }

    /// Data frames given to all lines.
    pub(super) fn all_sends(&self) -> u64 {
        self.sends.iter().sum()
    }

    fn on_frame(&mut self, line: usize, frame: Bytes) {
        let &Line { from, to, .. } = self.lines.get(line);
        if self.nodes[from].is_dead || self.nodes[to].is_dead {
            return;
        }
        let peer = id_of(from);
        let kind = trace::Kind::Frames;
        self.trace
            .note(self.now, to, kind, Some(peer.index()), &frame);
        let header = Header::read(&frame).expect("cores write frames that can be read");
        if header.kind == Kind::Data {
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
            self.trace.note(now, node, trace::Kind::Timeout, None, &[]);
            of.forward.handle_timeout(now);
        }
        self.drain(node);
    }

    /// Fetches all that came of one mutation.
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

    /// A wake-up that comes too early does nothing, so one that moved back needs no other.
    fn arm(&mut self, node: usize) {
        let of = &mut self.nodes[node];
        let Some(due) = of.forward.poll_timeout() else {
            return;
        };
        if of.woken_at.is_none_or(|at| due.at < at) {
            of.woken_at = Some(due.at);
            self.queue.push(due.at.max(self.now), Happening::Wake(node));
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
        // What tells counters only is never lost: nothing depends on it here.
        if header.kind != Kind::Top && self.loses(at, header.kind == Kind::Data) {
            return;
        }
        let arrives = self.now + self.lines.get(at).delay;
        let frame = Happening::Frame { line: at, frame };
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

/// The one flow, of this source.
pub(super) fn flow_of(source: usize) -> FlowId {
    FlowId {
        overlay: OVERLAY,
        source: id_of(source),
        flow: 0,
    }
}
