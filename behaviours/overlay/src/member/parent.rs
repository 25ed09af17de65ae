//! Parent changes: connects the parent search and the switch protocol to the other parts.

use opus_core::{Contact, NodeId};
use rand::RngExt;

use super::Member;
use crate::{
    Event,
    ctx::Ctx,
    discovery::Discovery,
    local::{Local, Timer},
    reversal,
    search::{ParentSearch, SearchStep},
    switch::{self, PendingSwitch, SwitchOutcome, SwitchRequest},
    wire::{Down, LeaveReason, OfferKind, ParentOffer, Reason, SwitchClaim, SwitchReply},
};

impl Member {
    /// Handles a request to become the parent of `from`.
    pub(crate) fn on_offer(
        &mut self,
        local: &mut Local,
        from: NodeId,
        epoch: u32,
        offer: &ParentOffer,
    ) {
        let contact = Contact {
            id: from,
            hint: offer.hint.clone(),
        };
        // The pool supplies landmarks and probe targets. A leaf is of no use as either.
        if offer.cap != Some(0) {
            self.discovery.add_to_pool(local, &contact);
        }
        self.tree.on_starved_offer(local.now, from, offer);
        self.free_silent_slot(local, &contact, offer);
        let is_promised = self.crowding.is_promised_to_other(local.now, from);
        let cx = &mut Ctx::new(local, &mut self.tree);
        if let Err(reason) = self.switches.check_offer(cx, from, offer, is_promised) {
            if reason == Reason::Full && offer.kind == OfferKind::Violator {
                self.crowding.on_violator_refused(cx, from, offer);
            }
            switch::refuse_offer(cx, from, offer, reason);
        } else if self.switches.reserve(cx, contact, epoch, offer) {
            self.accept_child(local, from, offer.serial);
        }
    }

    pub(crate) fn on_claim(&mut self, local: &mut Local, from: NodeId, claim: &SwitchClaim) {
        self.switches
            .on_claim(&mut Ctx::new(local, &mut self.tree), from, claim);
    }

    pub(crate) fn on_switch_reply(
        &mut self,
        local: &mut Local,
        from: NodeId,
        epoch: u32,
        reply: SwitchReply,
    ) {
        let cx = &mut Ctx::new(local, &mut self.tree);
        match self.switches.on_reply(cx, from, reply) {
            Some(SwitchOutcome::Approved { child, serial }) => {
                self.accept_child(local, child, serial);
            }
            Some(SwitchOutcome::Accepted(switch, down)) => self.commit(local, switch, epoch, &down),
            Some(SwitchOutcome::Refused {
                target,
                reason,
                referrals,
                position,
            }) => {
                if let Some(position) = &position {
                    self.discovery.on_position(local, target, position);
                }
                for contact in referrals.iter().filter(|contact| contact.id != local.id) {
                    self.discovery.remember(local.now, contact);
                }
                if let Some(search) = &mut self.search {
                    let is_limited = position.is_some_and(|position| position.cap.is_some());
                    search.add_referrals(&referrals, is_limited && reason == Reason::Full);
                }
                self.on_refused(local, target, reason);
            }
            None => {}
        }
    }

    pub(crate) fn on_switch_timeout(&mut self, local: &mut Local) {
        let Some(target) = self.switches.cancel(&mut Ctx::new(local, &mut self.tree)) else {
            return;
        };
        self.tree
            .send_leave(local, target, LeaveReason::Moved, None);
        if self.tree.parent().is_some() && self.search.is_none() {
            self.on_refused(local, target, Reason::Busy);
        } else {
            // The target may have failed together with the parent, so do not retry it.
            self.drive_search(local, ParentSearch::advance);
        }
    }

    pub(crate) fn on_search_timer(&mut self, local: &mut Local) {
        self.drive_search(local, ParentSearch::on_timer);
    }

    /// Adds members that the node has introduced. An idle search tries them at once.
    pub(crate) fn on_introduced(&mut self, local: &mut Local, contacts: &[Contact], near: bool) {
        self.discovery.on_introduced(local, contacts, near);
        self.drive_search(local, |search, cx, known| {
            search.on_introduced(cx, known, contacts)
        });
    }

    /// Makes `parent`, which has reserved a slot for this member, the search's next candidate.
    pub(crate) fn on_slot_reserved(&mut self, local: &mut Local, parent: Contact) {
        let Some(search) = &mut self.search else {
            return;
        };
        local.rtts.mark_reachable(parent.id);
        self.discovery.remember(local.now, &parent);
        search.try_next(parent);
        self.drive_search(local, ParentSearch::advance);
    }

