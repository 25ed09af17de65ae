//! A member's state in a shaped tree, and its reports to its neighbours.
//!
//! A member fills only its *regular* slots, so that it passes a burst on quickly. Its other slots
//! are a reserve for orphans. A *sender* is the root, or a member with a sending program. It has
//! at most [`Shape::sender_copies`] neighbours at any time.

use std::time::Duration;

use std::cmp::Reverse;

use opus_core::{Contact, NodeId, Time};

use super::{
    TreeState,
    admission::{self, Admission, Opening},
    edges::STRENGTH_DOUBTFUL,
    shape_state::ShapeState,
};
use crate::{
    Capacity, Shape,
    local::Local,
    wire::{
        Applicant, BranchShape, HINTS_MAX, LEVELS_MAX, LeaveReason, Need, ParentOffer, TreeShape,
    },
};

/// Time without a parent after which a member is stranded. It has then finished a round of its
/// search, and requests a helper 2 s later.
const STRANDED_AFTER: Duration = Duration::from_secs(3);

/// Time for a displaced child to find another parent. Then the smallest branch has to go instead.
const DISPLACED_FOR: Duration = Duration::from_secs(8);

/// Minimum interval between two trials of a stranded member as a sender's child. A failed trial
/// interrupts the previous child for [`STRANDED_AFTER`].
const TRIAL_INTERVAL: Duration = Duration::from_secs(600);

/// The children of a branch of this size get uncles. Smaller orphans fit below leaves.
const UNCLES_FROM_MEMBERS: u32 = 10;

/// Relatives are named down to this depth, so they never share a message with a long path.
const RELATIVES_DEPTH_MAX: u8 = 8;

impl TreeState {
    /// Starts, updates or ends the shaping.
    pub(super) fn set_shape(&mut self, local: &Local, capacity: Capacity) {
        let Some(given) = capacity.shape else {
            self.shape = None;
            return;
        };
        let shape = self.shape.get_or_insert(ShapeState {
            given,
            cap: 0,
            keep: 0,
            is_root: false,
            may_climb: false,
            seems_unreachable: false,
            host: None,
            detached_since: None,
            displaced: None,
            next_trial: None,
        });
        (shape.given, shape.cap, shape.keep) = (given, self.limits.cap, self.limits.keep);
        self.limit_sender(local);
    }

    /// Ends expired states, and drops the children beyond the limit of a sender.
    pub(super) fn update_shape(&mut self, local: &mut Local) {
        self.limit_sender(local);
        let (now, children) = (local.now, &self.children);
        let Some(shape) = &mut self.shape else {
            return;
        };
        let is_detached = self.parent.is_none() && !shape.is_root;
        shape.detached_since = is_detached.then(|| shape.detached_since.unwrap_or(now));
        shape
            .displaced
            .take_if(|(id, until)| *until <= now || !children.contains_key(id));
        shape.next_trial.take_if(|at| *at <= now);
        if self.is_sender() {
            self.drop_replaced(local);
        }
    }

    /// Records the child that the accepted `offer` displaces, if there is one.
    pub(crate) fn make_way(&mut self, now: Time, from: NodeId, offer: &ParentOffer) {
        if !self.is_shaped() || self.children.contains_key(&from) {
            return;
        }
        let (Some(Admission::Displace { child, is_trial }), Some(shape)) =
            (admission::decide(self, offer), &mut self.shape)
        else {
            return;
        };
        shape.displaced = Some((child, now + DISPLACED_FOR));
        if is_trial {
            shape.next_trial = Some(now + TRIAL_INTERVAL);
        }
    }

    /// Sets the facts about invitations that this member's reports and offers depend on.
    pub(crate) fn set_standing(
        &mut self,
        may_climb: bool,
        seems_unreachable: bool,
        host: Option<NodeId>,
    ) {
        if let Some(shape) = &mut self.shape {
            (shape.may_climb, shape.seems_unreachable) = (may_climb, seems_unreachable);
            shape.host = host;
        }
    }

