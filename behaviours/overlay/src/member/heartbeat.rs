//! Heartbeats on tree edges, and the detection of failed and starving parents.
//!
//! Heartbeats carry the knob, the delay, the path and the landmarks down the tree, and the slack
//! and the sums up. Changes on which other members base decisions are sent at once.

use std::time::Duration;

use opus_core::{Contact, NodeId};

use super::Member;
use crate::{
    AvoidReason, Event, FlowProgress, config,
    ctx::Ctx,
    local::{Local, Timer},
    search::ParentSearch,
    tree::PathUpdate,
    wire::{Down, HINTED_HOPS, Leave, LeaveReason, Pressure, SLACK_US_MAX, Up},
};

/// A slack that shrinks by at most a hundredth waits for the next regular heartbeat.
const SLACK_CHANGE_DIVISOR: i64 = 100;

impl Member {
    /// Closes silent edges, and sends a heartbeat on the others.
    pub(crate) fn on_heartbeat_timer(&mut self, local: &mut Local) {
        let now = local.now;
        let period = if self.schedule.is_early() {
            config::HEARTBEAT_EARLY
        } else {
            config::HEARTBEAT
        };
        let next = now + local.jittered(period);
        // The extra half interval absorbs jitter, so that two lost heartbeats never close an edge.
        let timeout = config::HEARTBEAT * (2 * config::MISSED_MAX + 1) / 2;
        // Wake up exactly at the parent's deadline, because the whole branch depends on it.
        let deadline = self
            .tree
            .parent()
            .map(|parent| parent.last_heartbeat + timeout);
        let next = deadline
            .filter(|&at| at > now)
            .map_or(next, |at| at.min(next));

        let cx = &mut Ctx::new(local, &mut self.tree);
        cx.set_timer(Timer::Heartbeat, next);
        self.switches.expire(cx);
        self.tree.drop_surplus(local);
        // Children get one more interval: a silent child only occupies a slot.
        self.tree
            .drop_silent_children(local, timeout + config::HEARTBEAT);
        if deadline.is_some_and(|at| at <= now) {
            self.measure_ancestors(local);
            self.orphan(local, None);
        }
        if self.tree.is_root(local) {
            self.tree.set_members(self.sums(local).covered);
            let cx = &Ctx::new(local, &mut self.tree);
            if let Some(landmarks) = self.discovery.choose_landmarks(cx) {
                self.adopt_landmarks(local, landmarks);
            }
        }

        self.send_up(local);
        let cx = &mut Ctx::new(local, &mut self.tree);
        self.failover.on_heartbeat_timer(cx, &mut self.discovery);
        self.crowding.restore_reserve(cx);
        cx.tree.send_down_all(cx.local);
        if let Some(spanner) = &mut self.spanner {
            spanner.on_heartbeat_timer(cx);
        }
    }

    /// Ancestors may have fallen silent together with the parent. Measured at once, they cost the
    /// search one wait instead of one each.
    fn measure_ancestors(&self, local: &mut Local) {
        for ancestor in self.tree.upper_ancestors().iter().take(HINTED_HOPS) {
            if ancestor.id != self.tree.root().id {
                local.measure_again(self.tree.overlay(), ancestor);
            }
        }
    }

    /// Handles a heartbeat from the parent.
    pub(crate) fn on_down(&mut self, local: &mut Local, from: NodeId, epoch: u32, mut down: Down) {
        if self.tree.parent_id() != Some(from) {
            if self.switches.target() != Some(from) {
                self.tree.send_leave(local, from, LeaveReason::NoEdge, None);
            }
            return;
        }
        let was_rooted = self.tree.is_rooted(local);
        if self.tree.update_parent(local.now, &down) {
            self.reconsider(local);
        }
        if !was_rooted && self.is_below_stranded_home(local) {
            self.tree.send_leave(local, from, LeaveReason::Moved, None);
            self.orphan(local, None);
            return;
        }

        if let Some(landmarks) = down.landmarks.take()
            && down.landmarks_serial != self.tree.landmarks().serial()
        {
            self.adopt_landmarks(local, landmarks);
        }
        let mut is_urgent = was_rooted != self.tree.is_rooted(local);
        match self
            .tree
            .update_path(local, down.path_serial, down.path.take())
        {
            PathUpdate::Unchanged => {}
            PathUpdate::Changed => {
                self.discovery
                    .on_path_changed(&Ctx::new(local, &mut self.tree));
                is_urgent = true;
            }
            PathUpdate::Invalid => {
                self.tree.send_leave(local, from, LeaveReason::Moved, None);
                self.orphan(local, None);
                return;
            }
        }
        is_urgent |= self.adopt_knob(local, epoch, down.alpha_milli);
        is_urgent |= self.update_delay(local);
        is_urgent |= self.tree.adopt_rate(local, down.rate);
        if is_urgent {
            self.tree.send_down_all(local);
        }
        self.tree.set_members(down.members);
        self.on_eviction(local, down.evicts);
        if down.pressure > Pressure::None {
            self.improve(local);
        }
    }

    /// Whether this public member hangs below a home without a path to the root. It may be the only
    /// parent that the home can reach, so it must search itself.
    fn is_below_stranded_home(&self, local: &Local) -> bool {
        // The home may have learnt of its router only after it took this child.
        let is_below_home = self.tree.parent().is_some_and(|parent| {
            parent.contact.is_behind_router()
                || self.discovery.contact(parent.contact.id).is_behind_router()
        });
        is_below_home && local.hint.router().is_none() && !self.tree.is_rooted(local)
    }

