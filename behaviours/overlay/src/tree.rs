//! A member's position in the tree: root, knob, parent, children and delays.
//!
//! All parts of a membership read this state, and change it only through its methods. The methods
//! for heartbeats, child slots and capacity limits are in the submodules of those names.

mod avoided;
mod bound;
mod capacity;
mod edges;
mod feed;
mod heartbeat;
mod landmark_set;
mod sender_state;
mod senders;
mod slots;

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{Contact, NodeId, OverlayId, Time};
use opus_model::Bearings;

use self::{
    avoided::AvoidList,
    landmark_set::{LandmarkSet, bearing_key},
    sender_state::SenderState,
};
pub(crate) use self::{
    bound::{Vantage, bound_us, tolerant_bound_us},
    edges::{Child, Parent},
    feed::Feed,
    heartbeat::PathUpdate,
};
use crate::{
    Exploration, OverlayKind,
    local::Local,
    wire::{
        ALPHA_MILLI, Body, COVERED_MAX, HOPS_MAX, Leave, LeaveReason, Message, Rate, SLACK_US_MAX,
        TreePosition, UNBOUNDED,
    },
};

/// Number of initial measurements of the root whose minimum gives the direct delay. A single
/// measurement during congestion would make the delay bound too loose.
pub(crate) const DIRECT_SAMPLES: u8 = 3;

/// The state that all parts of a membership share.
#[derive(Debug)]
pub(crate) struct TreeState {
    overlay: OverlayId,
    root: Contact,
    /// The topology, with the current knob.
    kind: OverlayKind,
    epoch: u32,
    /// Direct RTT to the root.
    direct_us: Option<u32>,
    /// RTT to the root along the tree. An orphan keeps its last value.
    delay_us: u32,
    parent: Option<Parent>,
    /// Children and reservations, bounded by `limits`. Overflow: offers are refused as full.
    children: BTreeMap<NodeId, Child>,
    /// Number of parent switches. Wraps around.
    version: u32,
    /// Incremented whenever the path that is sent to the children changes.
    path_serial: u32,
    limits: ChildLimits,
    /// Present if the overlay limits the neighbours of its senders.
    senders: Option<SenderState>,
    delivery: Delivery,
    landmarks: LandmarkSet,
    /// Snapshot for ranking the view, taken when the view is pruned.
    vantage: Vantage,
}

/// What the member knows about the audience and its frames.
#[derive(Debug, Default)]
struct Delivery {
    /// Size of the overlay as counted by the root; 0 until known.
    members: u32,
    feed: Feed,
    avoided: AvoidList,
}

/// Limits on the children of a member; see [`crate::Capacity`].
#[derive(Debug)]
struct ChildLimits {
    /// Current maximum number of children.
    cap: u8,
    /// Maximum number of children without the owner's restrictions.
    cap_max: u8,
    /// Whether violators may use the extra slots of helpers.
    shares_extra_slots: bool,
    keep: u8,
    leaf: bool,
    exploration: Exploration,
    /// See [`crate::Command::Guests`].
    guests: BTreeSet<NodeId>,
    /// The time at which the number of children rose above `keep`.
    surplus_since: Option<Time>,
    /// The rate that the root announces.
    rate: Option<Rate>,
}

impl TreeState {
    /// Creates the state of a member without edges.
    pub(crate) fn new(
        local: &Local,
        overlay: OverlayId,
        root: Contact,
        kind: OverlayKind,
        cap: u8,
    ) -> Self {
        let is_root = root.id == local.id;
        let direct_us = if is_root { Some(0) } else { local.rtt(root.id) };
        let cap = cap.clamp(1, 64);
        Self {
            overlay,
            root,
            kind,
            epoch: u32::from(is_root),
            direct_us,
            delay_us: 0,
            parent: None,
            children: BTreeMap::new(),
            version: 0,
            path_serial: 1,
            limits: ChildLimits {
                cap,
                cap_max: cap,
                shares_extra_slots: is_root && !local.config.is_cap_strict,
                keep: u8::MAX,
                leaf: false,
                exploration: Exploration::Full,
                guests: BTreeSet::new(),
                surplus_since: None,
                rate: None,
            },
            senders: None,
            delivery: Delivery::default(),
            landmarks: LandmarkSet::default(),
            vantage: Vantage {
                direct_us,
                alpha_milli: alpha_milli(kind),
                bearings: Bearings::default(),
                jitter_us: local.jitter_us(),
            },
        }
    }

