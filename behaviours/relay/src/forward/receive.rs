//! Handles received frames, including those that arrived early.

use std::time::Duration;

use bytes::Bytes;
use opus_core::{NodeId, Offence, OverlayId, Time};

use super::Forward;
use crate::{
    command::FrameResult,
    config,
    digest::{Digest, Top},
    flow::FlowRef,
    header::{BODY_BYTES, FLAG_PIECE, FrameKind, Header, is_parallel, low, sealed, u32_at, u64_at},
    overlay::failover::wire::{EDGE_TAG, EdgeMessage},
    peer::{
        PeerIndex, PendingControl,
        line_link::{LineLink, QUERY_BYTES, REPORT_BYTES, Report},
    },
    predecessor::Statement,
};

/// Minimum interval between the queries that check a suspected clock jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Forward {
    /// Handles a frame from `from`. `frame` excludes the length field.
    pub fn on_frame(&mut self, now: Time, from: NodeId, frame: Bytes) -> FrameResult {
        let Some(peer) = self.peers.find(from).filter(|&at| self.peers.get(at).up) else {
            return FrameResult::Dropped;
        };
        let Ok(header) = Header::read(&frame) else {
            return self.offence(from, Offence::Malformed);
        };
        let hop_seq = (!is_parallel(&frame)).then_some(header.hop_seq);
        let transit =
            self.peers
                .get_mut(peer)
                .on_hop(now, config::GAP_DELAY, hop_seq, header.hop_clock);
        if header.kind == FrameKind::Data && header.flags & FLAG_PIECE != 0 {
            self.doubt_clock(now, peer, transit);
            return self.on_piece(now, peer, &header, frame, transit);
        }
        if header.flow == EDGE_TAG && header.kind == FrameKind::Top {
            let result = self.on_line_frame(now, peer, &header, &frame);
            let result = result.or_else(|| self.on_bulk_frame(now, peer, &header, &frame));
            return result.unwrap_or_else(|| self.on_keepalive(now, peer, &header, &frame));
        }
        let Some((at, may_send)) = self.may_send(now, peer, &header) else {
            self.early.keep(now, from, &header, frame, transit);
            return FrameResult::Dropped;
        };
        if !may_send {
            if self.peers.get_mut(peer).keeps_straying(now) {
                return self.offence(from, Offence::Protocol);
            }
            self.early.keep(now, from, &header, frame, transit);
            return FrameResult::Dropped;
        }
        self.doubt_clock(now, peer, transit);
        self.dispatch_frame(now, at, peer, &header, frame, transit)
    }

    /// Number of frames with an invalid signature or tag that the open `overlay` has received.
    pub fn forged(&self, overlay: OverlayId) -> u64 {
        let flows = self
            .flows()
            .into_iter()
            .filter(|(id, _)| id.overlay == overlay);
        let tags: u64 = flows.map(|(_, stats)| stats.forged).sum();
        let open = self.overlays.iter().flatten().find(|it| it.id == overlay);
        tags + open.map_or(0, |it| it.signatures.forged)
    }

    /// Builds a frame of a known flow with a valid tag, as any member can. For simulated forgers.
    pub fn tagged(&self, header: &Header, content: &[u8]) -> Option<Bytes> {
        let slot = self.tags.get(&header.flow)?.overlay;
        let overlay = self.overlays[slot as usize].as_ref()?;
        Some(sealed(&overlay.keys.current, header, content))
    }

    pub(super) fn on_digest(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> FrameResult {
        let state = self.peers.get(peer);
        let from = state.id;
        let Some(digest) = Digest::decode(&frame[BODY_BYTES..]) else {
            return self.offence(from, Offence::Malformed);
        };
        // If the peer has received nothing yet, all written frames may be in flight.
        let hop_received = digest.hop_seen.map_or(0, |seen| state.sender.expand(seen));
        let verdict = self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.on_digest(ctx, at, peer, header, &digest, hop_received)
        });
        verdict.unwrap_or(FrameResult::Dropped)
    }

    pub(super) fn on_top(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> FrameResult {
        let Some(mut top) = Top::decode(&frame[BODY_BYTES..]) else {
            let from = self.peers.get(peer).id;
            return self.offence(from, Offence::Malformed);
        };
        top.statement = Statement::read(now, header, frame);
        let verdict = self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.on_top(ctx, at, peer, header, &top)
        });
        verdict.unwrap_or(FrameResult::Dropped)
    }

    /// Handles a keepalive.
    pub(super) fn on_keepalive(
        &mut self,
        now: Time,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> FrameResult {
        let is_accepted = self.with(now, OverlayId(header.seq), |overlay, ctx| {
            let failover = overlay.failover.as_mut()?;
            let message = EdgeMessage::decode(&frame[BODY_BYTES..])?;
            Some(failover.on_message(ctx, peer, &message, &mut overlay.streams))
        });
        if is_accepted.flatten() == Some(true) {
            FrameResult::Accepted
        } else {
            FrameResult::Dropped
        }
    }

    /// Handles an `Ack`, `Nack` or `Cannot` frame.
    pub(super) fn on_reply(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> FrameResult {
        let body = &frame[BODY_BYTES..];
        let expected = if header.kind == FrameKind::Cannot {
            0
        } else {
            8
        };
        if body.len() != expected {
            let from = self.peers.get(peer).id;
            return self.offence(from, Offence::Malformed);
        }
        self.peers.get_mut(peer).losses.on_reply(now);
        if header.kind == FrameKind::Nack {
            self.on_nack(now, peer, low(header.seq), u64_at(body, 0));
            return FrameResult::Accepted;
        }
        self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.with_route(at, |route, stats| {
                if header.kind == FrameKind::Ack {
                    route.on_ack(ctx.now, peer, header.seq, u64_at(body, 0));
                } else {
                    route.on_cannot(ctx, peer, header.seq, stats);
                }
            });
        });
        FrameResult::Accepted
    }

    /// Retransmits frames that `peer` reports as lost. Bit i of `lost` stands for hop sequence
    /// number `highest - i`.
    fn on_nack(&mut self, now: Time, peer: PeerIndex, highest: u32, mut lost: u64) {
        while lost != 0 {
            let hop = highest.wrapping_sub(lost.trailing_zeros());
            lost &= lost - 1;
            let state = self.peers.get_mut(peer);
            let Some((tag, seq)) = state.sender.written(hop) else {
                continue;
            };
            state.losses.on_lost(state.sender.expand(hop));
            if let Some(&at) = self.tags.get(&tag) {
                self.with_slot(now, at.overlay, |overlay, ctx| {
                    overlay.with_route(at, |route, stats| route.on_lost(ctx, peer, seq, stats));
                });
            }
        }
    }

    /// Requests lost frames from `peer` when a frame of the planned flow `at` arrives.
    pub(super) fn request_lost(&mut self, now: Time, at: FlowRef, peer: PeerIndex) {
        if self.peers.get(peer).receiver.has_gaps() {
            self.with_slot(now, at.overlay, |overlay, ctx| {
                overlay.with_route(at, |route, _| route.request_lost(ctx, peer));
            });
        }
    }

    /// Retries the buffered frames after edges, senders or overlays have changed.
    pub(super) fn take_early(&mut self, now: Time) {
        for _ in 0..self.early.len() {
            let Some(early) = self.early.pop() else {
                return;
            };
            let Ok(header) = Header::read(&early.frame) else {
                continue;
            };
            let peer = self.peers.find(early.from);
            let Some(peer) = peer.filter(|&peer| self.peers.get(peer).up) else {
                continue;
            };
            if early.until <= now {
                continue;
            }
            if let Some((at, true)) = self.may_send(now, peer, &header) {
                let transit = early.transit + (now - early.arrived);
                self.dispatch_frame(now, at, peer, &header, early.frame, transit);
            } else {
                self.early.push(early);
            }
        }
    }

    /// Looks up a frame's flow and whether `peer` may send it. `None` means that the frame is
    /// unusable here, through no fault of the sender.
    fn may_send(&self, now: Time, peer: PeerIndex, header: &Header) -> Option<(FlowRef, bool)> {
        let &at = self.tags.get(&header.flow)?;
        let overlay = self.overlays[at.overlay as usize].as_ref()?;
        Some((at, overlay.may_send(now, at, peer, header)?))
    }

    /// Dispatches a frame from a permitted sender. `transit` is its time on the last link.
    fn dispatch_frame(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: Bytes,
        transit: Duration,
    ) -> FrameResult {
        if header.epoch != 0 {
            self.request_lost(now, at, peer);
        }
        let verdict = match header.kind {
            FrameKind::Data => self.with_slot(now, at.overlay, |overlay, ctx| {
                overlay.on_data(ctx, at, peer, header, frame, transit)
            }),
            FrameKind::Digest => return self.on_digest(now, at, peer, header, &frame),
            FrameKind::Top => return self.on_top(now, at, peer, header, &frame),
            FrameKind::Ack | FrameKind::Cannot | FrameKind::Nack => {
                return self.on_reply(now, at, peer, header, &frame);
            }
        };
        verdict.unwrap_or(FrameResult::Dropped)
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
}
