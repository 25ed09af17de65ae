//! Operations of a member that involve other parts: changes of position, assignments and the clock.

use opus_core::{NodeId, OverlayId};

use super::Trader;
use crate::cell::{
    command::Event,
    ctx::Timer,
    member::schedule_bill,
    position::HierarchyPosition,
    wire::{Message, Tenants},
};

impl Trader {
    /// Returns whether any application is on-demand. Its placement needs current coordinates.
    pub fn has_on_demand(&self) -> bool {
        self.ctx.apps.values().any(|terms| terms.is_on_demand)
    }

    pub(super) fn on_position(&mut self, position: HierarchyPosition) {
        self.valuation.invalidate();
        let before = std::mem::replace(&mut self.ctx.position, position);
        if self.ctx.position.agent != before.agent {
            self.member.on_agent_changed(&mut self.ctx);
        } else if let Some((_, size)) = &mut self.ctx.cell {
            *size = self.ctx.position.size;
        }
        if self.has_on_demand() && before.place.has_moved(self.ctx.position.place) {
            self.ctx.schedule_offer();
        }
        let is_agent = self.ctx.position.agent == Some(self.ctx.me);
        if !is_agent && self.agent.has_role() {
            self.resign(&before);
        } else if is_agent && !self.agent.has_role() {
            self.agent.take_role(&mut self.ctx, before.agent);
            self.request_offers();
        } else if self.ctx.position.members != before.members {
            self.on_members_changed(&before.members);
        }
        for (from, offer) in self.agent.take_early_offers(&self.ctx) {
            self.on_offer(from, &offer);
        }
        if self.ctx.position.hub != before.hub {
            self.prices.on_hub_changed();
            self.report_price();
        }
        if self.ctx.position.hub_roles != before.hub_roles {
            self.hubs.update_roles(&mut self.ctx);
        }
    }

    pub(super) fn send_offer(&mut self) {
        if let Some(agent) = self.ctx.position.agent {
            let offer = self.member.offer(&mut self.ctx, agent);
            self.send(agent, Message::Offer(Box::new(offer)));
        }
    }

    /// Handles the agent's assignment, which also carries the cell ID and the shared clock.
    pub(super) fn on_assignment(&mut self, agent: NodeId, tenants: &Tenants) {
        if self.member.is_draining() {
            return;
        }
        if agent != self.ctx.me {
            self.follow_clock(tenants.clock_ms);
        }
        self.ctx.cell = Some((tenants.cell, tenants.size));
        if let Some(handover) = self.agent.take_handover() {
            for (to, message) in handover.into_messages(agent, tenants.cell) {
                self.send(to, message);
            }
        }
        self.member.assign(&mut self.ctx, agent, tenants);
    }

    /// Queries the agent of the cell. The reply is [`Event::Offers`], unless the agent fails.
    pub(super) fn send_query(&mut self, id: u64, app: OverlayId) {
        match self
            .ctx
            .position
            .agent
            .filter(|&agent| self.ctx.can_reach(agent))
        {
            Some(agent) => {
                self.member.start_query(id);
                self.send(agent, Message::Ask { id, app: app.0 });
            }
            None => self.ctx.event(Event::Offers { id, offers: None }),
        }
    }

    /// Applies a correction of the system clock. `clock_ms` is its new value at time zero.
    pub(super) fn on_system_clock(&mut self, clock_ms: u64) {
        self.ctx.clock.correct_system(self.ctx.now, clock_ms);
        if !self.ctx.has_time_source() {
            self.follow_clock(self.ctx.clock.system_ms(self.ctx.now));
        }
        self.member.renumber_leases(&self.ctx);
    }

    /// Adjusts the shared clock, and after a jump restarts trading and billing.
    pub(super) fn follow_clock(&mut self, reported_ms: u64) {
        if !self.ctx.clock.follow(self.ctx.now, reported_ms) {
            return;
        }
        self.member.renumber_leases(&self.ctx);
        if self.agent.is_trading() {
            // Rounds counted by the old clock are meaningless, so restart from the leases.
            self.start_trading();
        }
        if self.ctx.timers.get(Timer::Bill).is_some() {
            schedule_bill(&mut self.ctx);
        }
    }
}
