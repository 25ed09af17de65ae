//! The parent switch protocol: offer, claim, reply and commit, without locks.
//!
//! A member sends an offer to its prospective parent. That parent reserves a slot and sends a
//! *claim* up the tree, hop by hop. The reply returns along the same path. A hop refuses the claim
//! as busy if it has a pending switch of its own. It refuses it as a loop if it is the switching
//! member or one of its descendants. A childless orphan cannot close a loop, so it needs no claim.
//!
//! # Why concurrent switches form no loop
//!
//! Each member has at most one pending switch, and claims follow existing edges. Among several
//! switches that would together form a loop, consider the last to commit. Either another claim
//! reached this member while its switch was pending, and was refused as busy. Or its own claim
//! followed the committed edges of the others back to itself, and was refused as a loop.

mod claims;

use std::time::Duration;

use opus_core::{BoundedMap, Contact, NodeId, Time};

pub(crate) use self::claims::{accept_offer, refuse_offer};
use crate::{
    config,
    ctx::Ctx,
    local::Timer,
    search::ParentSearch,
    tree::Parent,
    wire::{
        Body, Down, HOPS_MAX, Leave, LeaveReason, OfferKind, ParentOffer, Reason, SLACK_US_MAX,
        SwitchDecision, TreePosition,
    },
};

/// The timeout of an offer is three times the tree delay, plus this allowance for dials.
const TIMEOUT_BASE: Duration = Duration::from_secs(1);

/// Timeout for a new member that knows no tree delay. It covers a path of half a second.
const TIMEOUT_FIRST: Duration = Duration::from_millis(2_500);

/// Maximum tree delay that counts towards the timeout, which must stay below [`RESERVATION`].
const PATH_US_MAX: u32 = 2_000_000;

/// Time for which a reserved slot, and the return route of a claim, wait for the reply.
const RESERVATION: Duration = Duration::from_secs(10);

/// A member's own pending switch, and the claims that pass through it.
#[derive(Debug)]
pub(crate) struct Switches {
    pending: Option<PendingSwitch>,
    /// Serial number of the last offer or reversal token.
    serial: u32,
    /// Return routes of claims and reversal tokens, by origin and serial number. Overflow: a claim
    /// is refused as busy, and a token turns back.
    routes: BoundedMap<(NodeId, u32), ReturnRoute>,
}

/// A switch that the member wants to make.
#[derive(Clone, Debug)]
pub(crate) struct SwitchRequest {
    pub(crate) target: NodeId,
    pub(crate) kind: OfferKind,
    /// The target's tree delay, if known.
    pub(crate) target_delay_us: Option<u32>,
    /// RTT to the target, for use if this node has not measured it.
    pub(crate) rtt_us: Option<u32>,
    /// In an edge reversal: the ancestors that follow this member, nearest first.
    pub(crate) followers: Vec<NodeId>,
}

/// A switch whose offer has been sent.
#[derive(Clone, Debug)]
pub(crate) struct PendingSwitch {
    target: NodeId,
    serial: u32,
    sent: Time,
    rtt_us: Option<u32>,
    followers: Vec<NodeId>,
}

/// The result of a reply, on which the member must act.
#[derive(Debug)]
pub(crate) enum SwitchOutcome {
    /// All ancestors have approved the offer of `child`.
    Approved { child: NodeId, serial: u32 },
    /// The member's own offer was accepted with this heartbeat.
    Accepted(PendingSwitch, Box<Down>),
    /// The member's own offer was refused.
    Refused {
        target: NodeId,
        reason: Reason,
        referrals: Vec<Contact>,
        position: Option<Box<TreePosition>>,
    },
}

#[derive(Clone, Copy, Debug)]
struct ReturnRoute {
    /// The peer to which the reply is forwarded.
    back: NodeId,
    /// The only peer from which the reply is accepted.
    parent: NodeId,
    until: Time,
}

