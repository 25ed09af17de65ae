//! Transfers that share one line, packet by packet, for tests and the benchmark.
//!
//! Senders pace as quinn does, and always have data. A packet's loss is noticed when its
//! acknowledgement would have arrived.

use std::{collections::VecDeque, time::Duration};

use opus_congestion::{Ack, Controller};
use opus_core::{Rng, Seed, Time};
use opus_net::{AccessLine, Cubic, LineShape};
use rand::{RngExt, seq::SliceRandom};

const PACKET_BYTES: u32 = 1_400;

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// The properties of a line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bottleneck {
    pub(crate) mbit_per_s: f64,
    /// The round trip with an empty queue.
    pub(crate) rtt: Duration,
    /// A packet that would wait longer is dropped.
    pub(crate) queue_max: Duration,
    /// The share of packets that are lost at random, behind the queue.
    pub(crate) loss: f64,
    /// Acknowledgements come in batches, as over Wi-Fi. This is the longest pause between two.
    pub(crate) jitter_ms: u64,
}

/// Transfers that share a line.
#[derive(Debug)]
pub(crate) struct Transfers {
    /// May change between two runs.
    pub(crate) line: Bottleneck,
    senders: Vec<Sender>,
    now: Time,
    queue: AccessLine,
    next_batch_at: Time,
    rng: Rng,
}

/// What happened during one [`Transfers::run`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// The share of the line's rate that the senders with a [`Controller`] have delivered.
    pub(crate) opus: f64,
    /// The same for the senders with CUBIC.
    pub(crate) cubic: f64,
    /// The share of packets for which the queue had no room.
    pub(crate) overflow: f64,
    /// The mean length of the queue.
    pub(crate) queue: Duration,
}

#[derive(Debug)]
struct Sender {
    algorithm: Algorithm,
    in_flight: VecDeque<Packet>,
    rtt: Duration,
    /// Packets that the pacer permits.
    tokens: f64,
}

#[derive(Debug)]
enum Algorithm {
    Opus(Box<Controller>),
    Cubic(Cubic),
}

#[derive(Clone, Copy, Debug)]
struct Packet {
    sent_at: Time,
    known_at: Time,
    is_lost: bool,
}

#[derive(Default)]
struct PacketCounts {
    sent: u32,
    dropped: u32,
    opus: u32,
    cubic: u32,
}

impl Bottleneck {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "rates are small and positive"
    )]
    fn shape(self) -> LineShape {
        LineShape {
            queue_max: self.queue_max,
            ..LineShape::kbit_per_s((1e3 * self.mbit_per_s) as u64).losing(self.loss)
        }
    }
}

impl Transfers {
    /// An idle line. The seed draws the time of day, the order of packets and their loss.
    pub(crate) fn new(line: Bottleneck, seed: u64) -> Self {
        let mut rng = Seed::new(seed).rng();
        Self {
            line,
            senders: Vec::new(),
            now: Time::from_millis(rng.random_range(0..60_000)),
            queue: AccessLine::new(LineShape::default(), Seed::new(seed)),
            next_batch_at: Time::ZERO,
            rng,
        }
    }

    /// Starts `count` transfers, each with its own [`Controller`].
    pub(crate) fn start_opus(&mut self, count: usize) {
        for _ in 0..count {
            self.start(Algorithm::Opus(Box::new(Controller::new(self.now))));
        }
    }

    /// Starts a TCP upload.
    pub(crate) fn start_cubic(&mut self) {
        self.start(Algorithm::Cubic(Cubic::default()));
    }

    fn start(&mut self, algorithm: Algorithm) {
        self.senders.push(Sender {
            algorithm,
            in_flight: VecDeque::new(),
            rtt: self.line.rtt,
            tokens: 0.0,
        });
    }

    /// Lets `seconds` pass.
    pub(crate) fn run(&mut self, seconds: u32) -> Usage {
        self.queue.shape = self.line.shape();
        let ticks = seconds * 1_000;
        let mut counts = PacketCounts::default();
        let mut queues = Duration::ZERO;
        let mut turns = Vec::new();

        for _ in 0..ticks {
            self.now = self.now + TICK;
            queues += self.queue.queue(self.now);

            if self.now >= self.next_batch_at {
                self.deliver_acks();
            }

            for (index, sender) in self.senders.iter_mut().enumerate() {
                turns.extend(std::iter::repeat_n(index, sender.take_turns()));
            }

            turns.shuffle(&mut self.rng);
            for index in turns.drain(..) {
                self.send(index, &mut counts);
            }
        }

        let capacity = f64::from(seconds) / self.packet_time().as_secs_f64();
        Usage {
            opus: f64::from(counts.opus) / capacity,
            cubic: f64::from(counts.cubic) / capacity,
            overflow: f64::from(counts.dropped) / f64::from(counts.sent),
            queue: queues / ticks,
        }
    }

    fn deliver_acks(&mut self) {
        for sender in &mut self.senders {
            sender.receive(self.now);
        }

        let pause_ms = self.rng.random_range(0..self.line.jitter_ms.max(1));
        self.next_batch_at = self.now + Duration::from_millis(pause_ms);
    }

    fn send(&mut self, index: usize, counts: &mut PacketCounts) {
        let is_dropped = !self.queue.has_room(self.now, PACKET_BYTES as usize);
        let is_lost = self.queue.send(self.now, PACKET_BYTES as usize).is_none();

        let sender = &mut self.senders[index];
        sender.in_flight.push_back(Packet {
            sent_at: self.now,
            known_at: self.now + self.queue.queue(self.now) + self.line.rtt,
            is_lost,
        });

        counts.sent += 1;
        counts.dropped += u32::from(is_dropped);
        match sender.algorithm {
            Algorithm::Opus(_) => counts.opus += u32::from(!is_lost),
            Algorithm::Cubic(_) => counts.cubic += u32::from(!is_lost),
        }
    }

    fn packet_time(&self) -> Duration {
        Duration::from_secs_f64(f64::from(8 * PACKET_BYTES) / (self.line.mbit_per_s * 1e6))
    }
}

impl Sender {
    fn receive(&mut self, now: Time) {
        while let Some(&packet) = self.in_flight.front()
            && packet.known_at <= now
        {
            self.in_flight.pop_front();
            self.rtt = (7 * self.rtt + now.since(packet.sent_at)) / 8;

            let ack = Ack {
                sent_at: packet.sent_at,
                bytes: PACKET_BYTES.into(),
            };
            match &mut self.algorithm {
                Algorithm::Opus(opus) if packet.is_lost => opus.on_loss(ack.bytes),
                Algorithm::Opus(opus) => opus.on_ack(now, ack),
                Algorithm::Cubic(cubic) if packet.is_lost => cubic.on_loss(now, packet.sent_at),
                Algorithm::Cubic(cubic) => cubic.on_ack(now, packet.sent_at),
            }
        }
    }

    /// The number of packets that the window and the pacer permit in this tick.
    fn take_turns(&mut self) -> usize {
        let window = match &self.algorithm {
            Algorithm::Opus(opus) => opus.window() as f64 / f64::from(PACKET_BYTES),
            Algorithm::Cubic(cubic) => cubic.window(),
        };
        let per_tick = window * TICK.div_duration_f64(self.rtt);
        self.tokens = (self.tokens + 1.25 * per_tick).min((2.0 * per_tick).max(10.0));

        let mut turns = 0;
        while self.tokens >= 1.0 && (self.in_flight.len() + turns + 1) as f64 <= window {
            self.tokens -= 1.0;
            turns += 1;
        }
        turns
    }
}
