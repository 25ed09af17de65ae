//! Tests of the driver with a scripted host that executes commands and records its inputs.

use std::{ops::Range, time::Duration};

use bytes::{Bytes, BytesMut};
use opus_core::{Deadline, Input, Lane, Malformed, Output, Seed};
use opus_model::Matrix;
use opus_net::Conditions;

use super::*;
use crate::host::Tally;

mod accounts;
mod circuits;
mod datagrams;
mod faults;
mod threads;

/// Sends, dials and sets timers on command, and emits an event for every input.
#[derive(Debug, Default)]
struct ScriptedHost {
    outputs: VecDeque<Output<u64, Observed>>,
    frames: BTreeMap<NodeId, VecDeque<u64>>,
    woken: VecDeque<NodeId>,
    alarm: Option<Time>,
    /// Simulates a defect: the timer is due again immediately after it fires.
    spins: bool,
    /// The node of a busy host, and the generator of its random work.
    work: Option<(usize, Rng)>,
}

#[derive(Clone, Copy, Debug)]
enum Script {
    Dial(usize),
    Release(usize),
    Send(usize, u64),
    SendDatagram(usize, u64),
    Frames(usize, u64),
    Alarm(Time),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Observed {
    Up(usize),
    Down(usize),
    Failed(usize),
    Message(usize, u64),
    Frame(usize, u64),
    Alarm,
}

impl ScriptedHost {
    fn execute(&mut self, script: Script) {
        match script {
            Script::Dial(peer) => self.outputs.push_back(Output::Dial(id_of(peer))),
            Script::Release(peer) => self.outputs.push_back(Output::Release(id_of(peer))),
            Script::Send(peer, message) => self.send(peer, message, Lane::Control),
            Script::SendDatagram(peer, message) => self.send(peer, message, Lane::Datagram),
            Script::Frames(peer, count) => {
                self.frames.entry(id_of(peer)).or_default().extend(0..count);
                self.woken.push_back(id_of(peer));
            }
            Script::Alarm(at) => self.alarm = Some(at),
        }
    }

    fn emit(&mut self, observed: Observed) {
        self.outputs.push_back(Output::Event(observed));
    }

    fn send(&mut self, peer: usize, message: u64, lane: Lane) {
        let to = id_of(peer);
        self.outputs.push_back(Output::Send { to, message, lane });
    }
}

impl Host for ScriptedHost {
    type Command = Script;
    type Message = u64;
    type Event = Observed;

