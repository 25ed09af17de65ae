//! This node's doubts about the root: claims, heartbeats and losses.
//!
//! In a *claim*, a local source asks the known root whether it is alive before replacing it.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, OverlayId, Time};

use crate::{
    config,
    ctx::{Ctx, Interest},
    timer::Timer,
    wire::{FormerSource, Message, RootAnnouncement},
};

/// Time for which this node does not override the same root again, unless the tree reports it as
/// lost. Otherwise two senders that cannot reach each other would alternate as the root forever.
const OVERRIDE_BACKOFF: Duration = Duration::from_secs(600);
/// Time after an override in which the same root's return proves that it is alive. It covers one
/// unanswered claim of each node, three times over.
const CONTEST_TIME: Duration = Duration::from_secs(30);
/// Time for which the senders of a group do not replace a newly announced root at home. All of
/// them need a circuit to it first, and each further takeover would add to the relay's queue.
const NEW_ROOT_GRACE: Duration = Duration::from_secs(15);

/// Minimum interval between two notices to the children that the root is lost. A notice could
/// otherwise loop in a changing tree.
const LOSS_NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// This node's attempts to replace the root of one overlay.
#[derive(Debug, Default)]
pub(crate) struct Takeover {
    claim: Option<RootClaim>,
    /// The root that this node last overrode, and when.
    overridden: Option<(NodeId, Time)>,
    /// That root's count of starts at the time.
    overridden_boots: u64,
    /// End of the [`NEW_ROOT_GRACE`] of the known root.
    grace_until: Time,
    /// When the children were last notified that the root is lost.
    loss_noticed: Option<Time>,
    /// The root that this node has lost, until it shows that it is alive.
    pub(crate) lost: Option<NodeId>,
    /// The source whose kept frames the known root offered, in its last answer.
    pub(crate) former: Option<FormerSource>,
    /// The root that receives this node's heartbeats, and the number that it left unanswered.
    watched: Option<(NodeId, u32)>,
}

/// A pending request to another root, asking whether it has a live source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RootClaim {
    pub(crate) against: NodeId,
}

impl Takeover {
    /// Starts a claim against `root`, unless one is pending.
    pub(crate) fn start_claim(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        root: &Contact,
    ) {
        if self.claim.is_some() {
            return;
        }
        self.claim = Some(RootClaim { against: root.id });
        ctx.want(root, overlay, Interest::Claim);
        ctx.timers
            .set(Timer::Claim(overlay), now + config::CLAIM_TIMEOUT);
        if ctx.is_connected(root.id) {
            ctx.send(root.id, Message::claim(overlay));
        }
    }

    /// Ends the pending claim, and returns it.
    pub(crate) fn end_claim(&mut self, ctx: &mut Ctx, overlay: OverlayId) -> Option<RootClaim> {
        let claim = self.claim.take()?;
        ctx.timers.clear(Timer::Claim(overlay));
        ctx.unwant(claim.against, overlay, Interest::Claim);
        Some(claim)
    }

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

    pub(crate) fn record_new_root(&mut self, now: Time) {
        self.grace_until = now + NEW_ROOT_GRACE;
    }

    /// Returns whether the known root is too new to be replaced, even by a claim against its rival.
    pub(crate) fn has_new_root(&self, now: Time) -> bool {
        now < self.grace_until
    }

    pub(crate) fn record_override(
        &mut self,
        ctx: &Ctx,
        now: Time,
        overlay: OverlayId,
        root: NodeId,
    ) {
        self.overridden = Some((root, now));
        self.overridden_boots = ctx
            .directory
            .root(overlay)
            .map_or(0, RootAnnouncement::boots);
    }

    /// An overridden root that has restarted was dead, and not out of reach. It may well die again.
    pub(crate) fn on_announcement(&mut self, announcement: &RootAnnouncement) {
        if announcement.boots() > self.overridden_boots {
            self.forget_override(announcement.root.id);
        }
    }

    /// Allows overriding `root` again, because it has answered this node or has restarted.
    pub(crate) fn forget_override(&mut self, root: NodeId) {
        self.overridden.take_if(|(id, _)| *id == root);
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
        is_recent(self.overridden, now, root, OVERRIDE_BACKOFF)
    }

    /// Returns whether this node overrode `root` within [`CONTEST_TIME`].
    pub(crate) fn is_contesting(&self, now: Time, root: NodeId) -> bool {
        is_recent(self.overridden, now, root, CONTEST_TIME)
    }
}

/// The unreachable roots to which a local source has lost, and when. They outlive the memberships,
/// because the program attaches again. Each entry ends a source, and old ones are dropped.
#[derive(Debug, Default)]
pub(crate) struct Concessions(BTreeMap<OverlayId, (NodeId, Time)>);

impl Concessions {
    pub(crate) fn record(&mut self, now: Time, overlay: OverlayId, root: NodeId) {
        self.0.retain(|_, it| now.since(it.1) < OVERRIDE_BACKOFF);
        self.0.insert(overlay, (root, now));
    }

    /// Allows overriding `root` again, because it has answered this node.
    pub(crate) fn forget(&mut self, root: NodeId) {
        self.0.retain(|_, it| it.0 != root);
    }

    /// Returns whether a new source is refused. That ends soon, because `root` may have died.
    pub(crate) fn blocks_source(&self, now: Time, overlay: OverlayId, root: NodeId) -> bool {
        is_recent(self.0.get(&overlay).copied(), now, root, CONTEST_TIME)
    }

    /// Returns whether a standby source keeps waiting, although `root` is silent.
    pub(crate) fn blocks_standby(&self, now: Time, overlay: OverlayId, root: NodeId) -> bool {
        is_recent(self.0.get(&overlay).copied(), now, root, OVERRIDE_BACKOFF)
    }
}

fn is_recent(record: Option<(NodeId, Time)>, now: Time, root: NodeId, age_max: Duration) -> bool {
    record.is_some_and(|(id, at)| id == root && now.since(at) < age_max)
}
