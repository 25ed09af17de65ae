//! The parts of the site manager that plans work on.

use std::time::Duration;

use opus_core::{NodeId, OverlayId};
use opus_model::Class;

use super::assignments::Assignments;
use crate::{cell::Cell, ctx::Ctx, membership::Memberships, policy::Restraint, uplink::Upload};

/// Handles the inputs that concern plans, borrowing the parts that they involve.
///
/// A root is also a relay node of its own plan, so both roles share this handle.
#[derive(Debug)]
pub(crate) struct Plans<'a> {
    pub(super) ctx: &'a mut Ctx,
    pub(super) memberships: &'a mut Memberships,
    pub(super) assignments: &'a mut Assignments,
    pub(super) upload: &'a Upload,
    pub(super) cell: &'a Cell,
}

impl<'a> Plans<'a> {
    pub(crate) fn new(
        ctx: &'a mut Ctx,
        memberships: &'a mut Memberships,
        assignments: &'a mut Assignments,
        upload: &'a Upload,
        cell: &'a Cell,
    ) -> Self {
        Self {
            ctx,
            memberships,
            assignments,
            upload,
            cell,
        }
    }

    /// Returns the promised reliability and the deadline of an overlay that a plan can improve.
    pub(super) fn promise(&self, overlay: OverlayId) -> Option<(f64, Duration)> {
        // With many senders, each node chooses its own eager peers instead. Under
        // `sender_copies`, a plan would exceed the sender's copies.
        let spec = self
            .ctx
            .directory
            .spec(overlay)
            .filter(|spec| !spec.has_many_senders() && spec.sender_copies().is_none())?;
        let Class::Timed { deadline } = spec.class() else {
            return None;
        };
        // A source whose tree uses its whole uplink has no capacity for a plan.
        let is_own = self
            .memberships
            .get(overlay)
            .is_some_and(|it| it.feeds_own_tree(self.ctx));
        let is_saturated = is_own && self.link_budget(overlay, self.ctx.me.id, 0) == 0;
        (spec.sla.reliability > 0.0 && !is_saturated).then_some((spec.sla.reliability, deadline))
    }

    /// Returns whether this node may take a part with this many primary links.
    pub(super) fn can_feed(
        &self,
        overlay: OverlayId,
        root: NodeId,
        rate: u64,
        links: usize,
    ) -> bool {
        // A sink needs no upload for its own copy, except to answer probes.
        let only_receives = links == 0
            && self.ctx.attachments.has_own_program(overlay)
            && self.is_willing(overlay, root)
            && !self.ctx.is_narrow();

        only_receives || self.link_budget(overlay, root, rate) >= links.max(1)
    }

    /// Returns the number of links on which this node may send the frames of a plan.
    ///
    /// `rate` is the stream's bytes per second as the root reports them, or 0.
    pub(super) fn link_budget(&self, overlay: OverlayId, root: NodeId, rate: u64) -> usize {
        if !self.is_willing(overlay, root) {
            return 0;
        }
        let rate = rate.max(self.upload.rate(overlay));
        let Some(spare) = self
            .upload
            .spare(self.ctx, rate)
            .filter(|_| self.is_metered(overlay, root))
        else {
            return usize::MAX;
        };
        let others = self
            .assignments
            .active()
            .filter(|&(other, it)| other != overlay && self.is_metered(other, it.root));
        let taken = others
            .map(|(other, it)| it.rate.max(self.upload.rate(other)) * it.primary_links as u64);
        let spare = spare.saturating_sub(taken.sum());
        // A helper's only child takes the plan's copy in place of the tree's.
        let membership = self.memberships.get(overlay);
        let helps_one =
            membership.is_some_and(|it| it.is_helper() && it.edges().children.len() == 1);
        let replaced = u64::from(self.replaces_tree(overlay) || helps_one);
        let links = spare
            .checked_div(rate)
            .map(|links| links.saturating_add(replaced));
        links.map_or(usize::MAX, |links| {
            usize::try_from(links).unwrap_or(usize::MAX)
        })
    }

    /// The plan for a single receiver replaces the tree's copy. An owner's limit has no room for
    /// the moments in which both flow.
    pub(super) fn replaces_tree(&self, overlay: OverlayId) -> bool {
        self.single_receiver(overlay).is_some() && self.ctx.up_limit(true).is_none()
    }

    /// Returns the other member, if `overlay` is rooted here and has only one.
    pub(super) fn single_receiver(&self, overlay: OverlayId) -> Option<NodeId> {
        let membership = self.memberships.get(overlay).filter(|it| it.is_rooted())?;
        let members = membership.root.roster.iter().map(|(id, _)| id);
        let mut others = members.filter(|&id| id != self.ctx.me.id);

        let first = others.next();
        if others.next().is_none() { first } else { None }
    }

    /// Returns whether the owner's policy and limits allow work in the plans of `root`.
    fn is_willing(&self, overlay: OverlayId, root: NodeId) -> bool {
        let is_new_work = !self.assignments.contains(overlay);
        let is_restrained = is_new_work && self.ctx.policy.restraint == Restraint::NoNewWork;

        root == self.ctx.me.id || (!is_restrained && self.ctx.carries(overlay))
    }

    /// Returns whether the frames of a plan count against the upload limit.
    fn is_metered(&self, overlay: OverlayId, root: NodeId) -> bool {
        match self.memberships.get(overlay) {
            Some(membership) => membership.is_metered(self.ctx),
            None => !self.ctx.policy.exempt.contains(&root),
        }
    }
}
