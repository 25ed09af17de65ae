//! Handles received control frames and frames that arrived early.

use bytes::Bytes;
use opus_core::{Offence, OverlayId, Time};

use super::Forward;
use crate::{
    command::FrameResult,
    digest::{Digest, Top},
    flow::FlowRef,
    header::{BODY_BYTES, FrameKind, Header, low, sealed, u64_at},
    overlay::failover::wire::EdgeMessage,
    peer::PeerIndex,
    predecessor::Statement,
};

impl Forward {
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

    /// Handles a keepalive. One that cannot be decoded may come from a later release.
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
}
