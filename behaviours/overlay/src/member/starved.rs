//! Connects the detection of starvation to the parent search.

use std::time::Duration;

use opus_core::NodeId;

use super::Member;
use crate::{AvoidReason, FlowProgress, ctx::Ctx, local::Local, search::ParentSearch};

impl Member {
    /// Handles the node's report that a flow has advanced.
    pub(crate) fn on_progress(
        &mut self,
        local: &mut Local,
        progress: FlowProgress,
        deadline: Option<Duration>,
    ) {
        self.tree.feed_mut().on_progress(local.now, progress);
        self.starvation.on_progress(local.now, deadline);
        self.review_starvation(local);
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
        let wants_to_leave = self.starvation.wants_to_leave(local.now);
        if wants_to_leave && !is_leaving {
            self.search = Some(self.urgent_search(local).starved(parent));
            self.abandon_switch(local);
            self.drive_search(local, ParentSearch::advance);
        } else if is_leaving && !wants_to_leave && !self.switches.is_pending() {
            self.stop_search(local);
        }
    }

    /// Starts the comparison afresh after a switch. `starved_by`: the previous parent, if it was left
    /// for that reason.
    pub(super) fn on_new_parent(&mut self, local: &Local, starved_by: Option<NodeId>) {
        if let Some(id) = starved_by {
            self.tree.avoid(local.now, id, AvoidReason::Starved);
        }
        self.tree.feed_mut().restart(local.now);
        self.starvation.on_attached(local.now, starved_by.is_some());
    }
}
