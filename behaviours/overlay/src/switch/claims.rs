//! The receiving side of a parent switch: checks offers, and forwards claims and their replies.

use opus_core::{Contact, NodeId};

use super::{RESERVATION, SwitchOutcome, Switches};
use crate::{
    ctx::Ctx,
    starvation::MISSED_POINTS,
    tree::Child,
    wire::{
        Body, HOPS_MAX, OfferKind, ParentOffer, Pressure, Reason, SwitchClaim, SwitchDecision,
        SwitchReply,
    },
};

/// An assumed delay is stale if it is off by more than a hundredth and more than a millisecond.
const STALE_DIVISOR: u32 = 100;
const STALE_US: u32 = 1_000;

impl Switches {
    /// Checks an offer. `is_promised`: another violator is waiting for the last free slot.
    pub(crate) fn check_offer(
        &self,
        cx: &Ctx<'_>,
        from: NodeId,
        offer: &ParentOffer,
        is_promised: bool,
    ) -> Result<(), Reason> {
        let tree = &*cx.tree;
        let is_orphan = offer.kind == OfferKind::Orphan;
        let delay_us = tree.delay_us();
        let is_below_failure = offer.failed.is_some_and(|id| tree.has_ancestor(id));
        // A member must not trade a working parent for one that cannot feed it.
        let receives_worse = offer
            .missed
            .zip(tree.feed().missed_peak(cx.local.now))
            .is_some_and(|(theirs, own)| own >= theirs.saturating_add(MISSED_POINTS));

        if tree.has_ancestor(from) {
            Err(Reason::Loop)
        } else if !tree.is_rooted(cx.local) || is_below_failure || receives_worse {
            Err(Reason::NoRoot)
        } else if self.is_pending() {
            Err(Reason::Busy)
        } else if !tree.admits(cx.local.now, from, offer, is_promised) {
            Err(Reason::Full)
        } else if tree.path().count() + 1 >= HOPS_MAX {
            Err(Reason::Depth)
        } else if !is_orphan && delay_us > offer.seen_us && is_stale(delay_us, offer.seen_us) {
            Err(Reason::Stale)
        } else {
            Ok(())
        }
    }

    /// Gives a slot to the sender of a valid offer, and sends a claim if one is needed. Returns
    /// whether the offer can be accepted at once.
    pub(crate) fn reserve(
        &mut self,
        cx: &mut Ctx<'_>,
        contact: Contact,
        epoch: u32,
        offer: &ParentOffer,
    ) -> bool {
        let (now, from, serial) = (cx.local.now, contact.id, offer.serial);
        cx.tree.make_way(now, from, offer);
        cx.tree.drop_for(cx.local, &contact, offer);
        let child = Child::new(now, contact, epoch, offer);
        let needs_claim = !((offer.leaf || offer.urgent) && offer.kind == OfferKind::Orphan);
        let Some(parent) = cx.tree.parent_id().filter(|_| needs_claim) else {
            cx.tree.insert_child(child, None);
            return true;
        };
        if self.add_route(now, (from, serial), from, parent) {
            cx.tree.insert_child(child, Some(now + RESERVATION));
            send_claim(cx, parent, from, serial, offer.slack_us);
        } else {
            refuse(cx, from, from, serial, Reason::Busy, Vec::new());
        }
        false
    }

    /// Refuses a claim from a child, or forwards it. The root approves it instead.
    pub(crate) fn on_claim(&mut self, cx: &mut Ctx<'_>, from: NodeId, claim: &SwitchClaim) {
        let (of, serial) = (claim.of, claim.serial);
        if let Err(reason) = self.check_claim(cx, from, claim) {
            if reason == Reason::Stale {
                cx.tree.send_down(cx.local, from, Pressure::None);
            }
            refuse(cx, from, of, serial, reason, Vec::new());
            return;
        }
        cx.tree.limit_child_slack(from, claim.slack_us);
        let Some(parent) = cx.tree.parent_id() else {
            reply(cx, from, of, serial, SwitchDecision::Clear);
            return;
        };
        if self.add_route(cx.local.now, (of, serial), from, parent) {
            send_claim(cx, parent, of, serial, claim.slack_us);
        } else {
            refuse(cx, from, of, serial, Reason::Busy, Vec::new());
        }
    }

