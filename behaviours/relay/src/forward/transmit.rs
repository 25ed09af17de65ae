//! Writes control frames and timed frames, to one substream or to several parallel streams.
//!
//! A substream is reliable, but a lost packet delays everything behind it. QUIC confines that delay
//! to one stream, so a channel has *parallel streams* in addition to its first substream. Timed
//! frames and per-frame replies tolerate reordering, and each batch takes one. Other frames need
//! their order and stay on the first substream. Timed frames therefore never wait behind data that
//! a complete flow has passed to the transport.
//!
//! Frames on parallel streams have no hop sequence number. A gap in the hop sequence thus still
//! means a loss, and a delayed stream triggers no retransmission request. If a parallel stream
//! breaks, acknowledgement timeouts recover its frames.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Time};
use opus_crowd::Message;

use super::Forward;
use crate::{
    command::Event,
    context::ControlHeader,
    flow::FlowRef,
    header::{
        BODY_BYTES, DELAY_ACK, FrameKind, HEADER_BYTES, Header, Hop, PARALLEL, SIGNATURE_BYTES,
        data_of, is_piece, mark_bytes, rewrite, tag_and_seq,
    },
    overlay::failover::wire::EDGE_TAG,
    peer::{
        PeerIndex, PendingControl,
        line_link::{LineLink, QUERY_BYTES, REPORT_BYTES},
    },
};

/// Bytes of one padding frame during a trial. Real frames on the link wait behind it.
const PADDING_BYTES: usize = 4 << 10;
/// Frames without time for a repair leave in batches of about one packet, so that a loss hits few.
const PACKET_BYTES: usize = 1_024;

/// A batch outlives its deadline by this much. Otherwise resets would hide a backlog in the
/// transport, and the link's window would not shrink.
const GRACE: Duration = Duration::from_millis(250);

/// The lifetime of replies and queries.
const CONTROL_LIFETIME: Duration = Duration::from_secs(5);

/// Frames for one parallel stream.
#[derive(Clone, Debug)]
pub struct ParallelBatch {
    /// Whole frames, with their length fields.
    pub bytes: Bytes,
    /// The time after which the transport should give up.
    pub lifetime: Duration,
}

impl ParallelBatch {
    fn of_control(out: &mut BytesMut) -> Option<Self> {
        (!out.is_empty()).then(|| Self {
            bytes: out.split().freeze(),
            lifetime: CONTROL_LIFETIME,
        })
    }
}

/// On whose behalf this node sends a frame, in ascending order of priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// For an application without a program at this node.
    Others,
    /// For other members of an application that has a program at this node.
    Members,
    /// For a source at this node.
    Own,
}

impl Forward {
    /// Whether a control frame is queued for `peer`. A fill with a budget of 1 takes it.
    pub fn has_control(&self, peer: NodeId) -> bool {
        self.peers
            .find(peer)
            .is_some_and(|at| self.peers.get(at).has_control())
    }

    /// The highest purpose among the data frames queued for `peer`; `None` if there are none.
    pub fn waiting(&self, peer: NodeId) -> Option<Purpose> {
        let at = self.peers.find(peer)?;
        let peer = self.peers.get(at);
        let mut last_tag = None;
        let tags = peer.timed.iter().map(|item| tag_and_seq(&item.frame).0);
        let tags = tags.filter(|tag| last_tag.replace(*tag) != Some(*tag));
        let timed = tags
            .chain(self.upload_tags(at))
            .filter_map(|tag| self.tags.get(&tag));
        let flows = timed.chain(&peer.ready);
        let purpose = flows.filter_map(|at| Some(self.purpose(*at)?.1)).max();
        purpose.or(self.line.pads(at).then_some(Purpose::Others))
    }

    /// Calls `count` with overlay, purpose and payload bytes for the data frames in `written`,
    /// which [`Forward::poll_send`] or [`Forward::poll_parallel`] has just filled. Consecutive
    /// frames of one flow are summed up.
    pub fn payloads(&self, mut written: &[u8], mut count: impl FnMut(OverlayId, Purpose, u64)) {
        let mut report = |(tag, bytes): (u64, u64)| {
            let at = self.tags.get(&tag);
            if let Some((overlay, purpose)) = at.and_then(|at| self.purpose(*at)) {
                count(overlay, purpose, bytes);
            }
        };
        let mut run = None;
        while let Some(head) = written.first_chunk::<HEADER_BYTES>() {
            let (payload, tag) = data_of(head);
            written = written.get(HEADER_BYTES + payload..).unwrap_or_default();
            let Some(tag) = tag else { continue };
            if let Some(ended) = run.take_if(|(last, _)| *last != tag) {
                report(ended);
            }
            let signature = usize::from(is_piece(&head[4..])) * SIGNATURE_BYTES;
            let added = signature + mark_bytes(&head[4..]);
            run.get_or_insert((tag, 0)).1 += payload.saturating_sub(added) as u64;
        }
        if let Some(ended) = run {
            report(ended);
        }
    }

