//! A node behind its [`Uplink`], with the parts of the daemon that pace frames and report traffic.
//!
//! Frames wait in the node's own queues until the limit and the pace admit them, and neighbours
//! take turns. The driver receives a batch when its last byte has left.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use opus_core::{Deadline, Input, Malformed, NodeId, Output, Time};
use opus_relay::{HEADER_BYTES, Purpose, Uploaded};
use opus_site::{Lending, Traffic, lending::Lender};
use opus_stack::{MachineCommand, NodeEvent, OverlayEnvelope, OverlayNode, wiring::POLL_INTERVAL};

use super::uplink::{PACKET_BYTES, Uplink, acknowledgement_bytes, wire_bytes};
use crate::host::{Host, Tally};

/// Bytes pulled for a neighbour per turn. The frame that reaches this budget is the last one.
const BATCH_BYTES: usize = 48 << 10;
/// Upload for the handshake of a connection over QUIC.
const HANDSHAKE_BYTES: usize = 2_500;
/// Report intervals over which the daemon keeps its limit.
const LIMIT_REPORTS: usize = 10;

/// The load on an uplink at its worst.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peaks {
    /// Bytes sent within 10 s, as a fraction of the limit.
    pub(super) sent: f64,
    /// The same, plus the frames that were dropped or added to the queues.
    pub(super) offered: f64,
    /// Seconds that the line needs for the queued frames.
    pub(super) backlog_s: f64,
}

/// Byte totals at one report.
#[derive(Clone, Copy, Debug, Default)]
struct ByteTotals {
    sent: u64,
    offered: u64,
}

/// A node whose upload is limited.
#[derive(Debug)]
pub(super) struct LimitedNode {
    pub(super) node: OverlayNode,
    pub(super) uplink: Uplink,
    lender: Lender,
    /// Time of the latest input.
    now: Time,
    /// Neighbours with queued frames, in the order of their turns.
    waiting: VecDeque<NodeId>,
    /// Batches on the line, with the time at which they have left.
    leaving: Vec<(Time, NodeId, BytesMut)>,
    /// Batches that have left, until the driver takes them.
    left: VecDeque<(NodeId, BytesMut)>,
    /// One entry for each batch in `left` that the driver has not heard of.
    woken: VecDeque<NodeId>,
    report_at: Time,
    /// The latest samples, oldest first: one more than [`LIMIT_REPORTS`] at most.
    samples: VecDeque<ByteTotals>,
    pub(super) peaks: Peaks,
    /// Bytes of frames sent, without packet headers.
    pub(super) frame_bytes: u64,
    /// The part of them in control frames.
    pub(super) control_bytes: u64,
    /// Number of batches that have waited for the limit.
    limit_waits: u64,
}

impl LimitedNode {
    /// Puts `node` behind an uplink of `limit` bytes per second.
    pub(super) fn new(node: OverlayNode, limit: u32, knows_limit: bool, now: Time) -> Self {
        let mut limited = Self {
            node,
            uplink: Uplink::new(limit, knows_limit),
            lender: Lender::default(),
            now,
            waiting: VecDeque::new(),
            leaving: Vec::new(),
            left: VecDeque::new(),
            woken: VecDeque::new(),
            report_at: now,
            samples: VecDeque::new(),
            peaks: Peaks::default(),
            frame_bytes: 0,
            control_bytes: 0,
            limit_waits: 0,
        };
        limited.lender.set_policy(Lending {
            up_limit: knows_limit.then_some(limit.into()),
            ..Lending::default()
        });
        limited.report();
        limited
    }

    /// Runs `act` on the node, and sends the frames that it queues.
    pub(super) fn with<T>(&mut self, now: Time, act: impl FnOnce(&mut OverlayNode) -> T) -> T {
        self.now = now;
        let result = act(&mut self.node);
        self.transmit();
        result
    }

    /// Moves frames from the node's queues to the line, and from there to the driver.
    fn transmit(&mut self) {
        let now = self.now;
        loop {
            while let Some(peer) = self.node.poll_wake() {
                if !self.waiting.contains(&peer) {
                    self.waiting.push_back(peer);
                }
            }
            let Some((turn, budget)) = self.next_turn() else {
                break;
            };
            let peer = self.waiting[turn];
            let relay = self.node.relay();
            let pace = relay
                .pace()
                .filter(|_| relay.waiting(peer) != Some(Purpose::Own));
            let mut batch = BytesMut::new();
            let more = self.node.fill(now, peer, &mut batch, budget);
            // A control frame does not use up its neighbour's turn.
            if !more || budget == BATCH_BYTES {
                self.waiting.remove(turn);
                self.waiting.extend(more.then_some(peer));
            }
            if budget == 1 {
                self.control_bytes += batch.len() as u64;
            }
            if !batch.is_empty() {
                self.send(peer, batch, pace);
            }
        }
        for (_, peer, batch) in self.leaving.extract_if(.., |(at, ..)| *at <= now) {
            self.left.push_back((peer, batch));
            self.woken.push_back(peer);
        }
    }

    /// The position in `waiting` of the neighbour that may send now, and its budget in bytes.
    fn next_turn(&self) -> Option<(usize, usize)> {
        let has_control = |&peer| self.node.relay().has_control(peer);
        if let Some(turn) = self.waiting.iter().position(has_control) {
            return Some((turn, 1));
        }
        let is_ready = !self.waiting.is_empty() && self.uplink.ready_at(self.now) <= self.now;
        is_ready.then_some((0, BATCH_BYTES))
    }