    /// Replaces the parent, and returns the previous one.
    pub(crate) fn attach(&mut self, parent: Parent) -> Option<NodeId> {
        self.version = self.version.wrapping_add(1);
        self.invalidate_path();
        self.parent.replace(parent).map(|old| old.contact.id)
    }

    /// Removes the parent, and returns its former ancestors, nearest first.
    pub(crate) fn detach(&mut self) -> Vec<Contact> {
        self.invalidate_path();
        let hops = self
            .parent
            .take()
            .into_iter()
            .flat_map(|parent| parent.path);
        hops.map(|hop| hop.contact).collect()
    }

    /// Replaces the root. If it is this node, the member leaves its parent and starts a new epoch.
    pub(crate) fn set_root(&mut self, local: &mut Local, root: Contact) {
        if std::mem::replace(&mut self.root, root).id == self.root.id {
            return;
        }
        if self.is_root(local) {
            if let Some(parent) = self.parent.take() {
                self.send_leave(local, parent.contact.id, LeaveReason::Moved, None);
            }
            self.direct_us = Some(0);
            self.delay_us = 0;
            self.epoch = self.epoch.wrapping_add(1);
            self.invalidate_path();
        } else {
            self.direct_us = local.rtt(self.root.id);
            if self.direct_us.is_none() && !self.spares_root(local) {
                local.measure(self.overlay, &self.root);
            }
        }
    }

    /// Sets the knob and its epoch.
    pub(crate) fn set_knob(&mut self, epoch: u32, milli: u32) {
        self.epoch = epoch;
        match &mut self.kind {
            OverlayKind::Last { alpha_milli } => *alpha_milli = milli,
            OverlayKind::Spanner { k_milli } => *k_milli = milli.min(*ALPHA_MILLI.end()),
        }
    }

    pub(crate) const fn set_members(&mut self, members: u32) {
        self.delivery.members = members;
    }

    pub(crate) fn set_landmarks(&mut self, contacts: Vec<Contact>) {
        self.landmarks = LandmarkSet::new(contacts);
    }

    /// Updates the direct delay. The minimum of the first [`DIRECT_SAMPLES`] samples counts. Later
    /// samples replace it, because the route may have changed.
    pub(crate) fn on_root_measured(&mut self, local: &Local, floor_us: u32) {
        let (samples, _) = local.rtts.samples(self.root.id);
        let is_initial = (2..=DIRECT_SAMPLES).contains(&samples);
        let before_us = self.direct_us.filter(|_| is_initial);
        self.direct_us = Some(before_us.map_or(floor_us, |before_us| before_us.min(floor_us)));
    }

    pub(crate) const fn on_parent_measured(&mut self, rtt_us: u32) {
        if let Some(parent) = &mut self.parent {
            parent.rtt_us = rtt_us;
        }
    }

    /// Recomputes the bearings, and takes a new snapshot for ranking the view.
    pub(crate) fn update_vantage(&mut self, local: &Local) {
        let root = self
            .direct_us
            .map(|direct_us| (bearing_key(self.root.id), direct_us));
        let landmarks = self.landmarks.contacts().iter().filter_map(|landmark| {
            let rtt_us = if landmark.id == local.id {
                Some(0)
            } else {
                local.rtts.get(landmark.id)
            };
            Some((bearing_key(landmark.id), rtt_us?))
        });
        self.vantage = Vantage {
            direct_us: self.direct_us,
            alpha_milli: self.alpha_milli(),
            bearings: Bearings::new(root.into_iter().chain(landmarks)),
            jitter_us: local.jitter_us(),
        };
    }

    /// Sends a message of this overlay.
    pub(crate) fn send(&self, local: &mut Local, to: NodeId, body: Body) {
        let message = Message {
            overlay: self.overlay,
            epoch: self.epoch,
            body,
        };
        local.send(to, message);
    }

