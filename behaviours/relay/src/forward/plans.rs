//! Flows that follow a plan: its installation, and the answers of neighbours.

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Offence, OverlayId, Time};

use super::{Forward, Verdict};
use crate::{
    command::{Event, FlowId},
    flow::{Control, FlowRef},
    header::{BODY_BYTES, Header, Kind, low, u64_at},
    install::{Install, InstallError},
    peer::{PeerIndex, Want},
};

impl Forward {
    /// Takes this node's part of a flow's plan, which `signer` has signed. Told again, it is good
    /// for another minute. The overlay must be open here and know its source.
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
            return Err(InstallError::Invalid("leads from this node to itself"));
        }
        let overlay = install.flow.overlay;
        self.with(now, overlay, |overlay, ctx| overlay.install(ctx, install))
            .unwrap_or(Err(InstallError::NoFlow))
    }

    pub(super) fn on_install(&mut self, now: Time, signer: NodeId, part: &Install) {
        let refused = self.install(now, signer, part).err();
        self.out.tell(Event::Installed {
            flow: part.flow,
            epoch: part.epoch,
            refused,
        });
    }

    /// At the source: frames of `flow` follow the plan of `epoch` from here on. False if it is not
    /// installed here. To be called when all its nodes have their parts.
    pub fn follow(&mut self, now: Time, flow: FlowId, epoch: u64) -> bool {
        let followed = self.with(now, flow.overlay, |overlay, _| overlay.follow(flow, epoch));
        followed == Some(true)
    }

    pub(super) fn stop_relaying(&mut self, now: Time, overlay: OverlayId) {
        self.with(now, overlay, |overlay, ctx| {
            overlay.each_route(|route, _| route.stop_relaying(ctx));
        });
    }

    /// Takes an acknowledgement, a *cannot*, or the news of lost frames.
    pub(super) fn on_answer(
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
        self.peers.get_mut(peer).tries.on_answer(now);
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

    /// Frames that were written to `peer` are lost: bit i names hop sequence `highest - i`.
    fn on_nack(&mut self, now: Time, peer: PeerIndex, highest: u32, mut lost: u64) {
        while lost != 0 {
            let hop = highest.wrapping_sub(lost.trailing_zeros());
            lost &= lost - 1;
            let of = self.peers.get_mut(peer);
            let Some((tag, seq)) = of.written(hop) else {
                continue;
            };
            of.tries.on_lost(of.hop_told(hop));
            if let Some(&at) = self.tags.get(&tag) {
                self.with_slot(now, at.overlay, |overlay, ctx| {
                    overlay.with_route(at, |route, stats| route.on_lost(ctx, peer, seq, stats));
                });
            }
        }
    }

    /// Asks `peer` for frames that were lost on their way here, when one of flow `at` has come.
    pub(super) fn ask_for_lost(&mut self, now: Time, at: FlowRef, peer: PeerIndex) {
        if self.peers.get(peer).has_holes() {
            self.with_slot(now, at.overlay, |overlay, ctx| {
                overlay.with_route(at, |route, _| route.ask_for_lost(ctx, peer));
            });
        }
    }

    pub(super) fn write_answer(
        &mut self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        want: Want,
        out: &mut BytesMut,
    ) {
        self.with_slot(now, at.overlay, |overlay, ctx| {
            let Some(flow) = overlay.timed(at) else {
                return;
            };
            let (kind, seq, payload) = match want {
                Want::Ack(_, seq) => (Kind::Ack, seq, Some(flow.seen_before(seq))),
                Want::Nack(_, highest, lost) => (Kind::Nack, highest.into(), Some(lost)),
                Want::Cannot(_, seq) => (Kind::Cannot, seq, None),
                Want::Digest(_) | Want::Top(_) => return,
            };
            let control = Control {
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
