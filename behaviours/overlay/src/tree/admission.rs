//! The rules by which a member of a shaped tree accepts and evicts children.
//!
//! An invited member displaces a weaker child, and an orphan takes one slot of the reserve. The
//! parent then evicts children until only its regular slots are in use. An evicted branch takes a
//! free regular slot, or the slot of a much smaller branch further down.
//!
//! # Why the tree settles
//!
//! An invited member fills a free slot or replaces a weaker member, so it improves one level. The
//! evictions that follow affect only deeper levels, and each of them moves a smaller branch.

use opus_core::NodeId;

use super::{
    Child, TreeState,
    edges::{self, STRENGTH_DOUBTFUL},
};
use crate::{
    Shape,
    wire::{Need, OfferKind, ParentOffer},
};

/// A member displaces a child if it is stronger by more than a sixth.
const MARGIN_DIVISOR: u16 = 6;

/// At a sender it must be stronger by more than half, because the child's branch is interrupted.
const SENDER_MARGIN_DIVISOR: u16 = 2;

/// Largest branch that a sender interrupts to try a stranded member in its place.
const TRIAL_MEMBERS_MAX: u32 = 4;

/// The way in which a member gets its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The slot is free, possibly as part of the reserve.
    Free,
    /// `child` must leave. `is_trial`: nothing shows that the new child is a better parent.
    Displace { child: NodeId, is_trial: bool },
}

/// A slot that a stronger member could take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Opening {
    pub(crate) strength_min: u16,
    /// Whether only a grandchild qualifies. A sender drops the replaced child at once, and only a
    /// grandchild is sure to be connected to that child.
    pub(crate) needs_grandchild: bool,
    /// Whether the slot has a child that is a fit parent, so that a swap only saves depth.
    pub(crate) is_optional: bool,
}

/// The facts of an offer, with defaults for members of earlier releases.
#[derive(Clone, Copy, Debug)]
struct Request {
    need: Need,
    strength: u16,
    members: u32,
    depth: u8,
}

/// Decides on the offer of a member that is not a child. `None` refuses it as full.
pub(super) fn decide(tree: &TreeState, offer: &ParentOffer) -> Option<Admission> {
    let request = Request::of(offer);
    if tree.children.len() < tree.regular_slots().into() {
        return Some(Admission::Free);
    }
    if request.need == Need::Invited {
        let is_deeper = request.depth > tree.depth().saturating_add(1);
        let qualifies = is_deeper && request.strength >= opening(tree)?.strength_min;
        return weakest(tree).filter(|_| qualifies).map(displace);
    }
    if offer.kind != OfferKind::Orphan {
        return None;
    }
    let is_full = tree.vacancy(None).is_none();
    let may_use_reserve = match request.need {
        Need::Stranded => true,
        // A member that took all orphans of a child would make its whole branch late.
        Need::Orphaned => is_full || tree.children.len() <= tree.regular_slots().into(),
        Need::Joining => is_full || offer.lends,
        Need::Evicted | Need::Invited => is_full && !tree.has_vacancy_above(),
    };
    if may_use_reserve && tree.free_slots(true) > 0 {
        Some(Admission::Free)
    } else if tree.is_sender() {
        replace_at_sender(tree, offer, request)
    } else if offer.lends && may_use_reserve && tree.has_slot_for_helper() {
        Some(Admission::Free)
    } else if !tree.branch_has_slot() && tree.is_displaced_by(offer) {
        // Members without capacity have taken the last slots.
        let children = tree
            .live_children()
            .filter(|(_, it)| !it.evicted && !it.grounds.is_helper);
        children
            .min_by_key(|(_, it)| it.slots.cap.unwrap_or(u8::MAX))
            .map(displace)
    } else {
        sink(tree, request)
    }
}

/// The slot that an invited member would get.
pub(super) fn opening(tree: &TreeState) -> Option<Opening> {
    if tree.children.len() < tree.regular_slots().into() {
        return Some(Opening {
            strength_min: Shape::STRENGTH_MIN,
            needs_grandchild: false,
            is_optional: false,
        });
    }
    let (strength, is_sender) = (weakest(tree)?.1.strength(), tree.is_sender());
    let divisor = if is_sender {
        SENDER_MARGIN_DIVISOR
    } else {
        MARGIN_DIVISOR
    };
    let strength_min = strength.checked_add(strength / divisor + 1)?;
    Some(Opening {
        strength_min: strength_min.max(Shape::STRENGTH_MIN),
        needs_grandchild: is_sender,
        is_optional: !is_sender && strength >= Shape::STRENGTH_MIN,
    })
}

