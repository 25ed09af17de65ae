//! Builds heartbeats from the tree state, and applies received heartbeats to it.
//!
//! The path and the landmarks are large and rarely change. A parent repeats them only until the
//! child acknowledges their serial numbers.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};

use super::TreeState;
use crate::{
    local::Local,
    price,
    sums::BranchSums,
    wire::{Body, Down, HINTED_HOPS, HOPS_MAX, Heartbeat, Hop, LeaveReason, Pressure, Up},
};

/// A delay change of at most a hundredth waits for the next regular heartbeat.
const CHANGE_DIVISOR: u32 = 100;

/// Effect of a heartbeat on the path to the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathUpdate {
    Unchanged,
    Changed,
    /// The path contains this member, or is too long. The member must leave its parent.
    Invalid,
}

impl TreeState {
    /// Stores the parent's state and prices from `down`. Returns whether its link price changed.
    pub(crate) fn update_parent(&mut self, now: Time, down: &Down) -> bool {
        let Some(parent) = &mut self.parent else {
            return false;
        };
        parent.last_heartbeat = now;
        parent.rooted = down.rooted;
        parent.delay_us = down.delay_us;
        parent.version = down.version;
        parent.evicts = down.evicts;
        if down.pressure > Pressure::None {
            parent.pressure = down.pressure;
            parent.pressure_at = now;
        }
        let price = down.price.unwrap_or_default();
        let repriced = std::mem::replace(&mut parent.price, price) != price;
        if price::is_significant_change(parent.edge_us, down.edge_us) {
            parent.edge_us = down.edge_us;
            self.invalidate_path();
        }
        repriced
    }

    /// Stores the parent's path, if the heartbeat carried one. This is the last guard against
    /// loops.
    pub(crate) fn update_path(
        &mut self,
        local: &Local,
        serial: u32,
        path: Option<Vec<Hop>>,
    ) -> PathUpdate {
        let (Some(parent), Some(path)) = (&mut self.parent, path) else {
            return PathUpdate::Unchanged;
        };
        parent.path_serial = serial;
        if parent.path == path {
            return PathUpdate::Unchanged;
        }
        parent.path = path;
        if self.has_ancestor(local.id) || self.path().count() >= HOPS_MAX {
            return PathUpdate::Invalid;
        }
        self.invalidate_path();
        PathUpdate::Changed
    }

    /// Recomputes the tree delay. Returns whether the children need the new value at once.
    ///
    /// An increase is deducted from the children's slack until they report it again.
    pub(crate) fn update_delay(&mut self) -> bool {
        let Some(parent) = &self.parent else {
            return false;
        };
        let delay_us = parent.delay_us.saturating_add(parent.rtt_us);
        let rise_us = i64::from(delay_us) - i64::from(self.delay_us);
        if rise_us > 0 {
            for child in self.children.values_mut() {
                child.slack_us -= rise_us;
            }
        }
        let is_urgent = delay_us.abs_diff(self.delay_us) > self.delay_us / CHANGE_DIVISOR;
        self.delay_us = delay_us;
        is_urgent
    }

    /// Stores a child's heartbeat. Returns `false` if `from` is not a child.
    pub(crate) fn update_child(&mut self, now: Time, from: NodeId, epoch: u32, up: &Up) -> bool {
        let Some(child) = self.children.get_mut(&from) else {
            return false;
        };
        child.on_heartbeat(now, epoch, up);
        self.apply_demotion(now, from);
        true
    }

    /// Closes the edges to children that have been silent for `timeout`.
    pub(crate) fn drop_silent_children(&mut self, local: &mut Local, timeout: Duration) {
        let silent: Vec<NodeId> = self
            .children
            .iter()
            .filter_map(|(&id, child)| (child.last_heartbeat + timeout <= local.now).then_some(id))
            .collect();
        for id in silent {
            self.children.remove(&id);
            self.send_leave(local, id, LeaveReason::NoEdge, None);
        }
    }