    /// Sets [`crate::BufferConfig::total_bytes`]. Buffers above the new limit shrink as their
    /// frames become stable.
    pub fn set_ring_bytes(&mut self, bytes: usize) {
        self.config.buffers.total_bytes = bytes;
    }

    fn purpose(&self, at: FlowRef) -> Option<(OverlayId, Purpose)> {
        let overlay = self.overlays.get(usize::from(at.overlay))?.as_ref()?;
        let stream = overlay.streams.get(usize::from(at.stream))?.as_ref()?;
        let purpose = if stream.is_own {
            Purpose::Own
        } else if overlay.sinks.is_empty() {
            Purpose::Others
        } else {
            Purpose::Members
        };
        Some((overlay.id, purpose))
    }

    /// Like [`Forward::poll_send`], but for frames that may use parallel streams: timed frames and
    /// per-frame replies. Call it before `poll_send`.
    ///
    /// Appends up to `budget` bytes plus one frame. Returns whether more such frames are pending.
    pub fn poll_parallel(
        &mut self,
        now: Time,
        peer: NodeId,
        batches: &mut Vec<ParallelBatch>,
        budget: usize,
    ) -> bool {
        let Some(at) = self.peers.find(peer).filter(|&at| self.peers.get(at).up) else {
            return false;
        };
        // The first substream may stay full for a long time, so new frames must wake the driver
        // again.
        self.peers.drained(at);
        self.peers.get_mut(at).sender.set_parallel(true);
        self.write_parallel(now, at, batches, budget);
        self.peers.get_mut(at).sender.set_parallel(false);
        let state = self.peers.get(at);
        (state.has_timed() && state.room() > 0)
            || state.control.iter().any(PendingControl::is_reply)
    }

    fn write_parallel(
        &mut self,
        now: Time,
        at: PeerIndex,
        batches: &mut Vec<ParallelBatch>,
        budget: usize,
    ) {
        let mut out = BytesMut::new();
        self.write_replies(now, at, &mut out, budget);
        batches.extend(ParallelBatch::of_control(&mut out));

        let peer = self.peers.get(at);
        let budget = budget.min(peer.room());
        // The loss shows after a round trip, and the repetition takes one more way.
        let repaired_at = now + 3 * peer.delay.one_way;
        out.reserve(
            budget.min(peer.timed.bytes() + (HEADER_BYTES - BODY_BYTES) * peer.timed.len()),
        );

        let mut written = 0;
        while written < budget
            && let Some(expires) = self.peers.get(at).timed.first_deadline()
        {
            let is_repairable = repaired_at < expires;
            let size = if is_repairable {
                budget - written
            } else {
                PACKET_BYTES
            };
            let deadline = self.write_timed(now, at, &mut out, size);

            written += out.len();
            if !out.is_empty() {
                batches.push(ParallelBatch {
                    bytes: out.split().freeze(),
                    lifetime: deadline.since(now) + GRACE,
                });
            }
        }

        while written < budget
            && let Some(expires) = self.write_piece(now, at, true, &mut out)
        {
            written += out.len();
            batches.push(ParallelBatch {
                bytes: out.split().freeze(),
                lifetime: expires.since(now) + GRACE,
            });
        }

        // On the first substream, a query would overtake these frames.
        if written > 0 {
            self.finish_batch(now, at, written, &mut out);
            batches.extend(ParallelBatch::of_control(&mut out));
        }
    }

    /// Writes the per-frame replies and leaves other control frames queued in order.
    fn write_replies(&mut self, now: Time, at: PeerIndex, out: &mut BytesMut, budget: usize) {
        for _ in 0..self.peers.get(at).control.len() {
            let control = &mut self.peers.get_mut(at).control;
            match control.pop_front() {
                Some(pending) if pending.is_reply() && out.len() < budget => {
                    self.write_control(now, at, pending, out);
                }
                Some(pending) => control.push_back(pending),
                None => return,
            }
        }
    }

