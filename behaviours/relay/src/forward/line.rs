//! Connects the measurement of the line to the links: writes queries and reports, and reads them.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Time};

use super::Forward;
use crate::{
    command::FrameResult,
    context::Timer,
    header::{BODY_BYTES, FrameKind, Header, low, u32_at, u64_at},
    line::{LineCommand, LineEstimate, Uploaded},
    overlay::failover::wire::EDGE_TAG,
    peer::{
        PeerIndex, PendingControl,
        line_link::{INTERVAL, LineLink, PathCounts, QUERY_BYTES, REPORT_BYTES, Report},
    },
};

/// Bytes of one padding frame during a trial. Real frames on the link wait behind it.
const PADDING_BYTES: usize = 4 << 10;
/// Minimum interval between the queries that check a suspected clock jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Forward {
    /// Like [`Forward::link_up`], for a peer beyond this node's line. Frames for such peers measure
    /// the line, and have a window.
    pub fn link_up_remote(&mut self, now: Time, peer: NodeId) {
        if let Some(at) = self.peers.intern(peer, &self.config) {
            self.set_channel(now, at, true);
            self.peers.measure(at);
            self.reconnect_crowds(now, peer);
        }
    }

    /// Reports the counts of a channel over QUIC. Call it before frames arrive or leave.
    pub fn set_path(&mut self, now: Time, peer: NodeId, counts: PathCounts) {
        if let Some(link) = self.peers.find(peer).and_then(|at| self.peers.link_mut(at)) {
            link.set_path(now, counts);
        }
    }

    /// Reports the node's whole upload. Call it once a second.
    pub fn count_upload(&mut self, now: Time, uploaded: Uploaded) {
        self.line.on_upload(now, uploaded);
        self.arm_line(now);
    }

    /// The estimate of the line's rate; `None` while no peer is beyond the line and nothing is
    /// known.
    pub fn line(&self) -> Option<LineEstimate> {
        let estimate = self.line.estimate();
        (estimate.bytes_per_s > 0 || self.peers.measured().next().is_some()).then_some(estimate)
    }

    /// Whether packets to all peers wait in a queue, whoever has filled it.
    pub fn has_line_queue(&self, now: Time) -> bool {
        self.line.has_queue(now)
    }

    /// Whether frames have waited for the line within the last seconds.
    pub fn is_line_full(&self, now: Time) -> bool {
        self.line.is_full(now)
    }

    /// The rate of the whole upload above which work for others must wait, bytes per second.
    pub const fn pace(&self) -> Option<u64> {
        self.line.pace()
    }

    pub(super) fn on_line_command(&mut self, now: Time, command: LineCommand) {
        match command {
            LineCommand::Restore(estimate) => self.line.restore(estimate),
            LineCommand::Try => self.line.start_trial(now, &mut self.peers),
            LineCommand::Doubt => self.line.doubt(now),
        }
        self.arm_line(now);
    }

    pub(super) fn on_line_timer(&mut self, now: Time) {
        self.line.on_tick(now, &mut self.peers);
        self.arm_line(now);
    }

    pub(super) fn arm_line(&mut self, now: Time) {
        if self.line.is_active(now) {
            self.timers.set_earliest(Timer::Line, now + INTERVAL);
        }
    }

    /// Queries a peer whose frames suggest a clock jump, which its report would prove.
    pub(super) fn doubt_clock(&mut self, now: Time, at: PeerIndex, transit: Duration) {
        if self.peers.get_mut(at).receiver.jumps.on_frame(now, transit)
            && let Some(link) = self.peers.link_mut(at)
            && link.query_every(now, CLOCK_CHECK_INTERVAL)
        {
            self.peers.wake_empty(at);
        }
    }

    /// Handles a query or a report; `None` for any other frame.
    pub(super) fn on_line_frame(
        &mut self,
        now: Time,
        at: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> Option<FrameResult> {
        let body = &frame[BODY_BYTES..];
        if header.seq == LineLink::QUERY && body.len() >= QUERY_BYTES {
            let peer = self.peers.get_mut(at);
            if peer.receiver.on_query(u64_at(body, 0)) {
                peer.control.push_back(PendingControl::Report);
                self.peers.wake(at);
            }
        } else if header.seq == LineLink::REPORT && body.len() >= REPORT_BYTES {
            let report = Report {
                acked: u64_at(body, 0),
                there_us: u32_at(body, 8),
                back_us: low(now.0).wrapping_sub(header.hop_clock),
            };
            self.peers.get_mut(at).receiver.check_clock(report.there_us);
            self.line.on_report(now, &mut self.peers, at, report);
            self.peers.get_mut(at).adopt_round_trip();
            self.arm_line(now);
        } else if header.seq != LineLink::PADDING {
            return None;
        }
        Some(FrameResult::Accepted)
    }

    pub(super) fn write_report(&mut self, now: Time, at: PeerIndex, out: &mut BytesMut) {
        if let Some((acked, there_us)) = self.peers.get_mut(at).receiver.take_report() {
            self.write_line_header(now, at, LineLink::REPORT, REPORT_BYTES, out);
            out.extend_from_slice(&acked.to_le_bytes());
            out.extend_from_slice(&there_us.to_le_bytes());
        }
    }

    /// Fills `out` up to `budget` with padding, if a trial uses the link to `at`.
    pub(super) fn write_padding(
        &mut self,
        now: Time,
        at: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) {
        while self.line.pads(at) && out.len() < budget {
            self.write_line_header(now, at, LineLink::PADDING, PADDING_BYTES, out);
            out.resize(out.len() + PADDING_BYTES, 0);
            self.line.on_padded(PADDING_BYTES);
        }
    }

    /// Counts `bytes` of frames for `at`, and appends a query to `out` if one is due.
    pub(super) fn finish_batch(
        &mut self,
        now: Time,
        at: PeerIndex,
        bytes: usize,
        out: &mut BytesMut,
    ) {
        let Some(link) = self.peers.link_mut(at) else {
            return;
        };
        if bytes > 0 {
            let wire = link.on_written(now, bytes);
            if !link.is_mute() {
                // Over QUIC, the bytes count once they are acknowledged.
                self.line
                    .on_written(now, at, if link.path.is_some() { 0 } else { wire });
            }
        }
        if !link.is_query_due(now) {
            return;
        }
        let written = link.query(now, self.line.queueing());
        self.write_line_header(now, at, LineLink::QUERY, QUERY_BYTES, out);
        out.extend_from_slice(&written.to_le_bytes());
        if bytes > 0 {
            self.line.on_busy(now);
            self.arm_line(now);
        }
    }

    fn write_line_header(
        &mut self,
        now: Time,
        at: PeerIndex,
        seq: u64,
        payload: usize,
        out: &mut BytesMut,
    ) {
        let sender = &mut self.peers.get_mut(at).sender;
        let header = Header {
            seq,
            ..Header::control(now, sender.next_hop(), FrameKind::Top, EDGE_TAG)
        };
        let mut head = header.write(payload);
        head[17] = sender.hop_flags();
        out.extend_from_slice(&head);
    }
}