    /// Asks `child` to find another parent.
    pub(crate) fn send_pressure(&mut self, local: &mut Local, child: NodeId, pressure: Pressure) {
        if let Some(child) = self.children.get_mut(&child) {
            child.requests = child.requests.saturating_add(1);
        }
        self.send_down(local, child, pressure);
    }

    /// Sends a heartbeat to every child.
    pub(crate) fn send_down_all(&self, local: &mut Local) {
        for (child, _) in self.live_children() {
            self.send_down(local, child, Pressure::None);
        }
    }

    /// Sends a heartbeat to one child.
    pub(crate) fn send_down(&self, local: &mut Local, child: NodeId, pressure: Pressure) {
        let mut down = self.down(local, child, pressure);
        match self.children.get(&child).and_then(|child| child.acked) {
            // Path and landmarks together might not fit into one message.
            Some(acked) if acked.path == self.path_serial => {
                down.landmarks = self.landmarks.update_for(acked.landmarks);
            }
            Some(_) | None => down.path = Some(self.hops()),
        }
        self.send(local, child, Body::Beat(Box::new(Heartbeat::Down(down))));
    }

    /// Sends a heartbeat to the parent, if there is one.
    pub(crate) fn send_up(
        &self,
        local: &mut Local,
        slack_us: i64,
        sums: BranchSums,
        next_best_us: Option<u32>,
    ) {
        let Some(parent) = &self.parent else {
            return;
        };
        let (cap, free_in_branch) = self.capacity_report(local);
        let slots = self.advertised_slots(local);
        let up = Up {
            slack_us,
            sums,
            next_best_us,
            path_serial: parent.path_serial,
            landmarks_serial: self.landmarks.serial(),
            slots,
            rtt_us: parent.rtt_us,
            direct_us: self.direct_us,
            position: local.position,
            version: self.version,
            cap,
            room: free_in_branch && slots == 0,
        };
        self.send(
            local,
            parent.contact.id,
            Body::Beat(Box::new(Heartbeat::Up(up))),
        );
    }

    /// The heartbeat that accepts a new child.
    pub(crate) fn first_down(&self, local: &Local, child: NodeId) -> Down {
        Down {
            path: Some(self.hops()),
            ..self.down(local, child, Pressure::None)
        }
    }

    /// A heartbeat for `child`, without path and landmarks.
    fn down(&self, local: &Local, child: NodeId, pressure: Pressure) -> Down {
        let evicts = self.children.get(&child).is_some_and(|child| child.evicted);
        // An evicted child also takes any known parent, even beyond its bound.
        let pressure = if evicts { Pressure::Leave } else { pressure };
        let edge_us = self.parent.as_ref().and_then(|parent| {
            Some(parent.cost_us(local)).filter(|&cost_us| cost_us != parent.rtt_us)
        });
        Down {
            alpha_milli: self.knob_milli(),
            delay_us: self.delay_us,
            version: self.version,
            rooted: self.is_rooted(local),
            pressure,
            members: self.members(),
            path_serial: self.path_serial,
            path: None,
            landmarks_serial: self.landmarks.serial(),
            landmarks: None,
            price: local.prices.announced(child),
            edge_us,
            rate: self.limits.rate,
            evicts,
        }
    }

    /// The ancestors above the parent, nearest first.
    pub(crate) fn upper_ancestors(&self) -> Vec<Contact> {
        let hops = self.parent.iter().flat_map(|parent| &parent.path);
        hops.map(|hop| hop.contact.clone()).collect()
    }

    /// The ancestors in the form that is sent to the children.
    fn hops(&self) -> Vec<Hop> {
        let Some(parent) = &self.parent else {
            return Vec::new();
        };
        let first = Hop {
            contact: parent.contact.clone(),
            delay_us: parent.delay_us,
            version: parent.version,
            cost_us: parent.edge_us,
        };
        let mut hops: Vec<Hop> = std::iter::once(first)
            .chain(parent.path.iter().cloned())
            .take(HOPS_MAX)
            .collect();
        for hop in hops.iter_mut().skip(HINTED_HOPS) {
            hop.contact = Contact::bare(hop.contact.id);
        }
        hops
    }
}
