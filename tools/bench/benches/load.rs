//! Benchmarks the driver under a dicast-like load and prints events per second, wall time and
//! memory.
//!
//! `cargo bench -p opus-bench --bench load -- NODES VIRTUAL_SECONDS [SEED]`
//!
//! The hosts run a toy workload on a fixed tree with 20 children per node. Each node sends a
//! heartbeat to its parent every second and to its children every 5 s. Every 30 s it dials a random
//! node, sends one message and releases the previous one. Messages are datagrams on a region
//! topology with 10 % jitter and 1 % loss. On a shared machine, compare only events per CPU second.

use std::{collections::VecDeque, env, fs, time::Duration};

use bytes::{Bytes, BytesMut};
use opus_core::{Deadline, Input, Lane, Malformed, NodeId, Output, Rng, Seed, Time};
use opus_net::{Conditions, Network, Regions, Topology};
use opus_sim::{
    Driver, DriverOptions, Transport,
    driver::id_of,
    host::{Host, Tally},
};
use rand::RngExt;

const CHILDREN: usize = 20;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// In heartbeat intervals.
const PARENT_HEARTBEAT_EVERY: u64 = 5;
/// In heartbeat intervals.
const RANDOM_DIAL_EVERY: u64 = 30;
/// Window in which the nodes start.
const START_US: u64 = 5_000_000;

#[derive(Debug)]
struct Toy {
    index: usize,
    nodes: usize,
    rng: Rng,
    parent_up: bool,
    heartbeats: u64,
    due: Time,
    received: u64,
    visited: Option<NodeId>,
    outputs: VecDeque<Output<ToyMessage, ()>>,
}

#[derive(Clone, Copy, Debug)]
enum ToyMessage {
    Heartbeat { number: u64, value: f64 },
    ParentHeartbeat { number: u64, received: u64 },
    Hello,
}

impl Toy {
    fn new(index: usize, nodes: usize, seed: &Seed) -> Self {
        let mut rng = seed.derive("toy", index as u64).rng();
        let due = Time(rng.random_range(1..START_US));
        Self {
            index,
            nodes,
            parent_up: false,
            heartbeats: rng.random_range(0..RANDOM_DIAL_EVERY),
            due,
            received: 0,
            visited: None,
            outputs: VecDeque::new(),
            rng,
        }
    }

    fn parent(&self) -> Option<NodeId> {
        (self.index > 0).then(|| id_of((self.index - 1) / CHILDREN))
    }

    fn send(&mut self, to: NodeId, message: ToyMessage) {
        let lane = Lane::Control;
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    fn heartbeat(&mut self) {
        self.heartbeats += 1;
        let number = self.heartbeats;
        match self.parent() {
            Some(parent) if self.parent_up => {
                let value = self.rng.random::<f64>();
                self.send(parent, ToyMessage::Heartbeat { number, value });
            }
            Some(parent) => self.outputs.push_back(Output::Dial(parent)),
            None => {}
        }
        if self.heartbeats.is_multiple_of(PARENT_HEARTBEAT_EVERY) {
            let first = self.index * CHILDREN + 1;
            for child in first..(first + CHILDREN).min(self.nodes) {
                let received = self.received;
                self.send(
                    id_of(child),
                    ToyMessage::ParentHeartbeat { number, received },
                );
            }
        }
        if self.heartbeats.is_multiple_of(RANDOM_DIAL_EVERY) {
            let peer = id_of(self.rng.random_range(0..self.nodes));
            if Some(peer) != self.parent() && peer != id_of(self.index) {
                if let Some(before) = self.visited.replace(peer) {
                    self.outputs.push_back(Output::Release(before));
                }
                self.outputs.push_back(Output::Dial(peer));
            }
        }
    }
}

impl Host for Toy {
    type Command = ();
    type Message = ToyMessage;
    type Event = ();

