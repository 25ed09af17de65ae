//! One node's end of a session: its state, and the calls of its clients.

mod substreams;

use core::net::SocketAddr;
use std::{
    collections::{BTreeMap, VecDeque},
    task::Poll,
    time::Duration,
};

use opus_core::Time;
use opus_site::routes::{Target, Unreached};

use crate::{
    budget::Budget,
    channels::Channels,
    cut::Cut,
    datagrams::DatagramQueue,
    frame::{SessionFrame, Slot},
    outbox::{Outbox, SessionTask},
    report::PathReport,
    substream::{Receipt, SubstreamId, SubstreamState},
};

/// Time without clients after which the dialler closes a session.
const UNUSED_TIME: Duration = Duration::from_secs(60);
/// Interval of the dialler's pings on each lane.
const PING_INTERVAL: Duration = Duration::from_millis(1_500);

/// A node's part in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The clients' node.
    Dialler,
    /// The replicas' node.
    Listener,
}

/// A channel that the peer has opened. It needs a [`Session::reply`] and a [`Session::remove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened {
    pub channel: u32,
    pub target: Target,
    pub client: Option<SocketAddr>,
}

/// One end of a session. After each call, drain [`Session::poll_wake`].
///
/// In the bytes of a UDP channel, each datagram follows its length, a big-endian `u16`.
#[derive(Debug)]
pub struct Session {
    side: Side,
    id: u64,
    channels: Channels,
    out: Outbox,
    datagrams: DatagramQueue,
    substreams: BTreeMap<Slot, SubstreamState>,
    /// The received positions of both lanes and of the datagrams.
    receipts: [Receipt; 3],
    opened: VecDeque<Opened>,
    /// The generation of the newest substream that this end has opened.
    generation: u32,
    is_new: bool,
    /// Whether both lanes use one connection.
    is_shared: bool,
    /// Whether a client has ever got a channel.
    has_served: bool,
    used_at: Time,
    ping_at: Time,
    end: Option<Cut>,
}

impl Session {
    /// Creates a session. The dialler chooses a fresh `id`.
    pub fn new(now: Time, side: Side, id: u64, budget: &Budget) -> Self {
        Self {
            side,
            id,
            channels: Channels::new(budget.clone()),
            out: Outbox::new(budget),
            datagrams: DatagramQueue::new(budget.loan()),
            substreams: BTreeMap::new(),
            receipts: [Receipt::new(now); 3],
            opened: VecDeque::new(),
            generation: 0,
            is_new: side == Side::Dialler,
            is_shared: true,
            has_served: side == Side::Dialler,
            used_at: now,
            ping_at: now + PING_INTERVAL,
            end: None,
        }
    }

    /// Opens a channel for the client at `client`. Returns `None` if the session has ended.
    pub fn open(&mut self, now: Time, target: Target, client: Option<SocketAddr>) -> Option<u32> {
        if self.end.is_some() {
            return None;
        }
        self.used_at = now;
        Some(self.channels.open(&mut self.out, target, client))
    }

    /// Answers the peer's request to open a channel.
    pub fn reply(&mut self, channel: u32, reply: Result<(), Unreached>) {
        self.has_served |= reply.is_ok();
        self.channels.reply(&mut self.out, channel, reply);
    }

    /// The peer's answer to [`Self::open`].
    pub fn poll_reply(&mut self, channel: u32) -> Poll<Result<(), Unreached>> {
        self.channels.poll_reply(channel)
    }

    /// Reads some bytes. Returns 0 at a clean end.
    pub fn read(&mut self, channel: u32, to: &mut [u8]) -> Poll<Result<usize, Cut>> {
        self.channels.read(&mut self.out, channel, to)
    }

    /// Writes some bytes. After `Pending`, the caller must write again or remove the channel,
    /// because it holds a place in the queue of writers.
    pub fn write(&mut self, now: Time, channel: u32, bytes: &[u8]) -> Poll<Result<usize, Cut>> {
        let written = self
            .channels
            .write(now, &mut self.out, &mut self.datagrams, channel, bytes);
        self.send_datagrams(now);
        written
    }

    /// Ends this end's direction of a channel cleanly.
    pub fn finish(&mut self, channel: u32) -> Result<(), Cut> {
        self.channels.finish(&mut self.out, channel)
    }

    /// Errors: the channel was cut, and no complete stream is left to read.
    pub fn check(&mut self, channel: u32) -> Result<(), Cut> {
        self.channels.check(channel)
    }

    /// Removes a channel, and resets it unless both directions have ended.
    pub fn remove(&mut self, channel: u32) {
        self.channels.remove(&mut self.out, channel);
    }

