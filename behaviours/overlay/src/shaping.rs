//! Invitations, which move strong members towards the root of a shaped tree.
//!
//! Heartbeats report the highest strength at each level. A member with a free regular slot or a
//! weak child sends an *invitation* if a strong member is further down. The invitation climbs to
//! the first ancestor whose branch has such a member, and descends to one of the strongest. If that
//! member is taken, the invitation climbs again. Otherwise the member sends an offer to the *host*.
//! One invitation thus brings one offer, and a settled tree sends none.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};
use rand::seq::IndexedRandom;

use crate::{
    Shape, config,
    ctx::Ctx,
    tree::Opening,
    wire::{Body, BranchShape, Gossip, Invitation, Purpose},
};

/// Wait for the result of an invitation. It doubles while further invitations bring no child.
const INVITE_INTERVAL: Duration = Duration::from_secs(1);
const QUICK_REPEATS: u8 = 2;
const DOUBLINGS_MAX: u8 = 6;

/// Hosts down to this depth have many candidates each. Further down, hundreds of hosts compete for
/// a few, so an unanswered invitation is normal: it is not repeated quickly, and proves nothing.
const UPPER_DEPTH_MAX: u8 = 3;

/// Pause after a member's own switch, which leaves its free slots to the child that it displaced.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);

/// A member is as good as the strongest one if it is weaker by at most this fraction.
const TOLERANCE_DIVISOR: u16 = 8;

/// A member that never had a child seems unreachable after this many unanswered invitations.
const UNREACHABLE_AFTER: u8 = 7;
/// Time for which that verdict lasts. It may have been bad luck.
const UNREACHABLE_FOR: Duration = Duration::from_secs(600);

/// Invitations that a member may follow in a row, and the time in which it earns another. The limit
/// also ends swaps that strengths with a dependence on the position could cause.
const CLIMBS_MAX: u32 = 12;
const CLIMB_INTERVAL: Duration = Duration::from_secs(60);

/// Invitations that a member forwards per second, far below the limit on messages per peer.
/// Overflow: dropped, and the host repeats it.
const FORWARDS_MAX: u8 = 20;

/// Early reports per second, so that a neighbour cannot make this member exceed the limit on
/// messages. Overflow: the next heartbeat carries the change.
const REPORTS_MAX: u8 = 20;

/// Largest tree that the root interrupts for a stronger child while small frames flow.
const SWAP_MEMBERS_MAX: u32 = 32;
/// Edges that an invitation may cross: up and down a deep tree.
const HOPS_MAX: u8 = 16;

/// Interval at which the connection to the uncle is held again.
const HOLD_INTERVAL: Duration = Duration::from_secs(2);

/// A member's part in the invitations of a shaped tree.
#[derive(Debug, Default)]
pub(crate) struct Shaping {
    next_invitation: Time,
    next_hold: Time,
    /// Invitations since the edges last changed.
    unanswered: u8,
    /// The children, and the number of parent switches, at the last update.
    children: Vec<NodeId>,
    version: u32,
    has_had_child: bool,
    /// End of the period in which this member seems unreachable.
    doubted_until: Time,
    /// When this member has earned back all climbs.
    rested_at: Time,
    /// The host whose measurement is outstanding.
    host: Option<Contact>,
    invited_at: Time,
    /// Start of the current second, and the invitations forwarded in it.
    forwarded: (Time, u8),
    /// The same for early reports.
    reports: (Time, u8),
    /// The last report to the parent, and the last strengths sent to the children.
    reported: Option<BranchShape>,
    relayed: Vec<u16>,
}

impl Shaping {
    /// Sends an invitation if one is due, and passes new strengths down. `is_busy`: a search or a
    /// switch is in progress. Returns whether the parent needs a new report.
    pub(crate) fn update(&mut self, cx: &mut Ctx<'_>, is_busy: bool) -> bool {
        if !cx.tree.is_shaped() {
            return false;
        }
        if cx.local.now.since(self.invited_at) >= config::MEASURE_TIMEOUT {
            self.host = None;
        }
        self.note_changes(cx);
        self.publish_standing(cx, is_busy, None);
        self.hold_uncle(cx);
        if self.relayed != cx.tree.climbers_of_tree() {
            self.relayed = cx.tree.climbers_of_tree().to_vec();
            if admit(&mut self.reports, cx.local.now, REPORTS_MAX) {
                cx.tree.send_down_all(cx.local);
            }
        }
        let report = cx.tree.branch_shape();
        let is_due = cx.local.now >= self.next_invitation && !is_busy && !is_helper(cx);
        if let Some(branch) = report
            .as_ref()
            .filter(|_| is_due && cx.tree.is_rooted(cx.local))
            && let Some(opening) = cx.tree.opening()
            && (opening.strength_min <= Shape::STRENGTH_MIN || may_displace(cx))
        {
            self.invite(cx, branch, opening);
        }
        let has_changed = self.reported != report;
        self.reported = report;
        has_changed && admit(&mut self.reports, cx.local.now, REPORTS_MAX)
    }