/// The children that have to find another parent. Children in the reserve stay while no regular
/// slot is free for them.
pub(super) fn evictions(tree: &TreeState) -> Vec<NodeId> {
    let count = tree.live_children().count();
    let excess = count.saturating_sub(tree.regular_slots().into());
    if excess == 0 || tree.is_sender() {
        return Vec::new();
    }
    let mut evicted = dispensable(tree, tree.displaced());
    let staying = evicted.split_off(excess);
    let has_room = |id: &NodeId| {
        let shape = tree.child(*id).and_then(|it| it.slots.shape.as_ref());
        shape.is_some_and(|it| it.vacancy.is_some())
    };
    if !tree.has_vacancy_above() && !staying.iter().any(has_room) {
        let helpers = tree
            .live_children()
            .filter(|(_, it)| it.grounds.is_helper)
            .count();
        let beyond_cap = (count - helpers).saturating_sub(tree.limits.cap.into());
        evicted.truncate(beyond_cap.max(tree.displaced().is_some().into()));
    }
    evicted
}

/// All children in the order in which they should leave: `first`, and then the smallest branches.
pub(super) fn dispensable(tree: &TreeState, first: Option<NodeId>) -> Vec<NodeId> {
    let mut children: Vec<_> = tree.live_children().collect();
    children.sort_by_key(|&(id, it)| {
        (
            Some(id) != first,
            it.grounds.is_helper,
            !it.evicted,
            it.sums.covered,
            it.strength(),
        )
    });
    children.into_iter().map(|(id, _)| id).collect()
}

/// Decides whether a member without a parent replaces the child of a sender, which has no reserve.
fn replace_at_sender(tree: &TreeState, offer: &ParentOffer, request: Request) -> Option<Admission> {
    let (id, child) = weakest(tree).filter(|_| request.need != Need::Evicted)?;
    let members = child.sums.covered;
    let is_useless =
        child.strength() == 0 || (child.strength() == STRENGTH_DOUBTFUL && members <= 1);
    if is_useless && request.strength > child.strength() {
        return Some(displace((id, child)));
    }
    // The child's branch is unreachable for this member, but the reverse may work.
    if request.need != Need::Stranded || offer.full {
        return None;
    }
    let is_trial = !offer.lends && request.members <= members;
    let is_allowed = !is_trial || (members <= TRIAL_MEMBERS_MAX && tree.may_try_stranded());
    is_allowed.then_some(Admission::Displace {
        child: id,
        is_trial,
    })
}

/// Gives an evicted branch the slot of one with less than half its size. It then sinks by one level
/// instead of moving below the leaves.
fn sink(tree: &TreeState, request: Request) -> Option<Admission> {
    let moves_down = request.need == Need::Evicted && tree.depth() >= request.depth;
    let smallest = replaceable(tree).min_by_key(|(_, it)| (it.sums.covered, it.strength()))?;
    let is_smaller = smallest.1.sums.covered.saturating_mul(2) < request.members;
    (moves_down && is_smaller && tree.free_slots(true) > 0).then(|| displace(smallest))
}

fn weakest(tree: &TreeState) -> Option<(NodeId, &Child)> {
    replaceable(tree).min_by_key(|(_, it)| (it.strength(), it.sums.covered))
}

/// The children that another member may displace: none while one is arriving or leaving.
fn replaceable(tree: &TreeState) -> impl Iterator<Item = (NodeId, &Child)> {
    let is_settled = tree.children.len() <= tree.limits.cap.into()
        && tree.children.values().all(|it| it.is_live() && !it.evicted);
    tree.live_children()
        .filter(move |(_, it)| is_settled && !it.grounds.is_helper)
}

const fn displace((child, _): (NodeId, &Child)) -> Admission {
    Admission::Displace {
        child,
        is_trial: false,
    }
}

impl Request {
    fn of(offer: &ParentOffer) -> Self {
        let applicant = offer.applicant.as_ref();
        let need = if offer.moving {
            Need::Evicted
        } else {
            Need::Orphaned
        };
        Self {
            need: applicant.map_or(need, |it| it.need),
            strength: edges::strength(applicant.map(|it| &it.branch), offer.cap),
            members: applicant.map_or(1, |it| it.members),
            depth: applicant.map_or(u8::MAX, |it| it.depth),
        }
    }
}