    /// Handles the reply to the member's own offer, or to a claim that it has sent or forwarded.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut Ctx<'_>,
        from: NodeId,
        message: SwitchReply,
    ) -> Option<SwitchOutcome> {
        let SwitchReply { of, serial, answer } = message;
        if of == cx.local.id {
            return self.on_own_reply(cx, from, serial, answer);
        }
        let back = self.take_route((of, serial), from)?;
        if back != of {
            reply(cx, back, of, serial, answer);
            return None;
        }
        match answer {
            SwitchDecision::Clear | SwitchDecision::Accept(_) => {
                Some(SwitchOutcome::Approved { child: of, serial })
            }
            SwitchDecision::Refuse { reason, .. } => {
                cx.tree.remove_child(of);
                refuse(cx, of, of, serial, reason, Vec::new());
                None
            }
        }
    }

    fn check_claim(&self, cx: &Ctx<'_>, from: NodeId, claim: &SwitchClaim) -> Result<(), Reason> {
        if cx.tree.live_child(from).is_none() {
            Err(Reason::NotMember)
        } else if claim.of == cx.local.id || cx.tree.has_ancestor(claim.of) {
            Err(Reason::Loop)
        } else if self.is_pending() {
            Err(Reason::Busy)
        } else if !cx.tree.is_rooted(cx.local) {
            Err(Reason::NoRoot)
        } else if is_stale(cx.tree.delay_us(), claim.seen_us) {
            Err(Reason::Stale)
        } else {
            Ok(())
        }
    }
}

/// Accepts the offer of `child`. Returns `false` if its reservation is gone.
pub(crate) fn accept_offer(cx: &mut Ctx<'_>, child: NodeId, serial: u32) -> bool {
    if !cx.tree.confirm_child(cx.local.now, child) {
        return false;
    }
    cx.local.hold(child);
    let down = cx.tree.first_down(cx.local, child);
    reply(
        cx,
        child,
        child,
        serial,
        SwitchDecision::Accept(Box::new(down)),
    );
    true
}

/// Refuses an offer. A full member refers the sender to its children.
pub(crate) fn refuse_offer(cx: &mut Ctx<'_>, from: NodeId, offer: &ParentOffer, reason: Reason) {
    let referrals = if reason == Reason::Full {
        cx.tree.referrals(from, offer.position)
    } else {
        Vec::new()
    };
    refuse(cx, from, from, offer.serial, reason, referrals);
}

fn send_claim(cx: &mut Ctx<'_>, to: NodeId, of: NodeId, serial: u32, slack_us: i64) {
    let seen_us = cx.tree.parent().map_or(0, |parent| parent.delay_us);
    cx.send(
        to,
        Body::Claim(SwitchClaim {
            of,
            serial,
            slack_us,
            seen_us,
        }),
    );
}

fn refuse(
    cx: &mut Ctx<'_>,
    to: NodeId,
    of: NodeId,
    serial: u32,
    reason: Reason,
    hints: Vec<Contact>,
) {
    let standing = (to == of).then(|| Box::new(cx.tree.position(cx.local, to)));
    reply(
        cx,
        to,
        of,
        serial,
        SwitchDecision::Refuse {
            reason,
            hints,
            standing,
        },
    );
}

fn reply(cx: &mut Ctx<'_>, to: NodeId, of: NodeId, serial: u32, answer: SwitchDecision) {
    let reply = SwitchReply { of, serial, answer };
    cx.send(to, Body::Verdict(Box::new(reply)));
}

fn is_stale(true_us: u32, assumed_us: u32) -> bool {
    true_us.abs_diff(assumed_us) > STALE_US.max(true_us / STALE_DIVISOR)
}
