//! The [`Probe`] machine, which dispatches inputs and timers to its parts.

use std::sync::Arc;

use opus_core::{
    Bucket, Deadline, Draws, FlatMap, Input, Lane, Machine, NodeId, Offence, Output, OutputQueue,
    Rng, Time, Timers, cache::Upcoming,
};
use opus_model::coordinate::Coordinate;
use rand::RngExt;

use crate::{
    Command, Config, Event, Message, PathStats, Refusal, config,
    datagram::{DatagramBackoff, DatagramSenders},
    locator::Locator,
    measure::{Flight, Jobs, Phase},
    monitor::{LinkMonitor, link::ProbeReply},
    path::{Path, Sample},
    state::LINKS_MAX,
    table::PathTable,
    watch::Watched,
};

mod datagrams;
mod measuring;
mod monitoring;
mod watching;

/// Maximum coordinate updates from one connection's reported round trips; as many as one
/// measurement causes.
const STEPS_MAX: u8 = 2;

/// Measures paths and links for the whole node. See the [crate documentation](crate) for the
/// protocol and [`Machine`] for the interface.
#[derive(Debug)]
pub struct Probe {
    /// Shared between the machines of one process.
    config: Arc<Config>,
    rng: Draws,
    timers: Timers<Timer>,
    /// Outputs of the current mutation; the driver drains them after each one.
    outputs: OutputQueue<Output<Message, Event>>,
    locator: Locator,
    paths: PathTable,
    jobs: Jobs,
    watched: Watched,
    /// Connected peers, at most `Config::links_max`. Overflow: the peer is treated as unconnected.
    connections: FlatMap<NodeId, ConnectionState>,
    senders: DatagramSenders,
    backoff: DatagramBackoff,
    monitor: LinkMonitor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The rate limit admits the next queued measurement.
    Start,
    /// A measurement's dial or ping timed out.
    Job(NodeId),
    /// The next ping to a watched peer is due.
    Watch(NodeId),
    /// Idle paths are due for removal.
    Sweep,
    /// A monitored link has a probe to send or an outcome to settle.
    Monitor(NodeId),
    /// The link states are due for a check.
    Report,
}

/// State of one connection.
#[derive(Clone, Debug)]
struct ConnectionState {
    /// Whether a ping was answered on it, so that its substreams are open.
    warm: bool,
    /// Rate limit for replies to this peer.
    replies: Bucket,
    /// Coordinate updates caused by this peer's reports.
    steps: u8,
    /// Its link probes, if it monitors the link to this node.
    probes: Option<Box<monitoring::ProbeReceiver>>,
}

impl Probe {
    /// Creates a probe without peers, with its coordinate at the origin.
    pub fn new(config: impl Into<Arc<Config>>, rng: Rng) -> Self {
        let config = config.into();
        let timers = Timers::new(config.measure.jobs_max + config.watched_max + LINKS_MAX + 3);
        Self {
            rng: rng.into(),
            timers,
            outputs: OutputQueue::new(),
            locator: Locator::default(),
            paths: PathTable::new(config.paths_max),

            jobs: Jobs::new(),
            watched: Watched::new(),
            connections: FlatMap::new(),
            senders: DatagramSenders::new(&config),
            backoff: DatagramBackoff::default(),
            monitor: LinkMonitor::default(),
            config,
        }
    }

    /// This node's network coordinate.
    pub fn coordinate(&self) -> Coordinate {
        self.locator.coordinate()
    }

    /// Statistics of the path to `peer`, if any ping in its window was answered.
    pub fn path(&self, now: Time, peer: NodeId) -> Option<PathStats> {
        self.paths.get(peer)?.stats(now)
    }

    /// The coordinate that `peer` reported, while its path is stored.
    pub fn peer_coordinate(&self, peer: NodeId) -> Option<Coordinate> {
        self.paths.get(peer)?.coordinate
    }

    /// All known paths, in ascending order of peer.
    pub fn paths(&self, now: Time) -> impl Iterator<Item = (NodeId, PathStats)> {
        let stats = move |path: &Path| path.stats(now);
        self.paths
            .iter()
            .filter_map(move |(peer, path)| Some((peer, stats(path)?)))
    }

    /// Starts loading the tables that an input will need. This is depth 1 of
    /// [`opus_core::cache`].
    pub fn prefetch_tables(&self, upcoming: &Upcoming<'_, Message>) {
        match upcoming {
            Upcoming::Message(Message::DatagramPing { .. }) => self.senders.prefetch(),
            Upcoming::Message(_) => {
                self.timers.prefetch();
                self.jobs.prefetch();
                self.paths.prefetch();
                self.locator.prefetch();
            }
            Upcoming::Connection => self.connections.prefetch(),
            Upcoming::Timeout | Upcoming::Command => {}
        }
    }