    /// Takes up a member whose measurement has failed, because its hole was not yet punched.
    pub(crate) fn on_punched(&mut self, local: &mut Local, contact: Contact) {
        self.discovery.remember(local.now, &contact);
        local.measure(self.tree.overlay(), &contact);
        self.on_slot_reserved(local, contact);
    }

    pub(crate) fn set_guests(&mut self, guests: Vec<NodeId>) {
        self.tree.set_guests(guests);
    }

    /// Handles the node's report that `peer` has fallen silent, or is alive.
    pub(crate) fn on_liveness(&mut self, local: &mut Local, peer: NodeId, is_silent: bool) {
        let was_silent = self.failover.is_parent_silent(&self.tree);
        self.failover.on_liveness(&self.tree, peer, is_silent);
        match (was_silent, self.failover.is_parent_silent(&self.tree)) {
            (false, true) => self.replace_silent_parent(local),
            (true, false) => self.stop_search(local),
            (false, false) | (true, true) => {}
        }
    }

    /// Starts a search if the parent is silent. The member stays until another parent accepts it. A
    /// silent root is not replaced, because all paths lead to it.
    pub(super) fn replace_silent_parent(&mut self, local: &mut Local) {
        let is_root = self.tree.parent_id() == Some(self.tree.root().id);
        if self.failover.is_parent_silent(&self.tree) && !is_root {
            self.search = Some(self.urgent_search(local));
            self.abandon_switch(local);
            self.drive_search(local, ParentSearch::advance);
        }
    }

    /// A search that avoids the parent's branch, and starts with the connected candidates.
    pub(super) fn urgent_search(&self, local: &Local) -> ParentSearch {
        let root = self.tree.root().clone();
        let search = ParentSearch::for_orphan(None, self.tree.upper_ancestors(), root);
        let first = self.failover.candidates(&self.tree);
        search.urgent(local.now, self.tree.parent_id(), first)
    }

    /// Drops the parent, if there is one, and starts a search that tries `suggested` first.
    pub(super) fn orphan(&mut self, local: &mut Local, suggested: Option<Contact>) {
        let root = self.tree.root().clone();
        let parent = self.tree.parent_id().filter(|_| self.tree.limits_senders());
        // Without the root, no other member can help.
        let is_urgent = parent.is_some_and(|id| id != root.id || suggested.is_some());
        let failed = parent.filter(|&id| !local.connections.connected(id));
        let backups = self.failover.candidates(&self.tree);
        let first = suggested.iter().cloned().chain(backups).collect();
        let mut search = ParentSearch::for_orphan(suggested, self.tree.detach(), root);
        if is_urgent {
            search = search.urgent(local.now, failed, first);
            self.abandon_switch(local);
        }
        self.search = Some(search);
        let overlay = self.tree.overlay();
        local.event(Event::Unattached { overlay });
        self.schedule
            .restart_early_ticks(&mut Ctx::new(local, &mut self.tree));
        self.drive_search(local, ParentSearch::advance);
    }

    /// Searches while the parent evicts this member. The member stays until another parent accepts
    /// it.
    pub(super) fn on_eviction(&mut self, local: &mut Local, evicts: bool) {
        let Some(parent) = self.tree.parent() else {
            return;
        };
        if evicts && self.search.is_none() {
            let root = self.tree.root().clone();
            self.search = Some(ParentSearch::for_evicted(parent.contact.clone(), root));
            self.drive_search(local, ParentSearch::advance);
        } else if !evicts
            && self
                .search
                .as_ref()
                .is_some_and(|it| it.starved_by().is_none())
            && !self.failover.is_parent_silent(&self.tree)
        {
            self.stop_search(local);
        }
    }

    /// Abandons the pending switch if its target is `peer`, which has left or disconnected.
    pub(super) fn on_target_lost(&mut self, local: &mut Local, peer: NodeId) {
        if self.switches.target() == Some(peer) {
            self.switches.cancel(&mut Ctx::new(local, &mut self.tree));
            self.on_refused(local, peer, Reason::NotMember);
        }
    }

