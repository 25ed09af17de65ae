//! Sends the spanner messages of one overlay.

use std::time::Duration;

use opus_core::{NodeId, OverlayId};

use super::wire::{EdgeDecision, EdgeReply, MeshMessage};
use crate::{
    local::{Local, Timer},
    tree::TreeState,
    wire::{Body, Message},
};

/// Table changes are collected for this time before they are sent.
const FLUSH_DELAY: Duration = Duration::from_millis(200);

/// The header fields of outgoing spanner messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MeshChannel {
    overlay: OverlayId,
    epoch: u32,
}

impl MeshChannel {
    pub(crate) const fn new(overlay: OverlayId, epoch: u32) -> Self {
        Self { overlay, epoch }
    }

    /// The channel of the membership that `tree` belongs to.
    pub(crate) const fn of(tree: &TreeState) -> Self {
        Self::new(tree.overlay(), tree.epoch())
    }

    /// Answers a spanner message on a node that is not a member of that spanner.
    pub(crate) fn refuse(self, local: &mut Local, from: NodeId, message: &MeshMessage) {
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
        self.send(local, from, reply);
    }

    pub(super) fn send(self, local: &mut Local, to: NodeId, message: MeshMessage) {
        let message = Message {
            overlay: self.overlay,
            epoch: self.epoch,
            body: Body::Mesh(Box::new(message)),
        };
        local.send(to, message);
    }

    /// Starts the timer that sends table changes, unless it is due earlier.
    pub(super) fn schedule_flush(self, local: &mut Local) {
        let at = local.now + local.jittered(FLUSH_DELAY);
        local.timers.set_earliest(Timer::Mesh(self.overlay), at);
    }

    pub(super) const fn overlay(self) -> OverlayId {
        self.overlay
    }
}