    fn on_connected(&mut self, now: Time, peer: NodeId) {
        if self.connections.len() >= self.config.links_max && !self.connections.contains_key(&peer)
        {
            return;
        }
        let replies = Bucket::new(config::REPLIES_PER_S, self.config.replies_burst);
        let link = ConnectionState {
            warm: false,
            replies,
            steps: 0,
            probes: None,
        };
        self.connections.insert(peer, link);
        if let Some(path) = self.paths.get_mut(peer) {
            path.unreachable_at = None;
        }
        self.on_job_connected(now, peer);
        if self.watched.contains_key(&peer) {
            self.ping_watched(now, peer);
        }
        self.drive_link(now, peer);
    }

    fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        self.connections.remove(&peer);
        if let Some(watch) = self.watched.get_mut(&peer) {
            watch.flight = None;
        }
        self.on_job_disconnected(now, peer);
        self.drive_link(now, peer);
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        if !message.is_datagram() {
            self.on_traffic(now, from);
        }
        match message {
            Message::Ping {
                nonce,
                coordinate,
                rtt_us,
            } => {
                if !self.admit(now, from) {
                    return;
                }
                if rtt_us > 0 && self.may_step(from) {
                    self.move_coordinate(&coordinate.into(), rtt_us);
                }
                if let Some(path) = self.paths.get_mut(from) {
                    path.coordinate = Some(coordinate.into());
                }
                let message = Message::Pong {
                    nonce,
                    coordinate: self.locator.coordinate().into(),
                };
                self.send(from, message);
            }
            Message::Pong { nonce, coordinate } => {
                self.on_pong(now, from, nonce, coordinate.into());
            }
            Message::DatagramPing {
                nonce,
                coordinate,
                rtt_us,
            } => self.on_datagram_ping(now, from, nonce, coordinate.into(), rtt_us),
            Message::DatagramPong { nonce, coordinate } => {
                self.on_datagram_pong(now, from, nonce, coordinate.into());
            }
            Message::LinkProbe {
                number,
                sent_us,
                slack_us,
            } => self.on_link_probe(now, from, number, sent_us, slack_us),
            Message::LinkProbeReply {
                newest,
                in_time,
                sent_us,
            } => {
                let reply = ProbeReply {
                    newest,
                    in_time,
                    sent_us,
                };
                self.on_link_probe_reply(now, from, reply);
            }
        }
    }

    /// Whether another unverified round-trip time from `from` may update the coordinate.
    fn may_step(&mut self, from: NodeId) -> bool {
        let link = self.connections.get_mut(&from);
        link.is_some_and(|link| {
            let may = link.steps < STEPS_MAX;
            link.steps += u8::from(may);
            may
        })
    }

    /// Takes a token from the rate limit of `from`, and penalises the peer if there is none.
    fn admit(&mut self, now: Time, from: NodeId) -> bool {
        let link = self.connections.get_mut(&from);
        let admitted = link.is_some_and(|link| link.replies.take(now));
        if !admitted && self.connections.contains_key(&from) {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Flood));
        }
        admitted
    }

    fn on_pong(&mut self, now: Time, from: NodeId, nonce: u64, coordinate: Coordinate) {
        let job = self
            .jobs
            .get_mut(from)
            .filter(|job| matches!(job.phase, Phase::Pinging(flight) if flight.nonce == nonce));
        if let Some(job) = job {
            let Phase::Pinging(flight) = job.phase else {
                return;
            };
            job.answered = true;
            let needed_dial = std::mem::take(&mut job.datagrams_failed);
            let warm = self.warm(from);
            self.record(now, from, flight, coordinate, warm);
            if needed_dial {
                self.on_datagrams_blocked(now, from);
            }
            self.on_job_answered(now, from, warm);
            return;
        }
        let watch = self.watched.get_mut(&from);
        let flight = watch.and_then(|watch| watch.flight.take_if(|flight| flight.nonce == nonce));
        if let Some(flight) = flight {
            let warm = self.warm(from);
            self.record(now, from, flight, coordinate, warm);
            self.on_watch_answered(now, from);
            return;
        }
        // A late or unsolicited pong. Late ones are rare enough to fit in the peer's rate limit.
        self.admit(now, from);
    }

    /// Marks the connection as warm and returns whether it already was.
    fn warm(&mut self, peer: NodeId) -> bool {
        let link = self.connections.get_mut(&peer);
        link.is_some_and(|link| std::mem::replace(&mut link.warm, true))
    }

    /// Records a round trip. `counts` is false if it included stream setup.
    fn record(
        &mut self,
        now: Time,
        peer: NodeId,
        flight: Flight,
        coordinate: Coordinate,
        counts: bool,
    ) {
        let rtt_us = now.since(flight.sent_at).as_micros();
        let rtt_us = u32::try_from(rtt_us).unwrap_or(u32::MAX).max(1);
        if self.timers.get(Timer::Sweep).is_none() {
            self.timers.set(Timer::Sweep, now + config::PATH_IDLE / 2);
        }
        let path = self.paths.touch(now, peer);
        path.coordinate = Some(coordinate);
        path.unreachable_at = None;
        if counts {
            path.record(now, Sample::Answered(rtt_us));
            let moved = self.locator.refit(&mut self.rng, peer, coordinate, rtt_us);
            self.report_moved(moved);
        } else {
            path.record(now, Sample::Setup(rtt_us));
        }
    }

    fn sweep(&mut self, now: Time) {
        let (links, watched) = (&self.connections, &self.watched);
        let wanted = |peer| links.contains_key(&peer) || watched.contains_key(&peer);
        self.paths.sweep(now, config::PATH_IDLE, wanted);
        self.senders.sweep(now);
        if !self.paths.is_empty() {
            self.timers.set(Timer::Sweep, now + config::PATH_IDLE / 2);
        }
    }

    /// Updates the coordinate from a round-trip time that the peer reported.
    fn move_coordinate(&mut self, peer: &Coordinate, rtt_us: u32) {
        let moved = self.locator.step(&mut self.rng, peer, rtt_us);
        self.report_moved(moved);
    }

    fn report_moved(&mut self, moved: Option<Coordinate>) {
        if let Some(coordinate) = moved {
            let event = Event::Moved(coordinate);
            self.outputs.push_back(Output::Event(event));
        }
    }

    fn new_flight(&mut self, now: Time) -> Flight {
        Flight {
            nonce: self.rng.random(),
            sent_at: now,
        }
    }

    fn send_ping(&mut self, peer: NodeId, flight: Flight) {
        let message = Message::Ping {
            nonce: flight.nonce,
            coordinate: self.locator.coordinate().into(),
            rtt_us: self.locator.rtt_us(peer),
        };
        self.send(peer, message);
    }

    /// Emits the current result for `peer` in reply to command `id`.
    fn report(&mut self, now: Time, id: u64, peer: NodeId) {
        let path = self.paths.get(peer);
        let reachable = path.filter(|path| path.unreachable_at.is_none());
        let Some(stats) = reachable.and_then(|path| path.stats(now)) else {
            self.report_unreachable(id, peer);
            return;
        };
        let measured = Event::Measured {
            id,
            peer,
            path: Some(stats),
            coordinate: path.and_then(|path| path.coordinate),
        };
        self.outputs.push_back(Output::Event(measured));
    }

    fn report_unreachable(&mut self, id: u64, peer: NodeId) {
        let measured = Event::Measured {
            id,
            peer,
            path: None,
            coordinate: self.peer_coordinate(peer),
        };
        self.outputs.push_back(Output::Event(measured));
    }

    fn refuse(&mut self, id: u64, reason: Refusal) {
        let refused = Event::Refused { id, reason };
        self.outputs.push_back(Output::Event(refused));
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.outputs.push_back(Output::Send {
            to,
            message,
            lane: Lane::Control,
        });
    }
}

