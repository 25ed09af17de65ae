//! The two gates of a signed overlay: one verifies received frames, and one limits local senders.
//!
//! Every data frame passes the first gate before its flow sees it. Flows therefore mark, keep,
//! forward and deliver only verified frames.

use std::time::Duration;

use opus_core::{Bucket, OverlayId, Time};

use super::flows::{Flow, SourceFlows};
use crate::{
    command::{Event, FrameResult},
    context::{Ctx, Timer},
    flow::FlowRef,
    header::{Header, is_kept},
    peer::PeerIndex,
    signature::is_signed_by,
    source::SendError,
};

/// Frames per second that a node signs in one overlay. They cost each member a quarter of a core.
const FRAMES_PER_S: u32 = 5_000;
/// About two batches.
const BURST_FRAMES: u32 = 500;
/// Minimum interval between two warnings about the limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct SignatureGates {
    overlay: OverlayId,
    /// Received frames with an invalid signature.
    pub(crate) forged: u64,
    /// The rate limit of local senders.
    pub(super) frames: Bucket,
    next_warning: Time,
}

impl SignatureGates {
    pub(super) fn new(overlay: OverlayId) -> Self {
        Self {
            overlay,
            forged: 0,
            frames: Bucket::new(FRAMES_PER_S, BURST_FRAMES),
            next_warning: Time::ZERO,
        }
    }

    /// Checks that this node may sign `count` frames now.
    ///
    /// Errors: `Blocked`, until [`Event::WindowOpen`]; `NoSource` without a key.
    pub(super) fn check_signing(
        &mut self,
        ctx: &mut Ctx<'_>,
        slot: u16,
        count: usize,
    ) -> Result<(), SendError> {
        if !ctx.config.keys.can_sign() {
            return Err(SendError::NoSource);
        }
        let count = u32::try_from(count).unwrap_or(u32::MAX).min(BURST_FRAMES);
        let ready_at = self.frames.reaches(ctx.now, count.into());
        if ready_at <= ctx.now {
            return Ok(());
        }
        ctx.timers.set_earliest(Timer::Signing(slot), ready_at);
        if self.next_warning <= ctx.now {
            self.next_warning = ctx.now + WARNING_INTERVAL;
            ctx.out.emit(Event::Refused {
                overlay: self.overlay,
                reason: "senders wait at 5,000 signed frames per second; send larger frames",
            });
        }
        Err(SendError::Blocked)
    }

    /// Wakes the senders that wait for the rate limit.
    pub(crate) fn on_timer(&self, ctx: &mut Ctx<'_>) {
        ctx.out.emit(Event::WindowOpen {
            overlay: self.overlay,
        });
    }

    /// Verifies a data frame of the open flow `at`, unless that will discard it as a repeat.
    ///
    /// Errors: the result of a frame that must not reach the flow.
    pub(super) fn verify(
        &mut self,
        ctx: &mut Ctx<'_>,
        stream: &mut SourceFlows,
        at: FlowRef,
        from: PeerIndex,
        header: &Header,
        frame: &[u8],
    ) -> Result<(), FrameResult> {
        let flow = stream.flows[at.flow as usize].as_mut();
        let flow = flow.ok_or(FrameResult::Dropped)?;
        match flow {
            Flow::Timed(flow) if !is_kept(frame) && !flow.is_new(header.seq) => return Ok(()),
            Flow::Complete(flow) if flow.holds(header.seq) => {
                flow.stats.duplicates += 1;
                return Err(FrameResult::Duplicate);
            }
            Flow::Timed(_) | Flow::Complete(_) => {}
        }
        if stream.key.is_none() {
            stream.key = ctx.config.keys.public_key(stream.node).map(Box::new);
        }
        let key = stream.key.as_ref().ok_or(FrameResult::Dropped)?;
        let peer = ctx.peers.get_mut(from);
        if peer.conduct.forgeries.tokens(ctx.now) < 1 {
            return Err(FrameResult::Dropped);
        }
        if is_signed_by(key, frame) {
            return Ok(());
        }
        peer.conduct.forgeries.overdraw(ctx.now, 1);
        self.forged += 1;
        ctx.out.emit(Event::Forged {
            overlay: self.overlay,
            peer: peer.id,
        });
        match flow {
            Flow::Timed(flow) => flow.on_neighbour_gone(ctx, from),
            Flow::Complete(flow) => flow.schedule_gap(ctx),
        }
        Err(FrameResult::Forged)
    }
}