impl SwitchRequest {
    /// A switch that is not part of an edge reversal.
    pub(crate) const fn new(target: NodeId, kind: OfferKind, target_delay_us: Option<u32>) -> Self {
        Self {
            target,
            kind,
            target_delay_us,
            rtt_us: None,
            followers: Vec::new(),
        }
    }
}

impl PendingSwitch {
    pub(crate) const fn target(&self) -> NodeId {
        self.target
    }

    /// Replaces the parent with the target. Returns the former parent, if it differs, and the
    /// ancestors that are to follow.
    pub(crate) fn commit(
        self,
        cx: &mut Ctx<'_>,
        contact: Contact,
        down: &Down,
    ) -> (Option<NodeId>, Vec<NodeId>) {
        let now = cx.local.now;
        let elapsed_us = u32::try_from(now.since(self.sent).as_micros()).unwrap_or(u32::MAX);
        let rtt_us = cx
            .local
            .rtts
            .get(self.target)
            .or(self.rtt_us)
            .unwrap_or(elapsed_us);
        let old = cx.tree.attach(Parent::new(now, contact, rtt_us, down));
        let old = old.filter(|&old| old != self.target);
        if let Some(old) = old.filter(|&old| cx.local.connections.connected(old)) {
            let leave = Leave {
                why: LeaveReason::Moved,
                to: None,
            };
            cx.send(old, Body::Leave(leave));
        }
        cx.local.hold(self.target);
        (old, self.followers)
    }
}

impl Switches {
    pub(crate) fn new() -> Self {
        Self {
            pending: None,
            serial: 0,
            routes: BoundedMap::new(config::CLAIMS_MAX),
        }
    }

    /// Starts a switch by sending an offer. `search`: the running parent search.
    pub(crate) fn offer(
        &mut self,
        cx: &mut Ctx<'_>,
        request: SwitchRequest,
        search: Option<&ParentSearch>,
    ) {
        assert!(self.pending.is_none(), "one pending switch at a time");
        let SwitchRequest {
            target,
            kind,
            target_delay_us,
            ..
        } = request;
        let serial = self.next_serial();
        let (local, tree) = (&*cx.local, &*cx.tree);
        let rtt_us = local.rtt(target).or(request.rtt_us);
        let delay_us = target_delay_us
            .unwrap_or(0)
            .saturating_add(rtt_us.unwrap_or(0));
        let rise_us = i64::from(delay_us) - i64::from(tree.delay_us());
        let slack_us = match target_delay_us {
            Some(_) if kind != OfferKind::Orphan => tree.slack_us(local) - rise_us,
            Some(_) | None => 0,
        };
        // An orphan does not know its new delay, but it will hardly exceed the previous one.
        let path_us = delay_us.max(tree.delay_us()).min(PATH_US_MAX);
        // A home may have no other candidate than its helper, which a crowd keeps busy.
        let is_patient = local.hint.router().is_some()
            && tree.parent().is_none()
            && !search.is_some_and(ParentSearch::is_urgent);
        let base = if path_us == 0 || is_patient {
            TIMEOUT_FIRST
        } else {
            TIMEOUT_BASE
        };
        let deadline = local.now + base + 3 * Duration::from_micros(path_us.into());
        self.pending = Some(PendingSwitch {
            target,
            serial,
            sent: local.now,
            rtt_us: request.rtt_us,
            followers: request.followers,
        });
        let urgent = search.is_some_and(ParentSearch::is_urgent);
        let is_starved = search.is_some_and(|it| it.starved_by().is_some());
        let offer = ParentOffer {
            serial,
            kind,
            leaf: tree.is_childless(),
            rtt_us,
            slack_us: slack_us.clamp(-SLACK_US_MAX, SLACK_US_MAX),
            seen_us: target_delay_us.unwrap_or(0),
            hint: local.hint.clone(),
            position: local.position,
            lends: local.helped.contains(&tree.overlay()),
            cap: tree.limited_cap(),
            full: !tree.branch_has_slot(),
            moving: tree.parent().is_some() && search.is_some() && !urgent,
            urgent,
            failed: search.and_then(ParentSearch::avoided),
            starved: is_starved.then(|| tree.branch_size()),
            stranded: tree.stranded(local.now),
            missed: match kind {
                OfferKind::Orphan => None,
                OfferKind::Cheaper | OfferKind::Violator | OfferKind::Turned => {
                    tree.feed().missed_peak(local.now)
                }
            },
        };
        cx.set_timer(Timer::Switch, deadline);
        cx.send(target, Body::Offer(Box::new(offer)));
    }

