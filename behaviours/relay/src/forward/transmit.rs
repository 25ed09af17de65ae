//! Writes control frames and timed frames, to one substream or to several parallel streams.
//!
//! A substream is reliable, but a lost packet delays everything behind it. QUIC confines that delay
//! to one stream, so a channel has *parallel streams* in addition to its first substream. Timed
//! frames and per-frame replies tolerate reordering and use them in turn. All other frames need
//! their order and stay on the first substream. Timed frames therefore never wait behind data that
//! a complete flow has passed to the transport.
//!
//! Frames on parallel streams have no hop sequence number. A gap in the hop sequence thus still
//! means a loss, and a delayed stream triggers no retransmission request. If a parallel stream
//! breaks, acknowledgement timeouts recover its frames.
//!
//! TCP has no independent streams, and those of QUIC share one congestion window. If the neighbour
//! reports stalls, the driver therefore sends copies of the timed frames over a second connection.
//! The duplicate window drops the later of each pair.

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Time};

use super::Forward;
use crate::{
    command::Event,
    context::ControlHeader,
    flow::FlowRef,
    header::{
        BODY_BYTES, COPY, DELAY_ACK, FLAG_COMPLETE, FrameKind, HEADER_BYTES, Header, Hop, PARALLEL,
        data_of, is_copy, is_kept, rewrite, tag_and_seq,
    },
    peer::{PeerIndex, PendingControl},
};

/// Bytes written to one parallel stream per turn: most of a packet. A lost packet delays every
/// stream that has data in it.
const TURN_BYTES: usize = 1_024;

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
        let timed = tags.filter_map(|tag| self.tags.get(&tag));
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
            run.get_or_insert((tag, 0)).1 += payload as u64;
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
    /// `outs` has an empty buffer for each writable stream. Together they receive up to `budget`
    /// bytes plus one frame. Returns whether more such frames are pending.
    pub fn poll_parallel(
        &mut self,
        now: Time,
        peer: NodeId,
        outs: &mut [BytesMut],
        budget: usize,
    ) -> bool {
        let Some(at) = self.peers.find(peer).filter(|&at| self.peers.get(at).up) else {
            return false;
        };
        // The first substream may stay full for a long time, so new frames must wake the driver
        // again.
        self.peers.drained(at);
        if !outs.is_empty() {
            self.peers.get_mut(at).sender.set_parallel(true);
            self.write_parallel(now, at, outs, budget);
            self.peers.get_mut(at).sender.set_parallel(false);
        }
        let state = self.peers.get(at);
        (!state.timed.is_empty() && state.room() > 0)
            || state.control.iter().any(PendingControl::is_reply)
    }

    /// Appends copies of the timed frames in `written`, which [`Forward::poll_send`] or
    /// [`Forward::poll_parallel`] has just filled for `peer`. Frames beyond 128 kB/s for one
    /// neighbour are not copied, and none are while the line is full.
    pub fn copy_timed(&mut self, now: Time, peer: NodeId, mut written: &[u8], out: &mut BytesMut) {
        let Some(at) = self.peers.find(peer).filter(|_| !self.line.is_full(now)) else {
            return;
        };
        while let Some(head) = written.first_chunk::<HEADER_BYTES>()
            && let Some((frame, rest)) = written.split_at_checked(HEADER_BYTES + data_of(head).0)
        {
            written = rest;
            let body = &frame[HEADER_BYTES - BODY_BYTES..];
            let may_copy = Header::read(body).is_ok_and(|header| self.may_copy(&header, body));
            if may_copy && self.peers.get_mut(at).sender.take_copy(now, frame.len()) {
                let start = out.len();
                out.extend_from_slice(frame);
                // The copy is outside the hop sequence, like a frame on a parallel stream.
                out[start + 17] |= PARALLEL | COPY;
            }
        }
    }

    /// Whether `body` is a live timed frame, and not a copy itself. Planned frames have their own
    /// redundancy, and trees with failover promise a number of copies.
    pub(super) fn may_copy(&self, header: &Header, body: &[u8]) -> bool {
        let is_timed = header.kind == FrameKind::Data && header.flags & FLAG_COMPLETE == 0;
        if !is_timed || header.epoch != 0 || is_kept(body) || is_copy(body) {
            return false;
        }
        let at = self.tags.get(&header.flow);
        let overlay = at.and_then(|at| self.overlays[usize::from(at.overlay)].as_ref());
        overlay.is_some_and(|overlay| !overlay.policy.has_failover)
    }

    fn write_parallel(&mut self, now: Time, at: PeerIndex, outs: &mut [BytesMut], budget: usize) {
        let mut turn = self.peers.get(at).sender.next_turn();
        self.write_replies(now, at, &mut outs[turn % outs.len()], budget);
        let budget = budget.min(self.peers.get(at).room());
        let mut written = 0;
        while written < budget {
            let out = &mut outs[turn % outs.len()];
            let before = out.len();
            self.write_timed(now, at, out, before + TURN_BYTES);
            written += out.len() - before;
            if written >= budget || self.peers.get(at).timed.is_empty() {
                break;
            }
            turn += 1;
        }
        if written > 0 {
            // On the first substream, a query would overtake these frames.
            self.finish_batch(now, at, written, &mut outs[turn % outs.len()]);
        }
        self.peers.get_mut(at).sender.end_turn(turn % outs.len());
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

    pub(super) fn write_timed(
        &mut self,
        now: Time,
        at: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) {
        while out.len() < budget {
            let peer = self.peers.get_mut(at);
            let Some(item) = peer.timed.pop() else { return };
            if !item.fits(now, peer.delay) {
                self.on_expired(&item.frame);
                continue;
            }
            let seq = if item.retransmittable {
                let seq = peer.sender.next_hop_of(tag_and_seq(&item.frame));
                // A parallel stream loses no frames, so the peer never requests any.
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
        }
    }

    /// Emits the loss counts of the link to `at` for all slots whose outcome is known.
    pub(super) fn report_losses(&mut self, now: Time, at: PeerIndex) {
        let peer = self.peers.get_mut(at);
        let round_trip = 2 * peer.delay;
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
}
