//! Holds: keeping unacknowledged frames for children that are no longer attached.
//!
//! A hold freezes the acknowledgement of a child that was lost or switched parents. Its branch can
//! then resume from a ring when it reattaches. A restarted child has forgotten its own children, so
//! a separate hold covers these *orphans*.

use opus_core::NodeId;

use super::{
    Complete, Role,
    downstream::{Downstream, Presence, Sinks, SyncState, short_id_of},
};
use crate::{command::Event, config, context::Ctx, digest::Digest, peer::PeerIndex};

impl Complete {
    /// Starts a hold for each attached child that is missing from `downstreams`.
    pub(crate) fn hold_all_but(&mut self, ctx: &mut Ctx<'_>, downstreams: &[(NodeId, PeerIndex)]) {
        for link in &mut self.links {
            let is_down = downstreams.iter().any(|(down, _)| link.is_of(*down));
            if link.peer().is_some() && !is_down {
                let mut hold = link.activity.patience_left(ctx);
                if link.moved {
                    hold = hold.min(config::MOVED_HOLD);
                }
                link.presence = Presence::Held(ctx.now + hold);
                link.window.is_queued = false;
                link.top.queued = false;
            }
        }
    }

    /// Shortens the hold of a child that switched parents, since the new parent takes over. The
    /// hold stays long if the new parent could be a lost child of this node.
    pub(crate) fn on_child_moved(&mut self, ctx: &mut Ctx<'_>, child: NodeId) {
        let moved = ctx.now + config::MOVED_HOLD;
        for link in self.links.iter_mut().filter(|link| link.is_of(child)) {
            link.moved = true;
            if let Presence::Held(until) = &mut link.presence {
                *until = (*until).min(moved);
            }
        }
        self.extend_holds(ctx);
    }

    /// While any child is lost, treats switched children as lost too: they may be below it.
    pub(crate) fn extend_holds(&mut self, ctx: &mut Ctx<'_>) {
        if !self.links.iter().any(|link| link.is_held() && !link.moved) {
            return;
        }
        let lost = ctx.now + ctx.policy.patience;
        for link in self.links.iter_mut().filter(|link| link.moved) {
            if let Presence::Held(until) = &mut link.presence {
                *until = lost;
                link.moved = false;
            }
        }
    }

    /// Stops waiting for the sinks of a child that left gracefully. While its edge exists, it still
    /// receives frames for its branches. It is also removed from the branches of other children,
    /// which may be lost or leaving too.
    pub(crate) fn on_child_left(&mut self, ctx: &mut Ctx<'_>, child: NodeId) {
        for link in &mut self.links {
            if link.is_of(child) {
                link.sinks = Sinks::Left;
            }
            link.branches.retain(|&branch| branch != short_id_of(child));
        }
        self.release_holds();
        self.on_acked(ctx);
    }

    /// Handles the first digest of a returning child. Branches that it no longer lists were lost in
    /// a restart, and get a hold at the position last acknowledged for them.
    pub(crate) fn keep_orphans(&mut self, ctx: &mut Ctx<'_>, index: usize, digest: &Digest) {
        let link = &self.links[index];
        if link.sync != SyncState::Unconfirmed {
            return;
        }
        let orphans = link.branches_without(&digest.branches);
        if orphans.is_empty() {
            return;
        }
        let (id, until) = (link.id, ctx.now + link.activity.patience_left(ctx));
        let orphans = link.orphans(orphans, until);
        // Keep one orphan hold per child, however often it restarts.
        let same = |link: &Downstream| link.id == id && link.is_orphans();
        match self.links.iter_mut().find(|link| same(link)) {
            Some(claim) => claim.join(&orphans),
            None => self.links.push(orphans),
        }
        ctx.arm_tick();
    }

    /// Releases holds that are no longer needed: the child, if it has sinks, and all its branches
    /// have reattached at or below this node.
    pub(crate) fn release_holds(&mut self) {
        if !self.links.iter().any(|link| link.peer().is_none()) {
            return;
        }
        let mut here = Vec::new();
        for link in self
            .links
            .iter()
            .filter(|link| link.peer().is_some() && link.sync == SyncState::Confirmed)
        {
            here.push(link.short_id());
            here.extend_from_slice(&link.branches);
        }
        self.links.retain(|link| {
            let is_back = here.contains(&link.short_id());
            let needed = (link.sinks == Sinks::Some && !is_back)
                || link.branches.iter().any(|id| !here.contains(id));
            link.peer().is_some() || (link.sync != SyncState::New && needed)
        });
    }

    /// Counts a tick against the child of link `index`, and leaves it behind once it has exhausted
    /// the policy's patience. Returns whether it did.
    pub(super) fn lose_patience(&mut self, ctx: &mut Ctx<'_>, index: usize) -> bool {
        let patience_min = self.patience_min();
        let link = &mut self.links[index];
        if !link.is_behind(&self.ring) {
            link.activity.on_digest(true);
            return false;
        }
        if link.sync == SyncState::Cut {
            return false;
        }
        let was_stuck = link.activity.is_stuck();
        let is_stuck = link.activity.on_tick(ctx, patience_min);
        let is_silent = link.activity.is_silent(ctx, patience_min);
        if is_silent {
            link.sync = SyncState::Cut;
        }
        let is_new = is_stuck || (is_silent && !was_stuck);
        if is_new && self.role != Role::Former {
            let (overlay, child) = (self.name.id.overlay, link.id);
            ctx.out.emit(Event::SlowBranch { overlay, child });
        }
        is_new
    }

    /// Removes expired holds, and reports the branches that were still behind.
    pub(crate) fn expire_holds(&mut self, ctx: &mut Ctx<'_>) {
        let overlay = self.name.id.overlay;
        // The next tick would be too late.
        let soon = ctx.now + ctx.config.complete.digest_interval;
        let mut has_lost_receivers = false;
        self.links.retain(|link| {
            let expired = link.held_until().is_some_and(|until| until < soon);
            if expired && link.is_behind(&self.ring) && !link.is_left_behind() {
                let child = link.id;
                ctx.out.emit(Event::SlowBranch { overlay, child });
                has_lost_receivers |= link.has_receivers();
            }
            !expired
        });

        if has_lost_receivers {
            self.record_left_behind();
        }
    }

    /// Records that a receiver may lack any of the frames so far.
    pub(crate) fn record_left_behind(&mut self) {
        let last = self.ring.position().unwrap_or(0).saturating_sub(1);
        self.stats.progress.left_behind = self.stats.progress.left_behind.max(last);
    }

    /// Whether [`Complete::acked`] currently omits a receiver.
    pub(super) fn omits_receiver(&self) -> bool {
        let is_omitted = |link: &Downstream| link.is_left_behind() && link.has_receivers();
        self.links.iter().any(is_omitted) || self.cursors.iter().any(|sink| sink.is_left_behind)
    }
}
