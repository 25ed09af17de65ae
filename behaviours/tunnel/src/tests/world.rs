//! Both ends of a session in virtual time, with their connections and their clients.
//!
//! Tasks run only when the session wakes them, so a missing wake stalls a test.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    task::Poll,
    time::Duration,
};

use opus_core::{OverlayId, Rng, Seed, Time};
use opus_net::{AccessLine, LineShape};
use opus_site::routes::Target;
use rand::RngExt;

use crate::{
    Budget, Carrier, Connection, Cut, HEADER, Hello, PathAction, Paths, Session, SessionTask, Side,
    Slot, SubstreamId,
};

const STEP: Duration = Duration::from_millis(2);

/// Index 0 of each pair is the dialler.
pub(super) struct Pair {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) ends: [TestEnd; 2],
    pub(super) wires: BTreeMap<usize, TestWire>,
    pub(super) pipes: Vec<TestPipe>,
    pub(super) refused_at: Option<Time>,
    last_wire: usize,
}

pub(super) struct TestEnd {
    pub(super) session: Session,
    pub(super) paths: Paths<usize>,
    pub(super) programs: BTreeMap<u32, TestProgram>,
    pub(super) actions: Vec<PathAction<usize>>,
    woken: BTreeSet<SessionTask>,
    poll_at: Time,
    /// The measurements in progress, each with the time of its result.
    probes: Vec<(Time, Connection<usize>)>,
}

/// A connection with an unbounded queue in each direction.
pub(super) struct TestWire {
    carrier: Carrier,
    pub(super) mbit_s: u64,
    pub(super) delay: Duration,
    pub(super) is_silent: bool,
    lines: [AccessLine; 2],
}

/// A substream. Each queue holds the bytes on their way to that end.
pub(super) struct TestPipe {
    wire: usize,
    pub(super) substreams: [Option<SubstreamId>; 2],
    queues: [VecDeque<(Time, Vec<u8>)>; 2],
    is_blocked: [bool; 2],
    pub(super) stalled_until: Time,
}

#[derive(Debug, Default)]
pub(super) struct TestProgram {
    pub(super) sent: Vec<u8>,
    pub(super) received: Vec<u8>,
    written: usize,
    /// Ends the direction after `sent`.
    pub(super) wants_end: bool,
    pub(super) result: Option<Result<(), Cut>>,
}