    /// Notifies `to` that its edge is closed, if it is connected. `next` suggests a new parent.
    pub(crate) fn send_leave(
        &self,
        local: &mut Local,
        to: NodeId,
        why: LeaveReason,
        next: Option<Contact>,
    ) {
        if local.connections.connected(to) {
            let leave = Leave { why, to: next };
            self.send(local, to, Body::Leave(leave));
        }
    }

    /// Closes all edges, and refers the children to the parent.
    pub(crate) fn send_goodbyes(&self, local: &mut Local) {
        let next = self.parent.as_ref().map(|parent| parent.contact.clone());
        for &child in self.children.keys() {
            self.send_leave(local, child, LeaveReason::Goodbye, next.clone());
        }
        if let Some(parent) = next {
            self.send_leave(local, parent.id, LeaveReason::Goodbye, None);
        }
    }

    pub(crate) const fn overlay(&self) -> OverlayId {
        self.overlay
    }

    pub(crate) const fn root(&self) -> &Contact {
        &self.root
    }

    pub(crate) fn is_root(&self, local: &Local) -> bool {
        self.root.id == local.id
    }

    /// Whether this member is the root, or its chain of ancestors reaches the root.
    pub(crate) fn is_rooted(&self, local: &Local) -> bool {
        self.is_root(local) || self.parent.as_ref().is_some_and(|parent| parent.rooted)
    }

    pub(crate) const fn is_spanner(&self) -> bool {
        matches!(self.kind, OverlayKind::Spanner { .. }) && !self.limits_senders()
    }

    /// The knob in thousandths: alpha of a LAST, or k of a spanner.
    pub(crate) const fn knob_milli(&self) -> u32 {
        let (OverlayKind::Last { alpha_milli: milli } | OverlayKind::Spanner { k_milli: milli }) =
            self.kind;
        milli
    }

    /// The factor of the tree's delay bound, in thousandths.
    pub(crate) const fn alpha_milli(&self) -> u32 {
        if self.limits_senders() {
            self.knob_milli()
        } else {
            alpha_milli(self.kind)
        }
    }

    pub(crate) const fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(crate) const fn direct_us(&self) -> Option<u32> {
        self.direct_us
    }

    pub(crate) const fn delay_us(&self) -> u32 {
        self.delay_us
    }

    pub(crate) const fn version(&self) -> u32 {
        self.version
    }

    pub(crate) const fn path_serial(&self) -> u32 {
        self.path_serial
    }

    pub(crate) const fn members(&self) -> u32 {
        self.delivery.members
    }

    /// Whether this member leaves its root alone. If all homes of a town punched a hole to a root
    /// at home, they would overwhelm it and its relay. The node connects the first members instead.
    pub(crate) fn spares_root(&self, local: &Local) -> bool {
        local.hint.router().is_some() && local.needs_punch(&self.root) && self.direct_us.is_none()
    }

    pub(crate) const fn feed(&self) -> &Feed {
        &self.delivery.feed
    }

    pub(crate) const fn feed_mut(&mut self) -> &mut Feed {
        &mut self.delivery.feed
    }

    /// The rate of the frames in bytes per second, if the root has measured it.
    pub(crate) fn measured_rate(&self) -> Option<u32> {
        let rate = self.limits.rate.filter(|rate| rate.measured);
        rate.map(|rate| rate.bytes_per_s)
    }

    /// The number of members in this branch.
    pub(crate) fn branch_size(&self) -> u32 {
        let below = self.live_children().map(|(_, child)| child.sums.covered);
        below.fold(1, u32::saturating_add).min(COVERED_MAX)
    }

    pub(crate) const fn landmarks(&self) -> &LandmarkSet {
        &self.landmarks
    }

    pub(crate) const fn vantage(&self) -> &Vantage {
        &self.vantage
    }

    pub(crate) const fn parent(&self) -> Option<&Parent> {
        self.parent.as_ref()
    }

    pub(crate) fn parent_id(&self) -> Option<NodeId> {
        self.parent.as_ref().map(|parent| parent.contact.id)
    }

