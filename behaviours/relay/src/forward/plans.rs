//! Flows that follow a plan: its installation, and the answers of neighbours.

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Offence, OverlayId, Time};

use super::{Forward, Verdict};
use crate::{
    command::{Event, FlowId},
    flow::{ControlHeader, FlowRef},
    header::{BODY_BYTES, Header, Kind, low, u64_at},
    install::{Install, InstallError},
    peer::{PeerIndex, PendingControl},
};

impl Forward {
    /// Installs this node's part of a plan, received from `signer`. Installing it again renews its
    /// one-minute lease. The overlay must be open and know its source.
    ///
    /// Errors: [`InstallError`]; state is unchanged.
    pub fn install(
        &mut self,
        now: Time,
        signer: NodeId,
        install: &Install,
    ) -> Result<(), InstallError> {
        install.check()?;
        if signer != install.flow.source {
            return Err(InstallError::NotSource);
        }
        let me = self.me;
        let before = install.before.0.iter().map(|before| before.peer);
        let mut peers = before.chain(install.after.0.iter().map(|after| after.peer));
        if peers.any(|peer| peer == me) {
            return Err(InstallError::Invalid("links this node to itself"));
        }
        let overlay = install.flow.overlay;
        self.with(now, overlay, |overlay, ctx| overlay.install(ctx, install))
            .unwrap_or(Err(InstallError::NoFlow))
    }

    pub(super) fn on_install(&mut self, now: Time, signer: NodeId, part: &Install) {
        let refused = self.install(now, signer, part).err();
        self.out.emit(Event::Installed {
            flow: part.flow,
            epoch: part.epoch,
            refused,
        });
    }

    /// Switches the local source's `flow` to the plan of `epoch`. Returns `false` if that plan is
    /// not installed here. Call this once all nodes of the plan have their parts.
    pub fn follow(&mut self, now: Time, flow: FlowId, epoch: u64) -> bool {
        let followed = self.with(now, flow.overlay, |overlay, _| overlay.follow(flow, epoch));
        followed == Some(true)
    }

    pub(super) fn stop_relaying(&mut self, now: Time, overlay: OverlayId) {
        self.with(now, overlay, |overlay, ctx| {
            overlay.each_route(|route, _| route.stop_relaying(ctx));
        });
    }

    /// Handles an `Ack`, `Nack` or `Cannot` frame.
    pub(super) fn on_reply(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> Verdict {
        let body = &frame[BODY_BYTES..];
        let expected = if header.kind == Kind::Cannot { 0 } else { 8 };
        if body.len() != expected {
            let from = self.peers.get(peer).id;
            return self.offence(from, Offence::Malformed);
        }
        self.peers.get_mut(peer).losses.on_reply(now);
        if header.kind == Kind::Nack {
            self.on_nack(now, peer, low(header.seq), u64_at(body, 0));
            return Verdict::Accepted;
        }
        self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.with_route(at, |route, stats| {
                if header.kind == Kind::Ack {
                    route.on_ack(ctx.now, peer, header.seq, u64_at(body, 0));
                } else {
                    route.on_cannot(ctx, peer, header.seq, stats);
                }
            });
        });
        Verdict::Accepted
    }

    /// Retransmits frames that `peer` reports as lost. Bit i of `lost` stands for hop sequence
    /// number `highest - i`.
    fn on_nack(&mut self, now: Time, peer: PeerIndex, highest: u32, mut lost: u64) {
        while lost != 0 {
            let hop = highest.wrapping_sub(lost.trailing_zeros());
            lost &= lost - 1;
            let state = self.peers.get_mut(peer);
            let Some((tag, seq)) = state.written(hop) else {
                continue;
            };
            state.losses.on_lost(state.hop_received(hop));
            if let Some(&at) = self.tags.get(&tag) {
                self.with_slot(now, at.overlay, |overlay, ctx| {
                    overlay.with_route(at, |route, stats| route.on_lost(ctx, peer, seq, stats));
                });
            }
        }
    }

    /// Requests lost frames from `peer` when a frame of the planned flow `at` arrives.
    pub(super) fn request_lost(&mut self, now: Time, at: FlowRef, peer: PeerIndex) {
        if self.peers.get(peer).has_gaps() {
            self.with_slot(now, at.overlay, |overlay, ctx| {
                overlay.with_route(at, |route, _| route.request_lost(ctx, peer));
            });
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
                PendingControl::Ack(_, seq) => (Kind::Ack, seq, Some(flow.seen_before(seq))),
                PendingControl::Nack(_, highest, lost) => (Kind::Nack, highest.into(), Some(lost)),
                PendingControl::Cannot(_, seq) => (Kind::Cannot, seq, None),
                PendingControl::Digest(_) | PendingControl::Top(_) => return,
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