    /// Follows or forwards an invitation from `from`. Returns the host if an offer to it is due.
    pub(crate) fn on_invitation(
        &mut self,
        cx: &mut Ctx<'_>,
        from: NodeId,
        invitation: &Invitation,
        is_busy: bool,
    ) -> Option<Contact> {
        let descends = cx.tree.parent_id() == Some(from);
        if !cx.tree.is_shaped() || !(descends || cx.tree.live_child(from).is_some()) {
            return None;
        }
        let host = &invitation.host;
        let own = cx.tree.branch_shape()?.climbers;
        let below = strongest_below(cx, invitation, Some(from));
        let is_best = |own| below.iter().all(|&(_, other)| is_near(own, other));
        let is_wanted = strongest(invitation, cx.tree.depth(), &own[..1]).is_some_and(is_best)
            && self.host.is_none()
            && !is_busy
            && Some(host.id) != cx.tree.parent_id()
            && host.id != cx.local.id
            && !cx.tree.avoids(cx.local.now, host.id)
            && !cx.tree.is_wary(cx.local.now)
            && !cx.local.rtts.unreachable(cx.local.now, host.id);
        if !is_wanted {
            if admit(&mut self.forwarded, cx.local.now, FORWARDS_MAX) {
                forward(cx, invitation, Some(from));
            }
            return None;
        }
        (self.host, self.invited_at) = (Some(host.clone()), cx.local.now);
        if cx.local.rtt(host.id).is_some() {
            return self.on_measured(cx, host.id, true);
        }
        cx.measure(host);
        None
    }

    /// Returns the host if `peer` is one and an offer to it is due. `is_ready`: the peer has
    /// answered, and no search or switch is in progress.
    pub(crate) fn on_measured(
        &mut self,
        cx: &mut Ctx<'_>,
        peer: NodeId,
        is_ready: bool,
    ) -> Option<Contact> {
        let host = self.host.take_if(|host| host.id == peer)?;
        if !is_ready || cx.tree.parent_id().is_none_or(|parent| parent == peer) {
            return None;
        }
        self.rested_at = self.rested_at.max(cx.local.now) + CLIMB_INTERVAL;
        self.publish_standing(cx, true, Some(peer));
        Some(host)
    }

    /// Restarts the invitations after a change of the edges.
    fn note_changes(&mut self, cx: &Ctx<'_>) {
        let (now, children) = (cx.local.now, || cx.tree.live_children().map(|(id, _)| id));
        if !children().eq(self.children.iter().copied()) {
            self.children = children().collect();
            self.has_had_child = true;
            if std::mem::take(&mut self.unanswered) > 0 {
                self.next_invitation = now;
            }
        }
        if std::mem::replace(&mut self.version, cx.tree.version()) != self.version {
            self.next_invitation = now + SETTLE_TIME;
            self.unanswered = 0;
        }
    }

    /// Stays connected to the uncle, so that an offer to it takes one round trip.
    fn hold_uncle(&mut self, cx: &mut Ctx<'_>) {
        let Some(uncle) = cx
            .tree
            .uncle()
            .filter(|_| self.next_hold <= cx.local.now)
            .cloned()
        else {
            return;
        };
        self.next_hold = cx.local.now + HOLD_INTERVAL;
        // A measurement also passes the address to the node.
        if cx.local.rtt(uncle.id).is_some() {
            cx.local.hold(uncle.id);
        } else {
            cx.measure(&uncle);
        }
    }

    fn publish_standing(&self, cx: &mut Ctx<'_>, is_busy: bool, host: Option<NodeId>) {
        let has_climbs = self.rested_at.since(cx.local.now) < CLIMB_INTERVAL * (CLIMBS_MAX - 1);
        let is_free = !is_busy && self.host.is_none() && !cx.tree.is_wary(cx.local.now);
        let may_climb = has_climbs && is_free && cx.tree.explores() && !is_helper(cx);
        let seems_unreachable = !self.has_had_child && cx.local.now < self.doubted_until;
        cx.tree.set_standing(may_climb, seems_unreachable, host);
    }

