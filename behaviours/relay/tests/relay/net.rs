//! A deterministic network of forwarding cores in virtual time. Links have delay, jitter, loss and
//! duplication. Local sinks consume their deliveries immediately.

pub(crate) mod commands;
pub(crate) mod crowd;
pub(crate) mod plans;
pub(crate) mod programs;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Rng, Seed, Time};
use opus_model::Class;
use opus_net::{AccessLine, LineShape};
use opus_relay::{
    Command, Config, Delivery, Event, FlowId, FlowStats, Forward, FrameKind, FrameResult, Header,
    SendError, SentBatch,
};
use rand::RngExt;

use self::{
    commands::{edges, open, root, sink},
    crowd::{Tamper, TestDisk},
};

pub(crate) const OVERLAY: OverlayId = OverlayId(77);
pub(crate) const KEY: [u8; 32] = [3; 32];
pub(crate) const BOOT: u64 = 1 << 40;

/// Impairments of a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Faults {
    pub(crate) delay: Duration,
    /// Maximum extra delay, drawn per frame. Any jitter reorders frames.
    pub(crate) jitter: Duration,
    pub(crate) loss: f64,
    pub(crate) copies: f64,
}

pub(crate) const LOSSLESS: Faults = Faults {
    delay: Duration::from_millis(10),
    jitter: Duration::ZERO,
    loss: 0.0,
    copies: 0.0,
};

pub(crate) const CUT: Faults = Faults {
    loss: 1.0,
    ..LOSSLESS
};

/// Socket buffer of a rate-limited link, as transmission time.
const BUFFERED: Duration = Duration::from_millis(10);

enum Ev {
    Frame {
        from: usize,
        to: usize,
        incarnation: (u32, u32),
        frame: Bytes,
    },
    /// The socket is writable again.
    Writable { from: usize, to: usize },
}

pub(crate) struct Node {
    pub(crate) forward: Forward,
    pub(crate) alive: bool,
    /// Restart count. Frames from an earlier incarnation are not delivered.
    incarnation: u32,
    pub(crate) got: BTreeMap<u32, Vec<(Time, Delivery)>>,
    pub(crate) events: Vec<Event>,
    /// Sinks that do not consume their deliveries.
    pub(crate) stuck: Vec<u32>,
    /// The result of each received frame.
    pub(crate) verdicts: Vec<FrameResult>,
    pub(crate) disk: TestDisk,
}

pub(crate) struct Net {
    pub(crate) now: Time,
    pub(crate) nodes: Vec<Node>,
    pub(crate) faults: Faults,
    /// Per-link overrides of `faults`, keyed by sender and receiver. A loss of 1 cuts the link.
    pub(crate) others: BTreeMap<(usize, usize), Faults>,
    /// Data frames sent on each link.
    pub(crate) sends: BTreeMap<(usize, usize), u64>,
    /// Bytes of control frames and of data frames sent, including length fields.
    pub(crate) bytes_of: [u64; 2],
    /// Links whose receiver has stopped reading.
    pub(crate) unread: BTreeSet<(usize, usize)>,
    /// Link rate in bytes per second; `None` is unlimited.
    pub(crate) rate: Option<u64>,
    /// Delay added to every timer.
    pub(crate) lag: Duration,
    /// Sees each piece on its way.
    pub(crate) tamper: Option<Tamper>,
    /// Records all frames that are sent, if present.
    pub(crate) captured: Option<Vec<Bytes>>,
    config: Config,
    class: Class,
    queue: BTreeMap<(Time, u64), Ev>,
    counter: u64,
    last: BTreeMap<(usize, usize), Time>,
    lines: BTreeMap<(usize, usize), AccessLine>,
    rng: Rng,
    pub(crate) parents: Vec<Option<usize>>,
    pub(crate) bytes_sent: u64,
}

pub(crate) fn id(node: usize) -> NodeId {
    NodeId::from_index(u32::try_from(node).expect("small"))
}

pub(crate) fn att(node: usize) -> u32 {
    u32::try_from(node).expect("small") * 10
}

pub(crate) fn flow_of(source: usize) -> FlowId {
    FlowId {
        overlay: OVERLAY,
        source: id(source),
        flow: 0,
    }
}

