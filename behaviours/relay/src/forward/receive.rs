//! Frames in and out: control frames, and the queue of timed ones.

use bytes::{Bytes, BytesMut};
use opus_core::{Offence, Time};

use super::{Forward, Verdict};
use crate::{
    ack::{Digest, Top},
    command::Event,
    flow::FlowRef,
    header::{BODY_BYTES, DELAY_ACK, Header, Hop, Kind, PARALLEL, rewrite, tag_and_seq},
    peer::{PeerIndex, PendingControl},
};

impl Forward {
    pub(super) fn on_digest(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> Verdict {
        let state = self.peers.get(peer);
        let from = state.id;
        let Some(digest) = Digest::decode(&frame[BODY_BYTES..]) else {
            return self.offence(from, Offence::Malformed);
        };
        // If the peer has received nothing yet, all written frames may be in flight.
        let hop_received = digest.hop_seen.map_or(0, |seen| state.hop_received(seen));
        let verdict = self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.on_digest(ctx, at, peer, header, &digest, hop_received)
        });
        verdict.unwrap_or(Verdict::Dropped)
    }

    pub(super) fn on_top(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> Verdict {
        let Some(top) = Top::decode(&frame[BODY_BYTES..]) else {
            let from = self.peers.get(peer).id;
            return self.offence(from, Offence::Malformed);
        };
        let verdict = self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.on_top(ctx, at, peer, header, &top)
        });
        verdict.unwrap_or(Verdict::Dropped)
    }

    pub(super) fn write_control(
        &mut self,
        now: Time,
        peer: PeerIndex,
        pending: PendingControl,
        out: &mut BytesMut,
    ) {
        let (at, kind) = match pending {
            PendingControl::Digest(at) => (at, Kind::Digest),
            PendingControl::Top(at) => (at, Kind::Top),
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
                let seq = peer.next_hop_of(tag_and_seq(&item.frame));
                // A parallel stream loses no frames, so the peer never requests any.
                if peer.hop_flags & PARALLEL == 0 {
                    peer.losses.written(now, seq);
                }
                seq
            } else {
                peer.next_hop()
            };
            let hop = Hop {
                seq,
                clock_us: now.0,
                left: item.left(now),
                limit: item.hop_limit,
                flags: peer.hop_flags | if item.delay_ack { DELAY_ACK } else { 0 },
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
            self.out.emit(Event::Tried {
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
}