    /// Sends pings, frees memory, and ends an unused session. Call it at least once a second.
    pub fn tick(&mut self, now: Time) {
        if self.is_used() {
            self.used_at = now;
        } else if self.side == Side::Dialler && now.since(self.used_at) >= UNUSED_TIME {
            self.close(Cut::Unused);
        }
        // Closing a connection locally does not wake its readers.
        self.out
            .woken
            .extend(Slot::LANES.map(SessionTask::Substream));
        if now < self.ping_at {
            return;
        }
        self.ping_at = now + PING_INTERVAL;
        self.channels.tick(now, &mut self.out);
        if self.side == Side::Dialler {
            for lane in Slot::LANES {
                self.send_unlogged(lane, &SessionFrame::Ping(now.as_micros()).encode(0));
            }
        }
    }

    /// Cuts all channels, and informs the peer if a lane still works.
    pub fn close(&mut self, cut: Cut) {
        if self.end.is_some() {
            return;
        }
        for lane in Slot::LANES {
            self.send_unlogged(lane, &SessionFrame::Close(cut).encode(0));
        }
        self.end = Some(cut);
        self.channels.close(&mut self.out, cut);
        self.out.clear();
        let substreams = self.substreams.keys().copied().map(SessionTask::Substream);
        self.out
            .woken
            .extend(substreams.chain([SessionTask::Paths]));
    }

    /// Sets whether this end receives QUIC datagrams on the connection of the urgent `substream`.
    pub fn take_datagrams(&mut self, substream: SubstreamId, takes: bool) {
        if self.is_current(substream) {
            self.report(|report| report.takes_datagrams = takes);
        }
    }

    /// Handles a QUIC datagram.
    pub fn on_datagram(&mut self, datagram: &[u8]) {
        if let Some((channel, body)) = datagram.split_first_chunk()
            && u16::try_from(body.len()).is_ok()
        {
            self.channels
                .on_datagram(&mut self.out, u32::from_be_bytes(*channel), body);
        }
    }

    /// The next QUIC datagram for the connection of the urgent lane.
    pub fn poll_datagram(&mut self) -> Option<Vec<u8>> {
        self.datagrams.pop_unordered()
    }

    pub fn poll_wake(&mut self) -> Option<SessionTask> {
        self.out.woken.pop_first()
    }

    /// The next channel that the peer has opened. Drain it after [`Self::receive`].
    pub fn poll_opened(&mut self) -> Option<Opened> {
        self.opened.pop_front()
    }

    pub const fn id(&self) -> u64 {
        self.id
    }

    pub const fn side(&self) -> Side {
        self.side
    }

    /// Why the session has ended, if it has.
    pub const fn end(&self) -> Option<Cut> {
        self.end
    }

    pub fn clients(&self) -> usize {
        self.channels.len()
    }

    /// Whether ending the session would cut a client, or lose the last frames of one.
    pub(crate) fn is_used(&self) -> bool {
        self.clients() > 0
            || self.has_served && Slot::LANES.iter().any(|&lane| self.out.backlog(lane) > 0)
    }

    /// Whether the listener has never answered.
    pub(crate) const fn is_new(&self) -> bool {
        self.is_new
    }

    /// Changes this end's report, and sends it if it differs from the last one.
    pub(crate) fn report(&mut self, change: impl FnOnce(&mut PathReport)) {
        let Some(state) = self.substreams.get_mut(&Slot::URGENT) else {
            return;
        };
        let before = state.sent_report;
        change(&mut state.sent_report);

        let report = state.sent_report;
        if report != before {
            self.send_unlogged(Slot::URGENT, &SessionFrame::Report(report).encode(0));
        }
    }

    pub(crate) fn peer_report(&self) -> PathReport {
        self.substreams
            .get(&Slot::URGENT)
            .map_or_default(|state| state.peer_report)
    }

    /// The last round trip of the urgent lane.
    pub(crate) fn round_trip(&self) -> Duration {
        self.substreams
            .get(&Slot::URGENT)
            .map_or(Duration::ZERO, |state| state.round_trip)
    }

    /// A number that changes while the bulk lane carries data in either direction.
    pub(crate) fn bulk_progress(&self) -> u64 {
        self.receipts[Slot::BULK.index()].handled + self.out.sent(Slot::BULK)
    }

    fn send_datagrams(&mut self, now: Time) {
        if self.datagrams.has_unordered() {
            self.out.woken.insert(SessionTask::Datagrams);
        }
        while let Some(frame) = self.datagrams.pop(now) {
            self.send_unlogged(Slot::URGENT, &frame);
        }
    }
}