pub(crate) fn payload(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_le_bytes())
}

pub(crate) fn number(data: &[u8]) -> u64 {
    u64::from_le_bytes(data[..8].try_into().expect("eight bytes"))
}

/// Splits the output of a channel into frames, without their length fields.
pub(crate) fn frames(out: &mut BytesMut) -> Vec<Bytes> {
    let mut rest = out.split().freeze();
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let len = u32::from_le_bytes(rest[..4].try_into().expect("four bytes")) as usize;
        frames.push(rest.split_to(4 + len).slice(4..));
    }
    frames
}

/// The default configuration with a window of `frames` for complete flows.
pub(crate) fn window_of(frames: usize) -> Config {
    let mut config = Config::default();
    config.complete.window_frames = frames;
    config
}

impl Net {
    pub(crate) fn new(n: usize, class: Class, config: Config, seed: u64, faults: Faults) -> Self {
        let mut net = Self {
            now: Time::from_millis(1),
            nodes: Vec::new(),
            faults,
            others: BTreeMap::new(),
            sends: BTreeMap::new(),
            bytes_of: [0; 2],
            unread: BTreeSet::new(),
            rate: None,
            lag: Duration::ZERO,
            tamper: None,
            captured: None,
            config,
            class,
            queue: BTreeMap::new(),
            counter: 0,
            last: BTreeMap::new(),
            lines: BTreeMap::new(),
            rng: Seed::new(opus_core::testing::test_seed(seed))
                .derive("net", 0)
                .rng(),
            parents: vec![None; n],
            bytes_sent: 0,
        };
        for node in 0..n {
            let forward = net.fresh(node);
            net.nodes.push(Node {
                forward,
                alive: true,
                incarnation: 0,
                got: BTreeMap::new(),
                events: Vec::new(),
                stuck: Vec::new(),
                verdicts: Vec::new(),
                disk: TestDisk::default(),
            });
        }
        net
    }

    fn fresh(&self, node: usize) -> Forward {
        let mut config = self.config.clone();
        config.keys = opus_relay::FrameKeys::simulated(id(node));
        let mut forward = Forward::new(config, id(node));
        forward.command(self.now, open(self.class, KEY));
        forward
    }

    /// Announces the source to all nodes and attaches its application.
    pub(crate) fn source(&mut self, node: usize, seq_first: u64) {
        for other in 0..self.nodes.len() {
            self.command(other, root(node));
        }
        self.command(
            node,
            Command::Source {
                overlay: OVERLAY,
                seq_first,
            },
        );
    }

    pub(crate) fn sink(&mut self, node: usize, resume: Option<u64>) {
        self.command(node, sink(att(node), resume));
    }

    pub(crate) fn command(&mut self, node: usize, command: Command) {
        if self.nodes[node].alive {
            self.nodes[node].forward.command(self.now, command);
            self.drain(node);
        }
    }

    /// Sets the tree to `parents`. Channels open with their edges and stay open.
    pub(crate) fn tree(&mut self, parents: &[Option<usize>]) {
        self.parents = parents.to_vec();
        for (child, parent) in parents.iter().enumerate() {
            if let Some(parent) = *parent {
                self.connect(child, parent);
            }
        }
        // Update parents first, since a parent accepts a child before the child learns of it.
        for node in 0..parents.len() {
            self.edges(node);
        }
    }

    /// Connects two nodes and records the edge. [`Self::edges`] informs each node.
    pub(crate) fn set_parent(&mut self, child: usize, parent: usize) {
        self.parents[child] = Some(parent);
        self.connect(child, parent);
    }

    pub(crate) fn edges(&mut self, node: usize) {
        let is_alive = |other: &usize| self.nodes[*other].alive;
        let parent = self.parents[node].filter(is_alive).map(id);
        let children = (0..self.parents.len())
            .filter(|child| self.parents[*child] == Some(node))
            .filter(is_alive)
            .map(id)
            .collect();
        self.command(node, edges(parent, children));
    }

