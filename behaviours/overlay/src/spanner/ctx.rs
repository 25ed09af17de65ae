//! The context of the spanner protocol, which needs no tree state to handle its messages.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId};

use super::wire::{EdgeDecision, EdgeReply, MeshMessage};
use crate::{
    ctx::Ctx,
    local::{Local, Timer},
    wire::{Body, Message},
};

/// Table changes are collected for this time before they are sent.
const FLUSH_DELAY: Duration = Duration::from_millis(200);

/// Access to the node, and the header fields of outgoing spanner messages.
#[derive(Debug)]
pub(crate) struct MeshCtx<'a> {
    pub(super) local: &'a mut Local,
    overlay: OverlayId,
    epoch: u32,
}

impl<'a> MeshCtx<'a> {
    pub(crate) const fn new(local: &'a mut Local, overlay: OverlayId, epoch: u32) -> Self {
        Self {
            local,
            overlay,
            epoch,
        }
    }

    /// Narrows the context of a membership.
    pub(crate) const fn of(cx: &'a mut Ctx<'_>) -> Self {
        Self::new(cx.local, cx.tree.overlay(), cx.tree.epoch())
    }

    /// Answers a spanner message on a node that is not a member of that spanner.
    pub(crate) fn refuse(&mut self, from: NodeId, message: &MeshMessage) {
        let reply = match message {
            MeshMessage::Offer(offer) => MeshMessage::Verdict(EdgeReply {
                serial: offer.serial,
                answer: EdgeDecision::NotMember,
            }),
            MeshMessage::News(_) | MeshMessage::Ask(_) | MeshMessage::Drop(_) => MeshMessage::Gone,
            MeshMessage::Verdict(_)
            | MeshMessage::Way(_)
            | MeshMessage::Meet(_)
            | MeshMessage::Clear { .. }
            | MeshMessage::Gone => return,
        };
        self.send(from, reply);
    }

    pub(super) fn send(&mut self, to: NodeId, message: MeshMessage) {
        let message = Message {
            overlay: self.overlay,
            epoch: self.epoch,
            body: Body::Mesh(Box::new(message)),
        };
        self.local.send(to, message);
    }

    /// Starts the timer that sends table changes, unless it is due earlier.
    pub(super) fn schedule_flush(&mut self) {
        let at = self.local.now + self.local.jittered(FLUSH_DELAY);
        self.local
            .timers
            .set_earliest(Timer::Mesh(self.overlay), at);
    }

    /// Requests a measurement on behalf of this overlay.
    pub(super) fn measure(&mut self, contact: &Contact) {
        self.local.measure(self.overlay, contact);
    }
}
