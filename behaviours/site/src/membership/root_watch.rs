//! What a member has seen of its root: answers to heartbeats, and losses.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId, Time};

use crate::{
    ctx::{Ctx, Interest},
    wire::FormerSource,
};

/// Minimum interval between two notices to the children that the root is lost. A notice could
/// otherwise loop in a changing tree.
const LOSS_NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// This node's watch on the root of one overlay.
#[derive(Debug, Default)]
pub(crate) struct RootWatch {
    /// When the children were last notified that the root is lost.
    loss_noticed: Option<Time>,
    /// The root that this node has lost, until it shows that it is alive.
    pub(crate) lost: Option<NodeId>,
    /// The source whose kept frames the known root offered, in its last answer.
    pub(crate) former: Option<FormerSource>,
    /// The root that receives this node's heartbeats, and the number that it left unanswered.
    watched: Option<(NodeId, u32)>,
}

impl RootWatch {
    /// Keeps a connection to `root` for a heartbeat. Returns the number of previous heartbeats that
    /// it left unanswered.
    pub(crate) fn watch(&mut self, ctx: &mut Ctx, overlay: OverlayId, root: &Contact) -> u32 {
        if !self.is_watching(root.id) {
            self.stop_watching(ctx, overlay);
        }
        let unanswered = self.watched.map_or(0, |(_, unanswered)| unanswered);
        self.watched = Some((root.id, unanswered.saturating_add(1)));
        ctx.want(root, overlay, Interest::Watch);
        unanswered
    }

    pub(crate) fn stop_watching(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        if let Some((root, _)) = self.watched.take() {
            ctx.unwant(root, overlay, Interest::Watch);
        }
    }

    /// Records that `peer` is alive. Returns whether it was the lost root.
    pub(crate) fn on_alive(&mut self, peer: NodeId) -> bool {
        if self.is_watching(peer) {
            self.watched = Some((peer, 0));
        }
        self.lost.take_if(|lost| *lost == peer).is_some()
    }

    pub(crate) fn is_watching(&self, peer: NodeId) -> bool {
        self.watched.is_some_and(|(root, _)| root == peer)
    }

    /// Records the loss of the root. Returns `false` if the previous loss was too recent to act on
    /// this one.
    pub(crate) fn record_loss(&mut self, now: Time) -> bool {
        let is_due = self
            .loss_noticed
            .is_none_or(|at| now - at >= LOSS_NOTICE_INTERVAL);
        if is_due {
            self.loss_noticed = Some(now);
        }
        is_due
    }
}