    /// The children that receive frames, in ascending order. At a sender, a child that replaces
    /// another receives none until the other is dropped.
    pub(crate) fn fed_children(&self) -> Vec<NodeId> {
        let mut children: Vec<_> = self.live_children().collect();
        if self.is_sender() {
            children.sort_by_key(|(id, it)| it.acked.is_none() && self.displaced() != Some(*id));
            children.truncate(self.limits.cap.into());
            children.sort_by_key(|(id, _)| *id);
        }
        children.into_iter().map(|(id, _)| id).collect()
    }

    /// The number of ancestors.
    pub(crate) fn depth(&self) -> u8 {
        u8::try_from(self.path().count()).unwrap_or(u8::MAX)
    }

    /// The report for the parent; `None` unless the tree is shaped.
    pub(crate) fn branch_shape(&self) -> Option<BranchShape> {
        let shape = self.shape.as_ref()?;
        let strength = if self.is_sender() || self.limits.cap == 0 {
            0
        } else if shape.seems_unreachable {
            STRENGTH_DOUBTFUL
        } else {
            shape.given.strength
        };
        let climbs = shape.may_climb && strength >= Shape::STRENGTH_MIN;
        let mut climbers = vec![if climbs { strength } else { 0 }];
        for (_, child) in self.live_children() {
            for (level, &strength) in child.climbers().iter().enumerate() {
                let level = (level + 1).min(LEVELS_MAX - 1);
                climbers.resize(climbers.len().max(level + 1), 0);
                climbers[level] = climbers[level].max(strength);
            }
        }
        let vacancy = self.vacancy(None);
        Some(BranchShape {
            strength,
            climbers,
            vacancy,
        })
    }

    /// The report for `child`; `None` unless the tree is shaped.
    pub(super) fn tree_shape(&self, child: NodeId) -> Option<TreeShape> {
        let climbers = if self.shape.as_ref()?.is_root {
            self.branch_shape()?.climbers
        } else {
            self.climbers_of_tree().to_vec()
        };
        let has_vacancy = self.has_vacancy_above() || self.vacancy(Some(child)).is_some();
        let (siblings, uncle) = self.relatives(child);
        Some(TreeShape {
            climbers,
            has_vacancy,
            siblings,
            uncle,
        })
    }

    /// The member to ask first if the parent fails; see [`TreeShape::uncle`].
    pub(crate) fn uncle(&self) -> Option<&Contact> {
        self.parent.as_ref()?.shape.as_ref()?.uncle.as_ref()
    }

    /// See [`TreeShape::climbers`]. Empty at the root.
    pub(crate) fn climbers_of_tree(&self) -> &[u16] {
        let shape = self.parent.as_ref().and_then(|it| it.shape.as_ref());
        shape.map_or(&[], |it| &it.climbers)
    }

    /// The part of an offer to `target` that a shaped tree needs.
    pub(crate) fn applicant(
        &self,
        now: Time,
        target: NodeId,
        is_urgent: bool,
    ) -> Option<Applicant> {
        let shape = self.shape.as_ref()?;
        let is_stranded = shape
            .detached_since
            .is_some_and(|at| now.since(at) >= STRANDED_AFTER);
        let need = match &self.parent {
            Some(_) if shape.host == Some(target) => Need::Invited,
            Some(parent) if parent.evicts && !is_urgent => Need::Evicted,
            None if is_stranded => Need::Stranded,
            None if self.version == 0 => Need::Joining,
            Some(_) | None => Need::Orphaned,
        };
        Some(Applicant {
            need,
            branch: self.branch_shape()?,
            members: self.branch_size(),
            depth: self.depth(),
        })
    }

    /// The slot that this member would give to an invited member.
    pub(crate) fn opening(&self) -> Option<Opening> {
        admission::opening(self)
    }

    /// The number of regular slots.
    pub(super) fn regular_slots(&self) -> u8 {
        match &self.shape {
            Some(shape) if shape.is_root => self.limits.cap,
            Some(shape) if !shape.given.sends => shape.given.slots.min(self.limits.cap),
            Some(_) | None => 0,
        }
    }