impl Machine for Probe {
    const PROTOCOL: &'static str = opus_core::protocol!("probe");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        match input {
            Input::Command(Command::Measure {
                id,
                targets,
                age_max,
            }) => self.on_measure(now, id, &targets, age_max),
            Input::Command(Command::Watch(peer)) => self.on_watch(now, peer),
            Input::Command(Command::Unwatch(peer)) => self.on_unwatch(peer),
            Input::Command(Command::NoAddress(peer)) => self.on_no_address(now, peer),
            Input::Command(Command::Monitor(peer)) => self.on_monitor(now, peer),
            Input::Command(Command::Unmonitor(peer)) => self.on_unmonitor(peer),
            Input::Command(Command::Frames { peer, frames }) => self.on_frames(now, peer, frames),
            Input::Command(Command::Transport { peer, sample }) => {
                if let Some(link) = self.monitor.get_mut(peer) {
                    link.on_transport(now, sample);
                }
            }
            Input::Command(Command::Clock(epoch)) => self.on_clock(now, epoch),
            Input::Command(Command::Prior(prior)) => self.monitor.set_prior(prior),
            Input::Command(Command::Hints(hints)) => self.monitor.set_hints(hints),
            Input::Connected(peer) => self.on_connected(now, peer),
            Input::Disconnected(peer) => self.on_disconnected(now, peer),
            Input::DialFailed(peer) => self.on_dial_failed(now, peer),
            Input::Received { from, message } => self.on_message(now, from, message),
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Start => self.start_queued(now),
                Timer::Job(peer) => self.on_job_failure(now, peer),
                Timer::Watch(peer) => self.on_watch_due(now, peer),
                Timer::Sweep => self.sweep(now),
                Timer::Monitor(peer) => self.drive_link(now, peer),
                Timer::Report => self.on_report_due(now),
            }
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(|timer| match timer {
            Timer::Start => "start the next measurement",
            Timer::Job(_) => "measurement timeout",
            Timer::Watch(_) => "ping a watched peer",
            Timer::Sweep => "forget old paths",
            Timer::Monitor(_) => "probe a monitored link",
            Timer::Report => "check the link states",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}

#[cfg(test)]
mod tests;