    pub(crate) fn grandparent(&self) -> Option<&Contact> {
        Some(&self.parent.as_ref()?.path.first()?.contact)
    }

    /// The ancestors, from the parent to the root.
    pub(crate) fn path(&self) -> impl Iterator<Item = NodeId> {
        self.parent.iter().flat_map(|parent| {
            std::iter::once(parent.contact.id).chain(parent.path.iter().map(|hop| hop.contact.id))
        })
    }

    pub(crate) fn has_ancestor(&self, id: NodeId) -> bool {
        self.path().any(|ancestor| ancestor == id)
    }

    /// Costs of the edges above the parent, nearest first.
    pub(crate) fn path_costs_us(&self) -> Vec<u32> {
        let Some(parent) = &self.parent else {
            return Vec::new();
        };
        let first = (parent.delay_us, parent.edge_us);
        let path = parent.path.iter().map(|hop| (hop.delay_us, hop.cost_us));
        let hops: Vec<_> = std::iter::once(first).chain(path).collect();
        hops.windows(2)
            .map(|pair| {
                let ((below_us, cost_us), (above_us, _)) = (pair[0], pair[1]);
                cost_us.unwrap_or_else(|| below_us.saturating_sub(above_us))
            })
            .collect()
    }

    /// This member's maximum tree delay; `None` until the root is measured.
    pub(crate) fn bound_us(&self) -> Option<u32> {
        Some(tolerant_bound_us(
            self.alpha_milli(),
            self.direct_us?,
            self.vantage.jitter_us,
        ))
    }

    /// Whether this member is over its delay bound. A child of the root never is, regardless of
    /// measurement noise.
    pub(crate) fn violates(&self) -> bool {
        let indirect = self
            .parent_id()
            .is_some_and(|parent| parent != self.root.id);
        indirect
            && self
                .bound_us()
                .is_some_and(|bound_us| self.delay_us > bound_us)
    }

    /// Extra delay that this member's branch tolerates.
    pub(crate) fn slack_us(&self, local: &Local) -> i64 {
        self.slack_without_us(local, None)
    }

    /// The slack without the branch of `child`. A slack from another epoch counts as at most 0,
    /// because the knob may have been lowered since.
    pub(crate) fn slack_without_us(&self, local: &Local, child: Option<NodeId>) -> i64 {
        let own = match self.bound_us() {
            _ if self.is_root(local) => SLACK_US_MAX,
            Some(bound_us) => i64::from(bound_us) - i64::from(self.delay_us),
            None => 0,
        };
        let others = self.children.iter().filter(|&(&id, _)| Some(id) != child);
        let below = others.map(|(_, child)| {
            if child.epoch == self.epoch {
                child.slack_us
            } else {
                child.slack_us.min(0)
            }
        });
        below.fold(own, i64::min)
    }

    /// This member's tree position, as reported to `to`.
    pub(crate) fn position(&self, local: &Local, to: NodeId) -> TreePosition {
        TreePosition {
            hint: local.hint.clone(),
            position: local.position,
            bearings: (!self.landmarks.is_empty()).then(|| self.vantage.bearings.clone()),
            direct_us: self.direct_us,
            delay_us: self.delay_us,
            rooted: self.is_rooted(local),
            slots: self.advertised_slots(local),
            version: self.version,
            path: self.path().take(HOPS_MAX).map(|id| id.folded()).collect(),
            price: local.prices.announced(to),
            cap: self.limited_cap(),
            leaf: self.limits.leaf,
            progress: self.feed().report(local.now),
        }
    }

    /// Makes the next heartbeats to the children carry the path again.
    const fn invalidate_path(&mut self) {
        self.path_serial = self.path_serial.wrapping_add(1);
    }

    #[cfg(test)]
    pub(crate) fn state_len(&self) -> usize {
        self.children.len() + self.path().count()
    }
}

/// The tree that underlies a spanner has no delay bound.
const fn alpha_milli(kind: OverlayKind) -> u32 {
    match kind {
        OverlayKind::Last { alpha_milli } => alpha_milli,
        OverlayKind::Spanner { .. } => UNBOUNDED,
    }
}