    fn handle(&mut self, _now: Time, input: Input<(), ToyMessage>) {
        match input {
            Input::Connected(peer) if Some(peer) == self.parent() => self.parent_up = true,
            Input::Connected(peer) if Some(peer) == self.visited => {
                self.send(peer, ToyMessage::Hello);
            }
            Input::Disconnected(peer) if Some(peer) == self.parent() => self.parent_up = false,
            Input::Received { message, .. } => {
                self.received += match message {
                    ToyMessage::Heartbeat { .. } => 1,
                    ToyMessage::ParentHeartbeat { received, .. } => received & 1,
                    ToyMessage::Hello => 0,
                };
            }
            Input::Command(())
            | Input::Connected(_)
            | Input::Disconnected(_)
            | Input::DialFailed(_) => {}
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        if now >= self.due {
            self.heartbeat();
            self.due = self.due + HEARTBEAT_INTERVAL;
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        Some(Deadline {
            at: self.due,
            reason: "beat",
        })
    }

    fn poll_output(&mut self) -> Option<Output<ToyMessage, ()>> {
        self.outputs.pop_front()
    }

    fn poll_wake(&mut self) -> Option<NodeId> {
        None
    }

    fn fill(&mut self, _now: Time, _peer: NodeId, _out: &mut BytesMut, _budget: usize) -> bool {
        false
    }

    fn received(&mut self, _now: Time, _peer: NodeId, _frame: Bytes) -> bool {
        true
    }

    fn encode(message: &ToyMessage) -> Vec<u8> {
        let mut bytes = Vec::new();
        Self::encode_into(message, &mut bytes);
        bytes
    }

    fn encode_into(message: &ToyMessage, bytes: &mut Vec<u8>) {
        match *message {
            ToyMessage::Heartbeat { number, value } => {
                bytes.push(0);
                bytes.extend_from_slice(&number.to_le_bytes());
                bytes.extend_from_slice(&value.to_le_bytes());
            }
            ToyMessage::ParentHeartbeat { number, received } => {
                bytes.push(1);
                bytes.extend_from_slice(&number.to_le_bytes());
                bytes.extend_from_slice(&received.to_le_bytes());
            }
            ToyMessage::Hello => bytes.push(2),
        }
    }

    fn decode(bytes: &[u8]) -> Result<ToyMessage, Malformed> {
        let number = |at: usize| {
            let eight = bytes.get(at..at + 8).and_then(|part| part.try_into().ok());
            eight.map_or(0, u64::from_le_bytes)
        };
        Ok(match bytes.first() {
            Some(0) => ToyMessage::Heartbeat {
                number: number(1),
                value: f64::from_bits(number(9)),
            },
            Some(1) => ToyMessage::ParentHeartbeat {
                number: number(1),
                received: number(9),
            },
            Some(_) | None => ToyMessage::Hello,
        })
    }

    fn tally(_message: &ToyMessage) -> Tally {
        Tally::Other
    }

    fn note((): &()) -> Option<String> {
        None
    }
}

#[expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a benchmark reads the clock and prints"
)]
fn main() {
    let numbers: Vec<u64> = env::args().skip(1).filter_map(|a| a.parse().ok()).collect();
    let number = |at: usize, default| numbers.get(at).copied().unwrap_or(default);
    let nodes = usize::try_from(number(0, 10_000)).expect("nodes fit memory");
    let seconds = number(1, 60);
    let seed = Seed::new(number(2, 1));
    let started = std::time::Instant::now();
    let regions = Regions::new(nodes, seed.derive("regions", 0));
    let topology = Topology::from(regions.expect("the default fits 2 to 2^24 nodes"));
    let conditions = Conditions {
        jitter: 0.1,
        ..Conditions::lossy(0.01)
    };
    let network = Network::new(topology, conditions, seed).expect("the conditions are valid");
    let options = DriverOptions {
        transport: Transport::Datagrams,
        ..DriverOptions::default()
    };
    let mut driver = Driver::new(network, options);
    let bare_kib = status_kib("VmRSS:");
    let hosts: Vec<Toy> = (0..nodes).map(|n| Toy::new(n, nodes, &seed)).collect();
    let hosts_kib = status_kib("VmRSS:").saturating_sub(bare_kib);
    for (node, host) in hosts.into_iter().enumerate() {
        driver.start(node, host);
    }
    // Mimic a scenario: inspect every host each virtual second and measure traffic in the second
    // half.
    let (mut received, mut before) = (0, driver.traffic());
    for second in 1..=seconds {
        driver.run_until(Time::from_secs(second));
        received += driver.hosts().map(|(_, toy)| toy.received).sum::<u64>();
        if second == seconds / 2 {
            before = driver.traffic();
        }
    }
    let usage = driver.traffic().usage(&before, 0..nodes);
    let wall_s = started.elapsed().as_secs_f64();
    let events = driver.trace.events();
    println!("nodes {nodes}, virtual {seconds} s, events {events}, wall {wall_s:.2} s");
    let cpu_s = cpu_s();
    println!(
        "CPU {cpu_s:.2} s, events a CPU second {:.0}",
        events as f64 / cpu_s
    );
    println!(
        "peak RSS {} KiB, of these hosts {hosts_kib} KiB",
        status_kib("VmHWM:")
    );
    println!(
        "bytes/s a node: sent {:.1}, worst {:.0}; seen {received}",
        usage.sent_mean, usage.worst
    );
    println!("trace {}", driver.trace.hash());
}

/// Returns the CPU seconds used so far, or 0 if the system does not report them.
fn cpu_s() -> f64 {
    let text = fs::read_to_string("/proc/self/schedstat").unwrap_or_default();
    let ns = text
        .split_whitespace()
        .next()
        .and_then(|ns| ns.parse().ok());
    ns.map_or(0.0, |ns: f64| ns / 1e9)
}

/// Reads a value from `/proc/self/status`, or returns 0 if it is unavailable.
fn status_kib(name: &str) -> u64 {
    let text = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok())
        .unwrap_or(0)
}