    /// Abandons the pending switch, and returns its target.
    pub(crate) fn cancel(&mut self, cx: &mut Ctx<'_>) -> Option<NodeId> {
        cx.clear_timer(Timer::Switch);
        self.pending.take().map(|pending| pending.target)
    }

    /// Removes the routes and reservations whose reply never arrived.
    pub(crate) fn expire(&mut self, cx: &mut Ctx<'_>) {
        let now = cx.local.now;
        self.routes.retain(|_, route| route.until > now);
        cx.tree.expire_reservations(now);
    }

    /// Records that the reply for `key` will come from `parent` and must go to `back`. Returns
    /// `false` if the table is full.
    pub(crate) fn add_route(
        &mut self,
        now: Time,
        key: (NodeId, u32),
        back: NodeId,
        parent: NodeId,
    ) -> bool {
        let until = now + RESERVATION;
        self.routes
            .insert(
                key,
                ReturnRoute {
                    back,
                    parent,
                    until,
                },
            )
            .is_ok()
    }

    /// The next hop of the reply for `key`, if that reply was expected from `from`.
    pub(crate) fn take_route(&mut self, key: (NodeId, u32), from: NodeId) -> Option<NodeId> {
        let back = self
            .routes
            .get(&key)
            .filter(|route| route.parent == from)?
            .back;
        self.routes.remove(&key);
        Some(back)
    }

    pub(crate) const fn next_serial(&mut self) -> u32 {
        self.serial = self.serial.wrapping_add(1);
        self.serial
    }

    pub(crate) const fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// The target of the pending switch.
    pub(crate) fn target(&self) -> Option<NodeId> {
        self.pending.as_ref().map(|pending| pending.target)
    }

    fn on_own_reply(
        &mut self,
        cx: &mut Ctx<'_>,
        from: NodeId,
        serial: u32,
        decision: SwitchDecision,
    ) -> Option<SwitchOutcome> {
        let is_awaited = |it: &mut PendingSwitch| it.target == from && it.serial == serial;
        let Some(pending) = self.pending.take_if(is_awaited) else {
            if matches!(decision, SwitchDecision::Accept(_)) && cx.tree.parent_id() != Some(from) {
                cx.tree.send_leave(cx.local, from, LeaveReason::Moved, None);
            }
            return None;
        };
        cx.clear_timer(Timer::Switch);
        let (reason, referrals, position) = match decision {
            SwitchDecision::Accept(down) if is_valid_path(cx.local.id, &down) => {
                return Some(SwitchOutcome::Accepted(pending, down));
            }
            SwitchDecision::Accept(_) => {
                cx.tree.send_leave(cx.local, from, LeaveReason::Moved, None);
                (Reason::Loop, Vec::new(), None)
            }
            SwitchDecision::Refuse {
                reason,
                hints,
                standing,
            } => (reason, hints, standing),
            SwitchDecision::Clear => (Reason::NotMember, Vec::new(), None),
        };
        Some(SwitchOutcome::Refused {
            target: from,
            reason,
            referrals,
            position,
        })
    }

    #[cfg(test)]
    pub(crate) fn state_len(&self) -> usize {
        self.routes.len()
    }
}

/// Whether the new parent's path is free of this node, and short enough for another hop.
fn is_valid_path(own_id: NodeId, down: &Down) -> bool {
    let path = down.path.as_deref().unwrap_or_default();
    path.iter().all(|hop| hop.contact.id != own_id) && path.len() + 1 < HOPS_MAX
}