    pub(crate) fn connect(&mut self, a: usize, b: usize) {
        for (node, peer) in [(a, b), (b, a)] {
            let both = self.nodes[node].alive && self.nodes[peer].alive;
            if both && !self.nodes[node].forward.is_up(id(peer)) {
                self.nodes[node].forward.link_up(self.now, id(peer));
                let command = Command::Delay {
                    peer: id(peer),
                    one_way: self.faults.delay,
                };
                self.nodes[node].forward.command(self.now, command);
                self.drain(node);
            }
        }
    }

    /// Closes the channel between two nodes at both ends.
    pub(crate) fn disconnect(&mut self, a: usize, b: usize) {
        for (node, peer) in [(a, b), (b, a)] {
            self.nodes[node].forward.link_down(self.now, id(peer));
            self.drain(node);
        }
    }

    /// Sets the mesh neighbours of `node`.
    pub(crate) fn mesh(&mut self, node: usize, neighbours: impl IntoIterator<Item = usize>) {
        let command = Command::Mesh {
            overlay: OVERLAY,
            neighbours: neighbours.into_iter().map(id).collect(),
        };
        self.command(node, command);
    }

    /// Crashes a node. Its neighbours see their channels close immediately.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].alive = false;
        self.nodes[node].incarnation += 1;
        for other in 0..self.nodes.len() {
            if other != node && self.nodes[other].alive {
                self.nodes[other].forward.link_down(self.now, id(node));
                self.drain(other);
            }
        }
    }

    /// Restarts a node with empty state.
    pub(crate) fn restart(&mut self, node: usize) {
        self.nodes[node].alive = true;
        self.nodes[node].forward = self.fresh(node);
    }

    pub(crate) fn send(&mut self, node: usize, frames: &[Bytes]) -> Result<SentBatch, SendError> {
        let sent = self.nodes[node]
            .forward
            .send(self.now, OVERLAY, 0, frames, false, true);
        self.drain(node);
        sent
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            let next_frame = self.queue.first_key_value().map(|((at, _), _)| *at);
            let lag = self.lag;
            let timer = |node: &Node| node.forward.poll_timeout().map(|due| due.at + lag);
            let next_timer = (0..self.nodes.len())
                .filter(|&node| self.nodes[node].alive)
                .filter_map(|node| timer(&self.nodes[node]).map(|at| (at, node)))
                .min();
            let frame_first = match (next_frame, next_timer) {
                (Some(frame), Some((timer, _))) => frame <= timer,
                (frame, _) => frame.is_some(),
            };
            if frame_first {
                let at = next_frame.expect("a frame is first");
                if at > until {
                    break;
                }
                self.now = self.now.max(at);
                self.deliver_frame();
            } else if let Some((at, node)) = next_timer.filter(|(at, _)| *at <= until) {
                self.now = self.now.max(at);
                self.nodes[node].forward.handle_timeout(self.now);
                let next = self.nodes[node].forward.poll_timeout();
                assert!(
                    next.is_none_or(|next| next.at > self.now),
                    "spins: {next:?}"
                );
                self.drain(node);
            } else {
                break;
            }
        }
        self.now = until;
    }

    fn deliver_frame(&mut self) {
        let (from, to, incarnation, frame) = match self.queue.pop_first() {
            Some((
                _,
                Ev::Frame {
                    from,
                    to,
                    incarnation,
                    frame,
                },
            )) => (from, to, incarnation, frame),
            Some((_, Ev::Writable { from, to })) => return self.fetch(from, to),
            None => return,
        };
        let whole = self.nodes[to].alive
            && (self.nodes[from].incarnation, self.nodes[to].incarnation) == incarnation;
        if !whole || !self.nodes[to].forward.is_up(id(from)) {
            return;
        }
        let Some(frame) = self.alter(from, to, frame) else {
            return;
        };
        let verdict = self.nodes[to].forward.on_frame(self.now, id(from), frame);
        self.nodes[to].verdicts.push(verdict);
        self.drain(to);
    }

    /// One mutation, then drain.
    pub(crate) fn drain(&mut self, at: usize) {
        if !self.nodes[at].alive {
            return;
        }
        loop {
            let mut progress = self.run_disk(at);
            while let Some(event) = self.nodes[at].forward.poll_event() {
                self.serve_crowd(at, &event);
                self.nodes[at].events.push(event);
            }
            while let Some(delivery) = self.nodes[at].forward.poll_deliver() {
                progress = true;
                let (sink, bytes) = (delivery.att, delivery.data.len() as u64);
                self.nodes[at]
                    .got
                    .entry(sink)
                    .or_default()
                    .push((self.now, delivery));
                if !self.nodes[at].stuck.contains(&sink) {
                    let taken = Command::Taken {
                        att: sink,
                        frames: 1,
                        bytes,
                    };
                    self.nodes[at].forward.command(self.now, taken);
                }
            }
            while let Some(peer) = self.nodes[at].forward.poll_wake() {
                progress = true;
                self.fetch(at, peer.index() as usize);
            }
            if !progress {
                break;
            }
        }
    }

    /// Makes the receiver of a link resume reading.
    pub(crate) fn read_again(&mut self, from: usize, to: usize) {
        self.unread.remove(&(from, to));
        self.fetch(from, to);
    }

    fn fetch(&mut self, from: usize, to: usize) {
        while !self.unread.contains(&(from, to)) {
            let line = self.lines.get(&(from, to));
            if line.is_some_and(|line| line.queue(self.now) > BUFFERED) {
                self.counter += 1;
                let at = self.now + BUFFERED;
                let writable = Ev::Writable { from, to };
                self.queue.insert((at, self.counter), writable);
                break;
            }
            let mut out = BytesMut::new();
            let budget = if self.rate.is_some() { 256 } else { 16 << 10 };
            let forward = &mut self.nodes[from].forward;
            let more = forward.poll_send(self.now, id(to), &mut out, budget);
            for frame in frames(&mut out) {
                self.transmit(from, to, &frame);
            }
            if !more {
                break;
            }
        }
    }

    fn transmit(&mut self, from: usize, to: usize, frame: &Bytes) {
        self.bytes_sent += frame.len() as u64 + 4;
        if let Some(captured) = &mut self.captured {
            captured.push(frame.clone());
        }
        let faults = self.others.get(&(from, to)).copied();
        let faults = faults.unwrap_or(self.faults);
        let is_data = Header::read(frame).is_ok_and(|header| header.kind == FrameKind::Data);
        self.bytes_of[usize::from(is_data)] += frame.len() as u64 + 4;
        if is_data {
            *self.sends.entry((from, to)).or_default() += 1;
        }

        let idle = || AccessLine::new(LineShape::default().unbounded(), Seed::new(0));
        let line = self.lines.entry((from, to)).or_insert_with(idle);
        line.shape.bytes_per_s = self.rate;
        let starts = line.send(self.now, frame.len() + 4).expect("unbounded");

        if self.rng.random_bool(faults.loss) {
            return;
        }
        let times = if self.rng.random_bool(faults.copies) {
            2
        } else {
            1
        };
        for _ in 0..times {
            let jitter = u64::try_from(faults.jitter.as_micros()).expect("small");
            let mut at = starts + faults.delay;
            if jitter == 0 {
                let last = self.last.entry((from, to)).or_default();
                at = at.max(*last);
                *last = at;
            } else {
                at = at + Duration::from_micros(self.rng.random_range(0..=jitter));
            }
            self.counter += 1;
            let incarnation = (self.nodes[from].incarnation, self.nodes[to].incarnation);
            let ev = Ev::Frame {
                from,
                to,
                incarnation,
                frame: frame.clone(),
            };
            self.queue.insert((at, self.counter), ev);
        }
    }

    /// The [`payload`] numbers delivered to the sink of `node`.
    pub(crate) fn numbers(&self, node: usize) -> Vec<u64> {
        self.deliveries(node).map(|got| number(&got.data)).collect()
    }

    pub(crate) fn stats(&self, node: usize, source: usize) -> FlowStats {
        self.nodes[node]
            .forward
            .stats(flow_of(source))
            .unwrap_or_default()
    }

    /// Sends `count` frames with numbers from `first`, `period` apart, waiting when blocked.
    pub(crate) fn stream(&mut self, source: usize, first: u64, count: u64, period: Duration) {
        for n in first..first + count {
            let mut tries = 0;
            while self.send(source, &[payload(n)]).is_err() {
                self.run_for(Duration::from_millis(20));
                tries += 1;
                assert!(tries < 10_000, "the source is blocked for 200 s");
            }
            self.run_for(period);
        }
    }
}