    /// Passes an event to the search and carries out its next step. A pending switch suspends the
    /// search until the reply arrives.
    pub(super) fn drive_search(
        &mut self,
        local: &mut Local,
        event: impl FnOnce(&mut ParentSearch, &mut Ctx<'_>, &Discovery) -> Option<SearchStep>,
    ) {
        let Some(search) = self.search.as_mut().filter(|_| !self.switches.is_pending()) else {
            return;
        };
        match event(
            search,
            &mut Ctx::new(local, &mut self.tree),
            &self.discovery,
        ) {
            Some(SearchStep::Measuring(contact)) => self.discovery.remember(local.now, &contact),
            Some(SearchStep::Offer(contact)) => {
                self.discovery.remember(local.now, &contact);
                self.offer(
                    local,
                    SwitchRequest::new(contact.id, OfferKind::Orphan, None),
                );
            }
            None => {}
        }
    }

    pub(super) fn stop_search(&mut self, local: &mut Local) {
        self.search = None;
        local.timers.clear(Timer::Search(self.tree.overlay()));
    }

    pub(super) fn offer(&mut self, local: &mut Local, request: SwitchRequest) {
        let cx = &mut Ctx::new(local, &mut self.tree);
        self.switches.offer(cx, request, self.search.as_ref());
    }

    /// Drops a silent child if the sender of an urgent offer needs its slot. If the child
    /// recovers, it can attach below that sender.
    fn free_silent_slot(&mut self, local: &mut Local, contact: &Contact, offer: &ParentOffer) {
        let from = contact.id;
        let is_possible = self.tree.is_rooted(local)
            && ![Some(from), offer.failed]
                .into_iter()
                .flatten()
                .any(|id| self.tree.has_ancestor(id));
        if offer.urgent
            && is_possible
            && self.tree.child(from).is_none()
            && self.tree.free_slots(false) == 0
            && let Some(child) = self.failover.silent_child(&self.tree)
        {
            self.tree.remove_child(child);
            self.tree
                .send_leave(local, child, LeaveReason::NoEdge, Some(contact.clone()));
        }
    }

    /// Gives up the pending switch, whose claim may never return.
    pub(super) fn abandon_switch(&mut self, local: &mut Local) {
        if let Some(target) = self.switches.cancel(&mut Ctx::new(local, &mut self.tree)) {
            self.tree
                .send_leave(local, target, LeaveReason::Moved, None);
        }
    }

    fn accept_child(&mut self, local: &mut Local, child: NodeId, serial: u32) {
        if switch::accept_offer(&mut Ctx::new(local, &mut self.tree), child, serial) {
            self.crowding.on_child_accepted(child);
            self.send_up_if_tighter(local);
        }
    }

    /// Completes the member's own switch with the new parent's first heartbeat.
    fn commit(&mut self, local: &mut Local, switch: PendingSwitch, epoch: u32, down: &Down) {
        let cx = &mut Ctx::new(local, &mut self.tree);
        let contact = self.discovery.contact(switch.target());
        let is_starved = self
            .search
            .as_ref()
            .is_some_and(|it| it.starved_by().is_some());
        if let Some(old) = cx.tree.parent() {
            self.discovery.on_parent_left(old.contact.id, old.price);
        }
        let (old_parent, followers) = switch.commit(cx, contact, down);
        self.discovery.on_path_changed(cx);
        self.on_new_parent(local, old_parent.filter(|_| is_starved));
        self.stop_search(local);
        self.schedule.reset_idle();
        self.adopt_knob(local, epoch, down.alpha_milli);
        self.tree.adopt_rate(local, down.rate);
        self.update_delay(local);
        self.send_up(local);
        self.tree.send_down_all(local);
        if let Some(old) = old_parent {
            reversal::on_committed(&mut Ctx::new(local, &mut self.tree), old, followers);
        }
    }

    /// Backs off from a member that has refused an offer, and continues the search if there is one.
    fn on_refused(&mut self, local: &mut Local, target: NodeId, reason: Reason) {
        let tick = self.schedule.period(&Ctx::new(local, &mut self.tree));
        let ticks_milli = match reason {
            Reason::Full if self.tree.violates() => 1_000,
            Reason::Stale => 0,
            Reason::Busy => local.rng.random_range(500..=2_000),
            Reason::Full | Reason::NoRoot => 3_000,
            Reason::Loop | Reason::NotMember => 6_000,
            Reason::Depth => 12_000,
        };
        self.discovery
            .defer_offers(local.now, target, tick * ticks_milli / 1_000);
        self.drive_search(local, |search, cx, known| {
            search.on_refused(cx, known, target, reason)
        });
    }
}