    pub(super) fn write_control(
        &mut self,
        now: Time,
        peer: PeerIndex,
        pending: PendingControl,
        out: &mut BytesMut,
    ) {
        let (at, kind) = match pending {
            PendingControl::Digest(at) => (at, FrameKind::Digest),
            PendingControl::Top(at) => (at, FrameKind::Top),
            PendingControl::Report => return self.write_report(now, peer, out),
            PendingControl::Crowd(slot) => return self.write_crowd_message(now, slot, peer, out),
            PendingControl::Farewell(overlay) => {
                return self.write_message(now, peer, overlay, &Message::FAREWELL, out);
            }
            PendingControl::Fetch(at) => {
                self.with_slot(now, at.overlay, |overlay, ctx| {
                    overlay
                        .timed(at)
                        .map(|flow| flow.write_fetch(ctx, peer, out))
                });
                return;
            }
            PendingControl::Keepalive(slot) | PendingControl::Holdings(slot) => {
                let has_holdings = pending == PendingControl::Holdings(slot);
                self.with_slot(now, slot, |overlay, ctx| {
                    let streams = has_holdings.then_some(&mut overlay.streams[..]);
                    if let Some(failover) = &mut overlay.failover {
                        failover.write(ctx, peer, streams, out);
                    }
                });
                return;
            }
            PendingControl::Ack(at, _)
            | PendingControl::Cannot(at, _)
            | PendingControl::Nack(at, ..) => {
                return self.write_reply(now, at, peer, pending, out);
            }
        };
        self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.write_control(ctx, at, kind, peer, out);
        });
    }

    /// Returns the latest deadline of the written frames.
    pub(super) fn write_timed(
        &mut self,
        now: Time,
        at: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) -> Time {
        let mut deadline = now;

        while out.len() < budget {
            let peer = self.peers.get_mut(at);
            let Some(item) = peer.timed.pop() else { break };
            if !item.fits(now, peer.delay.one_way) {
                self.on_expired(&item.frame);
                continue;
            }
            let seq = if item.retransmittable {
                let seq = peer.sender.next_hop_of(tag_and_seq(&item.frame));
                // The peer requests no frames of a parallel stream.
                if peer.sender.hop_flags() & PARALLEL == 0 {
                    peer.losses.written(now, seq);
                }
                seq
            } else {
                peer.sender.next_hop()
            };
            let hop = Hop {
                seq,
                clock_us: now.0,
                left: item.left(now),
                limit: item.hop_limit,
                flags: peer.sender.hop_flags() | if item.delay_ack { DELAY_ACK } else { 0 },
            };
            out.extend_from_slice(&rewrite(&item.frame, hop));
            out.extend_from_slice(&item.frame[BODY_BYTES..]);
            deadline = deadline.max(item.expires);
        }

        deadline
    }

    /// Emits the loss counts of the link to `at` for all slots whose outcome is known.
    pub(super) fn report_losses(&mut self, now: Time, at: PeerIndex) {
        let peer = self.peers.get_mut(at);
        let round_trip = 2 * peer.delay.one_way;
        while let Some(slot) = peer.losses.settled(now, round_trip) {
            self.out.emit(Event::LinkOutcomes {
                peer: peer.id,
                sent_at: slot.sent_at,
                first: slot.first,
                sent: slot.sent,
                lost: slot.lost,
            });
        }
    }

    pub(super) fn on_expired(&mut self, frame: &Bytes) {
        let at = Header::read(frame)
            .ok()
            .and_then(|header| self.tags.get(&header.flow).copied());
        if let Some(at) = at
            && let Some(overlay) = &mut self.overlays[at.overlay as usize]
        {
            overlay.on_expired(at);
        }
    }

    pub(super) fn write_reply(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        pending: PendingControl,
        out: &mut BytesMut,
    ) {
        self.with_slot(now, at.overlay, |overlay, ctx| {
            let Some(flow) = overlay.timed(at) else {
                return;
            };
            let (kind, seq, payload) = match pending {
                PendingControl::Ack(_, seq) => (FrameKind::Ack, seq, Some(flow.seen_before(seq))),
                PendingControl::Nack(_, highest, lost) => {
                    (FrameKind::Nack, highest.into(), Some(lost))
                }
                PendingControl::Cannot(_, seq) => (FrameKind::Cannot, seq, None),
                PendingControl::Digest(_)
                | PendingControl::Top(_)
                | PendingControl::Fetch(_)
                | PendingControl::Keepalive(_)
                | PendingControl::Holdings(_)
                | PendingControl::Crowd(_)
                | PendingControl::Farewell(_)
                | PendingControl::Report => return,
            };
            let control = ControlHeader {
                kind,
                flags: 0,
                seq,
            };
            let payload = payload.map(u64::to_le_bytes);
            let payload = payload.as_ref().map_or(&[][..], |bytes| bytes);
            ctx.write_control(peer, flow.name.tag, control, payload, out);
        });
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
        let start = out.len();
        let budget = budget.min(start + self.padding_room(at));
        while self.line.pads(at) && out.len() < budget {
            self.write_line_header(now, at, LineLink::PADDING, PADDING_BYTES, out);
            out.resize(out.len() + PADDING_BYTES, 0);
            self.line.on_padded(now, PADDING_BYTES);
        }

        if let Some(link) = self.peers.link_mut(at).filter(|_| out.len() > start) {
            link.on_padding(out.len() - start);
        }
    }

    /// Bytes of padding that the next batch for `at` may hold.
    pub(super) fn padding_room(&self, at: PeerIndex) -> usize {
        let link = self.peers.link(at).filter(|_| self.line.pads(at));
        link.map_or(0, LineLink::padding_room)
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