    fn send(&mut self, peer: NodeId, batch: BytesMut, pace: Option<u64>) {
        let (now, bytes) = (self.now, wire_bytes(batch.len()));
        self.frame_bytes += batch.len() as u64;
        let at = if batch.len() <= PACKET_BYTES {
            let queueing = self.uplink.queueing(now);
            self.uplink.slip_in(now, bytes);
            now + queueing
        } else {
            self.uplink.send(now, bytes, pace)
        };
        self.limit_waits += u64::from(self.uplink.allowed_at(now) > now);
        let earlier = self.leaving.iter().filter(|(_, to, _)| *to == peer);
        let at = earlier.map(|(at, ..)| *at).fold(at, Time::max);
        self.leaving.push((at, peer, batch));
    }

    /// Samples the load, and tells the node its limit and traffic.
    fn report(&mut self) {
        self.report_at = self.now + POLL_INTERVAL;
        let limit = f64::from(self.uplink.rate);
        let backlog = self.uplink.backlog(self.now);
        let (sent, queued) = (
            self.uplink.sent.saturating_sub(backlog),
            self.queued_bytes() + backlog,
        );
        let offered = sent + queued + self.dropped_bytes();
        if self.samples.len() > LIMIT_REPORTS {
            self.samples.pop_front();
        }
        self.samples.push_back(ByteTotals { sent, offered });
        let share = |bytes: u64| bytes as f64 / (limit * LIMIT_REPORTS as f64);
        let (first, peaks) = (self.samples[0], &mut self.peaks);
        peaks.sent = peaks.sent.max(share(sent.saturating_sub(first.sent)));
        peaks.offered = (peaks.offered).max(share(offered.saturating_sub(first.offered)));
        peaks.backlog_s = peaks.backlog_s.max(queued as f64 / limit);

        let uploaded = Uploaded {
            bytes: self.uplink.sent,
            limit_waits: self.limit_waits,
        };
        self.node.count_upload(self.now, uploaded);
        let traffic = Traffic::of(self.node.relay());
        if let Some(lend) = self.lender.report(self.now, sent, traffic) {
            let lend = MachineCommand::Site(lend);
            self.node.handle(self.now, Input::Command(lend));
        }
    }

    fn queued_bytes(&self) -> u64 {
        let queued = |&peer| wire_bytes(self.node.relay().queued(peer).1) as u64;
        self.waiting.iter().map(queued).sum()
    }

    /// Estimates the frames that the node's queues have dropped, at the mean size of a frame.
    fn dropped_bytes(&self) -> u64 {
        let flows = self.node.relay().flows();
        let dropped = flows
            .iter()
            .map(|(_, it)| it.dropped * it.bytes / it.frames.max(1));
        dropped.sum()
    }
}

impl Host for LimitedNode {
    type Command = MachineCommand;
    type Message = OverlayEnvelope;
    type Event = NodeEvent;

    fn handle(&mut self, now: Time, input: Input<MachineCommand, OverlayEnvelope>) {
        if let Input::Connected(peer) = input {
            self.uplink.slip_in(now, HANDSHAKE_BYTES);
            return self.with(now, |node| node.connect_remote(now, peer));
        }
        if let Input::Disconnected(peer) = input {
            self.leaving.retain(|(_, to, _)| *to != peer);
            self.left.retain(|(to, _)| *to != peer);
        }
        self.with(now, |node| node.handle(now, input));
    }

    fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        if self.report_at <= now {
            self.report();
        }
        self.transmit();
        while self.node.poll_timeout().is_some_and(|due| due.at <= now) {
            self.with(now, |node| node.handle_timeout(now));
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let ready = (!self.waiting.is_empty()).then(|| self.uplink.ready_at(self.now));
        let leaves = self.leaving.iter().map(|(at, ..)| *at);
        let own = Deadline {
            at: leaves.chain(ready).fold(self.report_at, Time::min),
            reason: "uplink",
        };
        let earlier = self.node.poll_timeout().filter(|due| due.at < own.at);
        earlier.or(Some(own))
    }

    fn poll_output(&mut self) -> Option<Output<OverlayEnvelope, NodeEvent>> {
        let output = self.node.poll_output()?;
        if let Output::Send { message, .. } = &output {
            let bytes = wire_bytes(Self::encode(message).len());
            self.uplink.slip_in(self.now, bytes);
        }
        Some(output)
    }

    fn poll_wake(&mut self) -> Option<NodeId> {
        self.woken.pop_front()
    }

    fn fill(&mut self, _: Time, peer: NodeId, out: &mut BytesMut, _: usize) -> bool {
        let oldest = self.left.iter().position(|(to, _)| *to == peer);
        if let Some((_, batch)) = oldest.and_then(|at| self.left.remove(at)) {
            out.unsplit(batch);
        }
        false
    }

    fn received(&mut self, now: Time, peer: NodeId, frame: Bytes) -> bool {
        self.uplink.slip_in(now, acknowledgement_bytes(frame.len()));
        self.with(now, |node| node.received(now, peer, frame))
    }

    fn traced(frames: &[u8]) -> &[u8] {
        &frames[..frames.len().min(HEADER_BYTES)]
    }

    fn only_measures(&self, peer: NodeId) -> bool {
        self.node.only_measures(peer)
    }

    fn encode(message: &OverlayEnvelope) -> Vec<u8> {
        OverlayNode::encode(message)
    }

    fn decode(bytes: &[u8]) -> Result<OverlayEnvelope, Malformed> {
        OverlayNode::decode(bytes)
    }

    fn tally(message: &OverlayEnvelope) -> Tally {
        OverlayNode::tally(message)
    }

    fn note(event: &NodeEvent) -> Option<String> {
        OverlayNode::note(event)
    }
}