impl Pair {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            now: Time::ZERO,
            rng: Seed::new(seed).rng(),
            ends: [Side::Dialler, Side::Listener].map(|side| TestEnd {
                session: Session::new(Time::ZERO, side, 1, &Budget::default()),
                paths: Paths::default(),
                programs: BTreeMap::new(),
                actions: Vec::new(),
                woken: BTreeSet::new(),
                poll_at: Time::ZERO,
                probes: Vec::new(),
            }),
            wires: BTreeMap::new(),
            pipes: Vec::new(),
            refused_at: None,
            last_wire: 0,
        }
    }

    pub(super) fn connect(&mut self, carrier: Carrier, mbit_s: u64, delay_ms: u64) -> usize {
        self.last_wire += 1;
        let wire = TestWire {
            carrier,
            mbit_s,
            delay: Duration::from_millis(delay_ms),
            is_silent: false,
            lines: [0, 1].map(|end| AccessLine::new(LineShape::default(), Seed::new(end))),
        };
        self.wires.insert(self.last_wire, wire);
        self.last_wire
    }

    pub(super) fn wire(&mut self, id: usize) -> &mut TestWire {
        self.wires.get_mut(&id).unwrap()
    }

    pub(super) fn disconnect(&mut self, id: usize) {
        self.wires.remove(&id);
        for pipe in self.pipes.extract_if(.., |pipe| pipe.wire == id) {
            for (end, substream) in self.ends.iter_mut().zip(pipe.substreams) {
                substream.inspect(|&it| end.session.detach(it));
            }
        }
    }

    /// Opens a channel, and runs until it is accepted.
    pub(super) fn open(&mut self, is_udp: bool) -> u32 {
        let id = self.request(is_udp);
        self.until(30, |it| it.ends[0].session.poll_reply(id).is_ready());
        id
    }

    pub(super) fn request(&mut self, is_udp: bool) -> u32 {
        let mut target = Target::first_of(OverlayId(7));
        target.is_udp = is_udp;
        let client = "192.0.2.1:5".parse().ok();
        let id = self.ends[0].session.open(self.now, target, client).unwrap();
        self.program(0, id);
        id
    }

    pub(super) fn program(&mut self, end: usize, id: u32) -> &mut TestProgram {
        self.ends[end].woken.insert(SessionTask::Channel(id));
        self.ends[end].programs.entry(id).or_default()
    }

    pub(super) fn send(&mut self, end: usize, id: u32, count: usize) {
        let block: Vec<u8> = (0..count.min(1_009)).map(|_| self.rng.random()).collect();
        let bytes = block.repeat(count.div_ceil(block.len()));
        self.program(end, id)
            .sent
            .extend_from_slice(&bytes[..count]);
    }

    pub(super) fn received(&self, end: usize, id: u32) -> usize {
        self.ends[end].programs[&id].received.len()
    }

    pub(super) fn run(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        self.until(u64::MAX, |it| it.now >= end);
    }

    /// Runs until `is_done`, and returns the milliseconds that this took.
    #[track_caller]
    pub(super) fn until(&mut self, limit_s: u64, is_done: impl Fn(&mut Self) -> bool) -> u128 {
        let start = self.now;
        while !is_done(self) {
            assert!(self.now.since(start).as_secs() < limit_s, "stalled");
            self.now = self.now + STEP;
            for end in 0..2 {
                self.deliver(end);
                self.run_tasks(end);
            }
        }
        self.now.since(start).as_millis()
    }

    fn deliver(&mut self, to: usize) {
        let end = &mut self.ends[to];
        for pipe in &mut self.pipes {
            while !pipe.is_blocked[to]
                && let Some((at, bytes)) = pipe.queues[to].front_mut()
                && self.now >= pipe.stalled_until.max(*at)
                && !self.wires[&pipe.wire].is_silent
            {
                let mut taken = HEADER;
                if let Some(substream) = pipe.substreams[to] {
                    taken = end.session.receive(self.now, substream, bytes);
                    pipe.is_blocked[to] = taken < bytes.len();
                } else {
                    let hello = Hello::decode(*bytes.first_chunk().unwrap()).unwrap();
                    pipe.substreams[to] = end.session.accept(hello);
                    pipe.is_blocked[to] = pipe.substreams[to].is_none();
                }
                bytes.drain(..taken);
                if bytes.is_empty() {
                    pipe.queues[to].pop_front();
                }
            }
        }
        while let Some(opened) = end.session.poll_opened() {
            assert_eq!(opened.client, "192.0.2.1:5".parse().ok());
            assert!(
                end.programs
                    .insert(opened.channel, TestProgram::default())
                    .is_none()
            );
            end.session.reply(opened.channel, Ok(()));
        }
    }

    fn run_tasks(&mut self, at: usize) {
        let end = &mut self.ends[at];
        for (_, on) in end.probes.extract_if(.., |(due, _)| *due <= self.now) {
            end.paths
                .on_opened(self.now, &mut end.session, Slot::QUERY, on);
        }

        if self.now >= self.ends[at].poll_at {
            self.poll_paths(at);
        }
        loop {
            let end = &mut self.ends[at];
            match end.woken.pop_first().or_else(|| end.session.poll_wake()) {
                None => return,
                // Tests move these themselves.
                Some(SessionTask::Datagrams) => {}
                Some(SessionTask::Paths) => self.poll_paths(at),
                Some(SessionTask::Substream(slot)) => self.transmit(at, slot),
                Some(SessionTask::Channel(id)) => {
                    if let Some(program) = end.programs.get_mut(&id) {
                        program.run(self.now, &mut end.session, id);
                    }
                }
            }
        }
    }

    fn poll_paths(&mut self, at: usize) {
        let end = &mut self.ends[at];
        let wires = self.wires.iter();
        let connections: Vec<_> = wires
            .map(|(&id, it)| Connection {
                id,
                carrier: it.carrier,
            })
            .collect();
        for action in end
            .paths
            .poll(self.now, &mut end.session, &connections, self.refused_at)
        {
            end.actions.push(action);
            if let PathAction::Open(Slot::QUERY, on) = action
                && at == 0
                && !self.wires[&on.id].is_silent
            {
                end.probes
                    .push((self.now + 2 * self.wires[&on.id].delay, on));
            }
            if let PathAction::Open(slot, on) = action
                && slot != Slot::QUERY
                && !self.wires[&on.id].is_silent
                && let Some(substream) = end.paths.on_opened(self.now, &mut end.session, slot, on)
            {
                self.pipes.push(TestPipe {
                    wire: on.id,
                    substreams: [Some(substream), None],
                    queues: Default::default(),
                    is_blocked: [false; 2],
                    stalled_until: Time::ZERO,
                });
            }
        }
        end.poll_at = self.now + end.paths.interval(self.now);
    }

    fn transmit(&mut self, from: usize, slot: Slot) {
        for pipe in &mut self.pipes {
            let wire = self.wires.get_mut(&pipe.wire).unwrap();
            while let Some(substream) = pipe.substreams[from].filter(|it| it.slot == slot) {
                pipe.is_blocked[from] = false;
                let bytes = self.ends[from].session.transmit(self.now, substream);
                if bytes.is_empty() {
                    break;
                }
                // Packets split headers and bodies, so a connection can end within either.
                let size = self
                    .rng
                    .random_range(HEADER..=HEADER + bytes.len().min(9_000));
                let line = &mut wire.lines[from];
                line.shape = LineShape::kbit_per_s(1_000 * wire.mbit_s).unbounded();
                for packet in bytes.chunks(size) {
                    let arrival = line.send(self.now, packet.len()).unwrap() + wire.delay;
                    pipe.queues[1 - from].push_back((arrival, packet.to_vec()));
                }
            }
        }
    }
}

impl TestProgram {
    fn run(&mut self, now: Time, session: &mut Session, id: u32) {
        while self.written < self.sent.len()
            && let Poll::Ready(Ok(count)) = session.write(now, id, &self.sent[self.written..])
        {
            self.written += count;
        }
        if self.written == self.sent.len() && std::mem::take(&mut self.wants_end) {
            session.finish(id).unwrap();
        }
        let mut buffer = [0; 8_192];
        while self.result.is_none()
            && let Poll::Ready(read) = session.read(id, &mut buffer)
        {
            match read {
                Ok(count @ 1..) => self.received.extend_from_slice(&buffer[..count]),
                end => self.result = Some(end.map(drop)),
            }
        }
    }
}