    fn handle(&mut self, now: Time, input: Input<Script, u64>) {
        match input {
            Input::Command(script) => self.execute(script),
            Input::Connected(peer) => self.emit(Observed::Up(node_of(peer))),
            Input::Disconnected(peer) => self.emit(Observed::Down(node_of(peer))),
            Input::DialFailed(peer) => self.emit(Observed::Failed(node_of(peer))),
            Input::Received { from, message } => {
                self.emit(Observed::Message(node_of(from), message));
            }
        }
        self.act(now);
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.alarm.is_some_and(|at| at <= now) {
            self.alarm = self.spins.then_some(now);
            self.emit(Observed::Alarm);
        }
        if self.work.is_some() {
            self.alarm = Some(now + Duration::from_millis(20));
            self.act(now);
            self.act(now);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.alarm.map(|at| Deadline {
            at,
            reason: "alarm",
        })
    }

    fn poll_output(&mut self) -> Option<Output<u64, Observed>> {
        self.outputs.pop_front()
    }

    fn poll_wake(&mut self) -> Option<NodeId> {
        self.woken.pop_front()
    }

    fn fill(&mut self, _now: Time, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        let queue = self.frames.entry(peer).or_default();
        while out.len() < budget {
            let Some(number) = queue.pop_front() else {
                return false;
            };
            let mut frame = vec![0; 1_024];
            frame[..8].copy_from_slice(&number.to_le_bytes());
            out.extend_from_slice(&1_024_u32.to_le_bytes());
            out.extend_from_slice(&frame);
        }
        !queue.is_empty()
    }

    fn received(&mut self, _now: Time, peer: NodeId, frame: Bytes) -> bool {
        let number = u64::from_le_bytes(*frame.first_chunk().unwrap());
        self.emit(Observed::Frame(node_of(peer), number));
        true
    }

    fn encode(message: &u64) -> Vec<u8> {
        opus_core::codec::encode(message)
    }

    fn decode(bytes: &[u8]) -> Result<u64, Malformed> {
        opus_core::codec::decode(bytes, opus_core::Limits::STRICT)
    }

    fn tally(_message: &u64) -> Tally {
        Tally::Ping
    }

    fn note(_event: &Observed) -> Option<String> {
        None
    }
}

/// Three nodes, 20 ms of round trip between any two.
fn driver_with(conditions: Conditions, options: DriverOptions) -> Driver<ScriptedHost> {
    let matrix = Matrix::parse("0 20 20\n20 0 20\n20 20 0").unwrap();
    let network = Network::new(matrix.into(), conditions, Seed::new(1)).unwrap();
    let mut driver = Driver::new(network, options);
    for node in 0..3 {
        driver.start(node, ScriptedHost::default());
    }
    driver
}

fn driver() -> Driver<ScriptedHost> {
    driver_with(Conditions::default(), DriverOptions::default())
}

/// Runs until `ms` and returns each event with its time in milliseconds and its node.
fn events_until(driver: &mut Driver<ScriptedHost>, ms: u64) -> Vec<(u64, usize, Observed)> {
    let mut events = Vec::new();
    while driver.step(Time::from_millis(ms)) {
        while let Some((node, what)) = driver.poll_event() {
            events.push((driver.now().as_micros() / 1_000, node, what));
        }
    }
    events
}

/// Runs until `ms`, and returns what the nodes observed.
fn observed_until(driver: &mut Driver<ScriptedHost>, ms: u64) -> Vec<Observed> {
    let events = events_until(driver, ms);
    events.into_iter().map(|(.., what)| what).collect()
}

/// Node 0 has dialled node 1, and 100 ms have passed.
fn dialled(conditions: Conditions, options: DriverOptions) -> Driver<ScriptedHost> {
    let mut driver = driver_with(conditions, options);
    driver.command(0, Script::Dial(1));
    events_until(&mut driver, 100);
    driver
}

fn connected() -> Driver<ScriptedHost> {
    let driver = dialled(Conditions::default(), DriverOptions::default());
    assert!(driver.is_connected(0, 1) && driver.is_connected(1, 0));
    driver
}

fn over_datagrams() -> DriverOptions {
    DriverOptions {
        transport: Transport::Datagrams,
        ..DriverOptions::default()
    }
}

fn messages(events: &[(u64, usize, Observed)], receiver: usize) -> Vec<u64> {
    let message = |&(_, node, what): &(u64, usize, Observed)| match what {
        Observed::Message(_, number) if node == receiver => Some(number),
        Observed::Message(..)
        | Observed::Up(_)
        | Observed::Down(_)
        | Observed::Failed(_)
        | Observed::Frame(..)
        | Observed::Alarm => None,
    };
    events.iter().filter_map(message).collect()
}

fn send_all(driver: &mut Driver<ScriptedHost>, from: usize, to: usize, numbers: Range<u64>) {
    for number in numbers {
        assert!(driver.command(from, Script::Send(to, number)));
    }
}

#[test]
fn dial_takes_a_round_trip_and_message_takes_half() {
    let mut driver = driver();
    driver.command(0, Script::Dial(1));
    driver.command(1, Script::Dial(0));
    assert_eq!(
        events_until(&mut driver, 50),
        [(20, 0, Observed::Up(1)), (20, 1, Observed::Up(0))]
    );
    driver.command(0, Script::Send(1, 7));
    driver.command(0, Script::Send(2, 7));
    let to_connected_only = [(60, 1, Observed::Message(0, 7))];
    assert_eq!(events_until(&mut driver, 99), to_connected_only);
    assert_eq!(driver.counts().connections, 1);
}

#[test]
fn crash_closes_connection_and_power_failure_times_out() {
    for (silent, at) in [(false, 110), (true, 10_100)] {
        let mut driver = connected();
        driver.crash(1, silent);
        assert_eq!(
            events_until(&mut driver, 20_000),
            [(at, 0, Observed::Down(1))]
        );
    }
}

#[test]
fn dial_to_crashed_node_is_refused_or_times_out() {
    for (silent, at) in [(false, 20), (true, 10_000)] {
        let mut driver = driver();
        driver.crash(1, silent);
        driver.command(0, Script::Dial(1));
        assert_eq!(
            events_until(&mut driver, 20_000),
            [(at, 0, Observed::Failed(1))]
        );
    }
}

#[test]
fn messages_in_flight_do_not_reach_next_incarnation() {
    let mut driver = connected();
    driver.command(0, Script::Send(1, 7));
    driver.crash(1, false);
    driver.restart(1, ScriptedHost::default());
    driver.command(1, Script::Dial(0));
    let events = events_until(&mut driver, 1_000);
    assert!(
        !events
            .iter()
            .any(|(_, _, what)| matches!(what, Observed::Message(..))),
        "{events:?}"
    );
    assert_eq!(
        events.last(),
        Some(&(120, 0, Observed::Up(1))),
        "{events:?}"
    );
}

#[test]
fn short_cut_delays_messages_and_long_cut_disconnects() {
    let mut driver = connected();
    let cut = driver.partition(&[1]).unwrap();
    send_all(&mut driver, 0, 1, 0..3);
    driver.command(0, Script::Frames(1, 2));
    assert!(events_until(&mut driver, 5_000).is_empty());
    driver.repair(cut);
    let late: Vec<Observed> = observed_until(&mut driver, 6_000);
    let order = [
        Observed::Message(0, 0),
        Observed::Message(0, 1),
        Observed::Message(0, 2),
        Observed::Frame(0, 0),
        Observed::Frame(0, 1),
    ];
    assert_eq!(late, order);
    driver.partition(&[1]).unwrap();
    driver.command(0, Script::Send(1, 9));
    let broken = [
        (16_000, 0, Observed::Down(1)),
        (16_000, 1, Observed::Down(0)),
    ];
    assert_eq!(events_until(&mut driver, 60_000), broken);
    driver.repair_all();
    assert!(
        events_until(&mut driver, 90_000).is_empty(),
        "held messages are lost with the connection"
    );
}

#[test]
fn redials_bootstrap_contact_until_connected() {
    let mut driver = driver();
    driver.crash(1, false);
    driver.keep(0, 1);
    events_until(&mut driver, 7_000);
    driver.restart(1, ScriptedHost::default());
    let up = events_until(&mut driver, 20_000);
    assert_eq!(
        up,
        [(10_060, 0, Observed::Up(1)), (10_060, 1, Observed::Up(0))]
    );
}

#[test]
fn idle_connection_closes_after_a_minute() {
    let mut driver = connected();
    assert!(
        events_until(&mut driver, 120_000).is_empty(),
        "the connection is still needed"
    );
    driver.command(0, Script::Release(1));
    let closed = [
        (180_000, 0, Observed::Down(1)),
        (180_010, 1, Observed::Down(0)),
    ];
    assert_eq!(events_until(&mut driver, 300_000), closed);
}

#[test]
fn loss_delays_streams_and_drops_datagrams() {
    let conditions = Conditions::lossy(0.3);
    let arrived = |options| {
        let mut driver = dialled(conditions, options);
        send_all(&mut driver, 0, 1, 0..200);
        messages(&events_until(&mut driver, 60_000), 1)
    };
    let streamed = arrived(DriverOptions::default());
    assert_eq!(streamed, (0..200).collect::<Vec<_>>());
    let lost = 200 - arrived(over_datagrams()).len();
    assert!((30..=90).contains(&lost), "{lost} of 200 lost at 30 %");
}

#[test]
fn slow_link_applies_back_pressure_to_frames() {
    let conditions = Conditions {
        bytes_per_s: Some(100_000),
        ..Conditions::default()
    };
    let mut driver = dialled(conditions, DriverOptions::default());
    assert!(driver.is_connected(0, 1) && driver.is_connected(1, 0));
    driver.command(0, Script::Frames(1, 1_000));
    events_until(&mut driver, 1_100);
    let waiting = driver.host(0).unwrap().frames[&id_of(1)].len();
    assert!(
        (700..=900).contains(&waiting),
        "{waiting} of 1000 frames of 1 KiB after 1 s"
    );
    let all = observed_until(&mut driver, 30_000);
    assert_eq!(all.last(), Some(&Observed::Frame(0, 999)));
}

#[test]
fn timer_fires_once_and_spinning_is_a_defect() {
    let mut driver = driver();
    driver.command(2, Script::Alarm(Time::from_millis(30)));
    driver.command(2, Script::Alarm(Time::from_millis(40)));
    assert_eq!(events_until(&mut driver, 100), [(40, 2, Observed::Alarm)]);
    assert!(driver.defects().is_empty());
    driver.mutate(2, |host, _| host.spins = true);
    driver.command(2, Script::Alarm(Time::from_millis(150)));
    for _ in 0..100 {
        driver.step(Time::from_millis(200));
    }
    let defect = &driver.defects()[0];
    assert_eq!((defect.node, defect.at), (2, Time::from_millis(150)));
}

#[test]
fn pings_close_together_are_one_measurement() {
    let mut driver = connected();
    for _ in 0..4 {
        driver.command(0, Script::Send(1, 0));
    }
    assert_eq!(driver.tallies_of(0).probes, 1);
    events_until(&mut driver, 20_000);
    driver.command(0, Script::Send(1, 0));
    assert_eq!(driver.tallies_of(0).probes, 2);
    assert_eq!(driver.tallies_of(1).probes, 0);
}