    /// Handles a heartbeat from a child.
    pub(crate) fn on_up(&mut self, local: &mut Local, from: NodeId, epoch: u32, up: &Up) {
        if self.tree.update_child(local.now, from, epoch, up) {
            self.send_up_if_tighter(local);
        } else {
            self.tree.send_leave(local, from, LeaveReason::NoEdge, None);
        }
    }

    /// Handles the notice that `from` has closed its edge.
    pub(crate) fn on_leave(&mut self, local: &mut Local, from: NodeId, leave: Leave) {
        let overlay = self.tree.overlay();
        if let Some(child) = self.tree.remove_child(from) {
            if leave.why == LeaveReason::Moved {
                self.reversals.on_child_moved(local.now, from, child.rtt_us);
                local.event(Event::ChildMoved {
                    overlay,
                    child: from,
                });
            }
        } else if self.tree.parent_id() == Some(from) {
            if leave.why == LeaveReason::Goodbye && from == self.tree.root().id {
                local.event(Event::RootLost { overlay });
            }
            self.orphan(local, leave.to);
        } else {
            self.on_target_lost(local, from);
        }
    }

    /// Handles the node's report that a flow has advanced.
    pub(crate) fn on_progress(
        &mut self,
        local: &mut Local,
        progress: FlowProgress,
        deadline: Option<Duration>,
    ) {
        let frames = progress
            .top
            .saturating_sub(self.tree.feed().top(progress.flow));
        self.tree.feed_mut().on_progress(local.now, progress);
        self.starvation.on_progress(local.now, frames, deadline);
        self.review_starvation(local);
    }

    /// Handles the node's report that `peer` has sent a forged frame.
    pub(crate) fn on_forged(&mut self, local: &mut Local, peer: NodeId) {
        // All paths lead to the root.
        if peer != self.tree.root().id {
            self.tree.avoid(local.now, peer, AvoidReason::Forged);
            self.review_starvation(local);
        }
    }

    /// Searches while the parent starves this member. The member stays until another accepts it.
    pub(crate) fn review_starvation(&mut self, local: &mut Local) {
        self.starvation
            .review(&mut Ctx::new(local, &mut self.tree), &mut self.discovery);
        let is_leaving = self
            .search
            .as_ref()
            .is_some_and(|it| it.starved_by().is_some());
        let Some(parent) = self.tree.parent_id() else {
            return;
        };
        if self.failover.is_parent_silent(&self.tree) {
            return;
        }
        let wants_to_leave =
            self.starvation.wants_to_leave(local.now) || self.tree.has_forged(local.now, parent);
        if wants_to_leave && !is_leaving {
            self.search = Some(self.urgent_search(local).starved(parent));
            self.abandon_switch(local);
            self.drive_search(local, ParentSearch::advance);
        } else if is_leaving && !wants_to_leave && !self.switches.is_pending() {
            self.stop_search(local);
        }
    }

    /// Starts the comparison afresh after a switch. `starved_by`: the previous parent, if it was
    /// left for that reason.
    pub(super) fn on_new_parent(&mut self, local: &Local, starved_by: Option<NodeId>) {
        // A forgery is no reason to suspect the member's own line.
        let starved_by = starved_by.filter(|&id| !self.tree.has_forged(local.now, id));
        if let Some(id) = starved_by {
            self.tree.avoid(local.now, id, AvoidReason::Starved);
        }
        self.tree.feed_mut().restart(local.now);
        self.starvation.on_attached(local.now, starved_by.is_some());
    }

    /// Recomputes the tree delay. Returns whether the children need the new value at once.
    pub(super) fn update_delay(&mut self, local: &mut Local) -> bool {
        let is_urgent = self.tree.update_delay();
        if !self.tree.violates() {
            self.drift.on_bound_met();
            self.schedule.reset_violation();
        } else if !self.schedule.has_violated() {
            self.schedule.hurry(&mut Ctx::new(local, &mut self.tree), 1);
        }
        is_urgent
    }

    /// Sends a heartbeat to the parent, if there is one.
    pub(super) fn send_up(&mut self, local: &mut Local) {
        let slack_us = self.tree.slack_us(local).clamp(-SLACK_US_MAX, SLACK_US_MAX);
        self.reported.slack_us = slack_us;
        self.reported.capacity = self.tree.capacity_report(local);
        if self.tree.parent().is_some() {
            let next_best_us = self.census.next_best_us(local, &self.tree);
            self.tree
                .send_up(local, slack_us, self.sums(local), next_best_us);
        }
    }

    /// Reports a reduced slack at once, before an ancestor spends the old amount.
    pub(super) fn send_up_if_tighter(&mut self, local: &mut Local) {
        let reported_us = self.reported.slack_us;
        if self.tree.slack_us(local) < reported_us - reported_us.abs() / SLACK_CHANGE_DIVISOR {
            self.send_up(local);
        }
    }

    fn adopt_landmarks(&mut self, local: &mut Local, landmarks: Vec<Contact>) {
        let cx = &mut Ctx::new(local, &mut self.tree);
        let is_first = !cx.tree.landmarks().is_chosen();
        self.discovery.adopt_landmarks(cx, landmarks);
        // The first landmarks improve all estimates, so exploration pays again. A replacement adds
        // little. A spanner starts to probe only after the early ticks, so it must not prolong
        // them.
        if is_first && self.spanner.is_none() {
            self.schedule.restart_early_ticks(cx);
        }
        self.tree.send_down_all(local);
    }
}