    fn invite(&mut self, cx: &mut Ctx<'_>, branch: &BranchShape, opening: Opening) {
        let depth_min = cx.tree.depth().saturating_add(2);
        let (levels, depth_max) = if opening.needs_grandchild {
            (1, depth_min)
        } else {
            (usize::MAX, u8::MAX)
        };
        let below = branch.climbers.iter().skip(2).take(levels);
        let elsewhere = cx.tree.climbers_of_tree().iter().skip(depth_min.into());
        let elsewhere = elsewhere.filter(|_| !opening.needs_grandchild);
        let best = below.chain(elsewhere).copied().max().unwrap_or(0);
        // The last two levels need no order: the lower one has no children, and the other few.
        let height = cx
            .tree
            .climbers_of_tree()
            .len()
            .saturating_sub(depth_min.into());
        let is_deep = height.max(branch.climbers.len().saturating_sub(2)) > 1;
        if best < opening.strength_min || (opening.is_optional && !is_deep) {
            return;
        }
        let invitation = Invitation {
            host: Contact {
                id: cx.local.id,
                hint: cx.local.hint.clone(),
            },
            depth_min,
            depth_max,
            strength_min: opening.strength_min,
            hops_left: HOPS_MAX,
        };
        forward(cx, &invitation, None);
        let doublings = if is_upper(cx) {
            self.unanswered.saturating_sub(QUICK_REPEATS)
        } else {
            self.unanswered.saturating_add(1)
        };
        let wait = INVITE_INTERVAL * (1 << doublings.min(DOUBLINGS_MAX));
        self.next_invitation = cx.local.now + cx.local.jittered(wait);
        self.unanswered = self.unanswered.saturating_add(1);
        if is_upper(cx) && self.unanswered > UNREACHABLE_AFTER {
            self.doubted_until = cx.local.now + UNREACHABLE_FOR;
        }
    }
}

/// Counts an action in the current second. Returns whether it is among the first `max`.
fn admit((since, count): &mut (Time, u8), now: Time, max: u8) -> bool {
    if now.since(*since) >= Duration::from_secs(1) {
        (*since, *count) = (now, 0);
    }
    *count = count.saturating_add(1);
    *count <= max
}

/// Sends `invitation` to a random one of the children with the strongest suitable members, other
/// than `from`. Without such a child, it goes to the parent.
fn forward(cx: &mut Ctx<'_>, invitation: &Invitation, from: Option<NodeId>) {
    let mut suitable = strongest_below(cx, invitation, from);
    let best = suitable
        .iter()
        .map(|&(_, strength)| strength)
        .max()
        .unwrap_or(0);
    suitable.retain(|&(_, strength)| is_near(strength, best));
    let child = suitable.choose(&mut cx.local.rng).map(|&(id, _)| id);
    let next = child.or(cx.tree.parent_id());
    let (Some(to), Some(hops_left)) = (next, invitation.hops_left.checked_sub(1)) else {
        return;
    };
    let gossip = Gossip {
        purpose: Purpose::Answer,
        rtt_us: None,
        me: cx.tree.position(cx.local, to),
        entries: Vec::new(),
        invitation: Some(Box::new(Invitation {
            hops_left,
            ..invitation.clone()
        })),
    };
    cx.send(to, Body::Gossip(Box::new(gossip)));
}

/// The children other than `from` whose branch has a suitable member, each with its best strength.
fn strongest_below(
    cx: &Ctx<'_>,
    invitation: &Invitation,
    from: Option<NodeId>,
) -> Vec<(NodeId, u16)> {
    let depth = cx.tree.depth().saturating_add(1);
    let others = cx.tree.live_children().filter(|&(id, _)| Some(id) != from);
    others
        .filter_map(|(id, it)| Some((id, strongest(invitation, depth, it.climbers())?)))
        .collect()
}

/// The best strength that suits `invitation`, in a branch at `depth` with these `climbers`.
fn strongest(invitation: &Invitation, depth: u8, climbers: &[u16]) -> Option<u16> {
    let depths = invitation.depth_min..=invitation.depth_max;
    let levels = (depth..=u8::MAX).zip(climbers);
    let allowed = levels.filter(|(depth, _)| depths.contains(depth));
    let best = allowed.map(|(_, &strength)| strength).max()?;
    (best >= invitation.strength_min.max(1)).then_some(best)
}

const fn is_near(strength: u16, best: u16) -> bool {
    strength >= best - best / TOLERANCE_DIVISOR
}

/// Whether a claim of more strength is worth the risk of replacing a fit child.
fn may_displace(cx: &Ctx<'_>) -> bool {
    let risks_many = cx.tree.is_root(cx.local) && cx.tree.branch_size() > SWAP_MEMBERS_MAX;
    !cx.tree.is_wary(cx.local.now) && (!risks_many || cx.tree.feed().is_bulk())
}

fn is_upper(cx: &Ctx<'_>) -> bool {
    cx.tree.depth() <= UPPER_DEPTH_MAX
}

/// A helper lends its uplink only to members that need it, so it neither climbs nor invites.
fn is_helper(cx: &Ctx<'_>) -> bool {
    cx.local.helped.contains(&cx.tree.overlay())
}
