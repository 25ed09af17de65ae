//! Claims: a local source asks the known root whether it is alive before replacing it.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId, Time};

use crate::{
    ctx::{Ctx, Interest},
    timer::Timer,
    wire::Message,
};

/// Time for which this node does not override the same root again, unless the tree reports it as
/// lost. Otherwise two senders that cannot reach each other would alternate as the root forever.
const OVERRIDE_BACKOFF: Duration = Duration::from_secs(600);
/// Minimum interval between two notices to the children that the root is lost. A notice could
/// otherwise loop in a changing tree.
const LOSS_NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// This node's attempts to replace the root of one overlay.
#[derive(Debug, Default)]
pub(crate) struct Takeover {
    claim: Option<RootClaim>,
    /// The root that this node last overrode, and when.
    overridden: Option<(NodeId, Time)>,
    /// When the children were last notified that the root is lost.
    loss_noticed: Option<Time>,
}

/// A pending request to another root, asking whether it has a live source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RootClaim {
    /// The local source that wants to gain or keep the root role.
    pub(crate) att: u32,
    pub(crate) against: NodeId,
}

impl Takeover {
    /// Starts a claim against `root` for the local source `att`, unless one is pending.
    pub(crate) fn start_claim(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        att: u32,
        root: &Contact,
    ) {
        if self.claim.is_some() {
            return;
        }
        self.claim = Some(RootClaim {
            att,
            against: root.id,
        });
        ctx.want(root, overlay, Interest::Claim);
        let timeout = ctx.config.join.claim_timeout;
        ctx.timers.set(Timer::Claim(overlay), now + timeout);
        if ctx.is_connected(root.id) {
            ctx.send(root.id, Message::Ask { overlay });
        }
    }

    /// Ends the pending claim, and returns it.
    pub(crate) fn end_claim(&mut self, ctx: &mut Ctx, overlay: OverlayId) -> Option<RootClaim> {
        let claim = self.claim.take()?;
        ctx.timers.clear(Timer::Claim(overlay));
        ctx.unwant(claim.against, overlay, Interest::Claim);
        Some(claim)
    }

    pub(crate) fn record_override(&mut self, now: Time, root: NodeId) {
        self.overridden = Some((root, now));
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

    pub(crate) const fn claim(&self) -> Option<RootClaim> {
        self.claim
    }

    pub(crate) fn is_against(&self, peer: NodeId) -> bool {
        self.claim.is_some_and(|claim| claim.against == peer)
    }

    /// Returns whether this node recently overrode `root`. If that node is the root again, it is
    /// alive and only this node cannot reach it.
    pub(crate) fn has_overridden(&self, now: Time, root: NodeId) -> bool {
        self.overridden
            .is_some_and(|(id, at)| id == root && now.since(at) < OVERRIDE_BACKOFF)
    }
}
