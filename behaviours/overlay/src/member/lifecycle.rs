//! Joining and leaving, and changes of the root, the knob, prices, capacity and connections.

use opus_core::{Contact, NodeId};

use super::Member;
use crate::{
    Capacity, config,
    ctx::Ctx,
    drift::Drift,
    local::{Local, Timer},
    search::ParentSearch,
    spanner::Spanner,
    wire::{LeaveReason, Rate},
};

impl Member {
    /// Starts the timers and, except at the root, the search for a parent.
    pub(crate) fn start(&mut self, local: &mut Local) {
        let heartbeat = local.now + local.jittered(config::HEARTBEAT_EARLY);
        let tick = local.now + local.jittered(config::TICK_EARLY);
        let cx = &mut Ctx::new(local, &mut self.tree);
        cx.set_timer(Timer::Heartbeat, heartbeat);
        cx.set_timer(Timer::Tick, tick);
        if !self.tree.is_root(local) {
            self.orphan(local, None);
        }
    }

    /// Ends the membership, and notifies all neighbours.
    pub(crate) fn leave(mut self, local: &mut Local) {
        self.tree.send_goodbyes(local);
        if let Some(target) = self.switches.target() {
            self.tree
                .send_leave(local, target, LeaveReason::Goodbye, None);
        }
        if let Some(spanner) = &self.spanner {
            spanner.leave(&mut Ctx::new(local, &mut self.tree));
        }
    }

    /// Replaces the root. The new root leaves its parent, and the old root searches for one and
    /// brings its branch along.
    pub(crate) fn reroot(&mut self, local: &mut Local, root: Contact) {
        let (is_same, was_root) = (self.tree.root().id == root.id, self.tree.is_root(local));
        self.tree.set_root(local, root);
        if is_same {
            // The root has restarted. Orphans contact it now instead of waiting for their next
            // round.
            if self.search.is_some() && self.tree.parent().is_none() {
                self.orphan(local, None);
            }
            return;
        }
        if self.tree.is_root(local) {
            self.switches.cancel(&mut Ctx::new(local, &mut self.tree));
            self.stop_search(local);
            self.discovery.on_became_root();
            self.tree.send_down_all(local);
        } else if was_root || self.tree.parent().is_none() {
            self.orphan(local, None);
        } else {
            self.replace_silent_parent(local);
        }
        self.schedule
            .restart_early_ticks(&mut Ctx::new(local, &mut self.tree));
    }

    /// At the root: sets the knob and starts a new epoch.
    pub(crate) fn set_knob(&mut self, local: &mut Local, milli: u32) {
        self.apply_knob(local, self.tree.epoch().wrapping_add(1), milli);
        self.tree.send_down_all(local);
    }

    /// At the root: sets the rate that heartbeats carry.
    pub(crate) fn announce_rate(&mut self, local: &mut Local, rate: Option<Rate>) {
        self.tree.announce_rate(local, rate);
    }

    pub(crate) fn set_capacity(&mut self, local: &mut Local, capacity: Capacity) {
        self.tree.set_capacity(local, capacity);
        if self.tree.is_spanner() {
            let k_milli = self.tree.knob_milli();
            self.spanner
                .get_or_insert_with(|| Spanner::new(local, k_milli));
        } else if let Some(spanner) = self.spanner.take() {
            spanner.leave(&mut Ctx::new(local, &mut self.tree));
        }
        if self.tree.is_frugal() {
            self.schedule.cancel_early_ticks();
        }
        // With more capacity, an orphan may displace a member.
        if self.tree.parent().is_none() && self.tree.limited_cap() != Some(0) {
            self.drive_search(local, ParentSearch::wake);
        }
    }

    /// Sends this node's new prices to the children. Other members learn them by gossip.
    pub(crate) fn on_prices_changed(&mut self, local: &mut Local) {
        self.reconsider(local);
        self.tree.send_down_all(local);
    }

    /// Resumes a paused search when the root connects, because it may have just restarted.
    pub(crate) fn on_connected(&mut self, local: &mut Local, peer: NodeId) {
        if peer == self.tree.root().id {
            self.drive_search(local, ParentSearch::wake);
        }
    }

    /// Closes all edges to `peer` after a disconnect or a failed dial.
    pub(crate) fn on_disconnected(&mut self, local: &mut Local, peer: NodeId) {
        self.tree.remove_child(peer);
        self.failover.on_disconnected(peer);
        if let Some(spanner) = &mut self.spanner {
            spanner.on_disconnected(&mut Ctx::new(local, &mut self.tree), &self.discovery, peer);
        }
        self.on_target_lost(local, peer);
        if self.tree.parent_id() == Some(peer) {
            self.orphan(local, None);
        }
    }

    /// Removes an unreachable peer from the view and the pool.
    pub(crate) fn forget(&mut self, local: &mut Local, peer: NodeId) {
        self.discovery
            .forget(&mut Ctx::new(local, &mut self.tree), peer);
    }

    /// Adopts the parent's knob, and returns whether it has changed.
    ///
    /// The parent's value wins even with a lower epoch, because the root may have restarted.
    pub(super) fn adopt_knob(&mut self, local: &mut Local, epoch: u32, milli: u32) -> bool {
        let has_changed = (self.tree.epoch(), self.tree.knob_milli()) != (epoch, milli);
        if has_changed {
            self.apply_knob(local, epoch, milli);
        }
        has_changed
    }

    /// Brings the next tick forward and restores the gossip rate, after costs or bounds changed.
    pub(super) fn reconsider(&mut self, local: &mut Local) {
        self.schedule.reset_idle();
        self.schedule.hurry(&mut Ctx::new(local, &mut self.tree), 0);
    }

    /// In a LAST, only violators react at once, and no member explores again: its neighbours are
    /// the same under every knob. A spanner needs different edges, so its members do explore.
    fn apply_knob(&mut self, local: &mut Local, epoch: u32, milli: u32) {
        self.tree.set_knob(epoch, milli);
        self.schedule.reset_violation();
        if let Some(spanner) = &mut self.spanner {
            spanner.set_k(local.now, self.tree.knob_milli());
            self.drift.on_bound_met();
            self.discovery.on_spanner_knob_changed();
            self.schedule.reset_idle();
            self.schedule
                .restart_early_ticks(&mut Ctx::new(local, &mut self.tree));
        } else {
            self.drift = Drift::new();
            self.reversals.on_knob_changed(local);
            if self.tree.violates() {
                self.reconsider(local);
            }
        }
    }
}