    /// The first level with a free regular slot in this branch, ignoring the child `without`.
    pub(super) fn vacancy(&self, without: Option<NodeId>) -> Option<u8> {
        let is_reachable = self.shape.as_ref().is_some_and(|it| !it.seems_unreachable);
        if is_reachable && self.children.len() < self.regular_slots().into() {
            return Some(0);
        }
        let others = self.children.iter().filter(|&(&id, _)| Some(id) != without);
        let level = others.filter_map(|(_, child)| child.vacancy()).min()?;
        Some(level.saturating_add(1))
    }

    /// Whether a regular slot is free outside this branch.
    pub(super) fn has_vacancy_above(&self) -> bool {
        let shape = self.parent.as_ref().and_then(|it| it.shape.as_ref());
        shape.is_some_and(|it| it.has_vacancy)
    }

    pub(super) fn is_sender(&self) -> bool {
        self.shape
            .as_ref()
            .is_some_and(|it| it.is_root || it.given.sends)
    }

    pub(super) fn displaced(&self) -> Option<NodeId> {
        Some(self.shape.as_ref()?.displaced?.0)
    }

    pub(super) fn may_try_stranded(&self) -> bool {
        self.shape
            .as_ref()
            .is_some_and(|it| it.next_trial.is_none())
    }

    /// The siblings and the uncle to name to `child`. If this member fails, its strongest child
    /// takes its slot. The others spread over its siblings, so that they keep their depth.
    fn relatives(&self, child: NodeId) -> (Vec<Contact>, Option<Contact>) {
        let members = self.child(child).map_or(0, |it| it.sums.covered);
        if members <= 1 || self.depth() > RELATIVES_DEPTH_MAX {
            return (Vec::new(), None);
        }
        let staying = self
            .live_children()
            .filter(|(_, it)| !it.evicted && it.strength() >= Shape::STRENGTH_MIN);
        let mut ranked: Vec<_> = staying.collect();
        ranked.sort_by_key(|(_, it)| Reverse(it.strength()));
        let others = ranked
            .iter()
            .filter(|(id, _)| *id != child && members >= UNCLES_FROM_MEMBERS);
        let siblings = others.take(HINTS_MAX).map(|(_, it)| it.contact.clone());
        let above = self.parent.as_ref().and_then(|it| it.shape.as_ref());
        let rank = ranked.iter().position(|(id, _)| *id == child);
        let uncle = above
            .zip(rank)
            .and_then(|(above, rank)| above.siblings.get(rank.checked_sub(1)?));
        (siblings.collect(), uncle.cloned())
    }

    /// Applies [`Shape::sender_copies`]. The edge to a parent counts too.
    fn limit_sender(&mut self, local: &Local) {
        let is_root = self.is_root(local);
        let Some(shape) = &mut self.shape else {
            return;
        };
        shape.is_root = is_root;
        let most = match (is_root, shape.given.sends) {
            (true, _) => shape.given.sender_copies,
            (false, true) => shape.given.sender_copies.saturating_sub(1),
            (false, false) => u8::MAX,
        };
        (self.limits.cap, self.limits.keep) = (shape.cap.min(most), shape.keep.min(most));
    }

    /// Drops a sender's surplus children once their successors have sent a heartbeat, which shows
    /// that they can take children.
    fn drop_replaced(&mut self, local: &mut Local) {
        let confirmed = self
            .live_children()
            .filter(|&(id, child)| child.acked.is_some() || self.displaced() == Some(id));
        let surplus = confirmed.count().saturating_sub(self.limits.cap.into());
        if surplus == 0 {
            return;
        }
        let mut dropped = admission::dispensable(self, self.displaced());
        let successor = dropped
            .split_off(surplus)
            .into_iter()
            .filter_map(|id| self.child(id));
        let successor = successor
            .max_by_key(|it| it.strength())
            .map(|it| &it.contact);
        let next = successor
            .or(self.parent.as_ref().map(|it| &it.contact))
            .cloned();
        for id in dropped {
            self.children.remove(&id);
            self.send_leave(local, id, LeaveReason::NoEdge, next.clone());
        }
    }
}
