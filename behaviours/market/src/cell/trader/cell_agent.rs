//! Operations of a cell's agent, which connect its members to the exchange.

use std::time::Duration;

use opus_core::{Input, Machine, NodeId, Output, OverlayId};

use super::Trader;
use crate::{
    cell::{
        agent::OfferResult,
        command::Event,
        ctx::Timer,
        handover::Handover,
        position::HierarchyPosition,
        query,
        terms::AppTerms,
        wire::{CellMerge, MemberOffer, Message},
    },
    exchange::{self, Command, wire::Slots},
};

/// Delay that batches the placement of simultaneous trades.
const PLACEMENT_DELAY: Duration = Duration::from_millis(100);

impl Trader {
    /// Requests an offer from each member that has not sent one. Most members send it on their own
    /// when the agent changes, but they see no change if the agent lost its role only briefly.
    pub(super) fn request_offers(&mut self) {
        for member in self.agent.silent_members(&self.ctx) {
            self.send(member, Message::Gather);
        }
    }

    pub(super) fn on_offer(&mut self, from: NodeId, offer: &MemberOffer) {
        let joined = match self.agent.on_offer(&self.ctx, from, offer) {
            OfferResult::Deferred => return,
            OfferResult::Complete => return self.start_trading(),
            OfferResult::Joined(tenants) => Some(tenants),
            OfferResult::Updated => None,
        };
        self.update_supply();
        // A member that reports late, or comes from another cell, brings its tenants.
        for &(bidder, Slots(slots)) in joined.iter().flatten() {
            self.command_exchange(Command::Found { bidder, slots });
        }
        // A known member may have missed the cell's ID.
        if joined.is_some() || offer.cell.map(|(cell, _)| cell) != self.ctx.cell_id() {
            self.send_assignment(from);
        }
        let earliest = self.ctx.now + PLACEMENT_DELAY;
        self.valuation.schedule_update(&mut self.ctx, earliest);
    }

    /// Starts trading from the leases that the members reported.
    pub(super) fn start_trading(&mut self) {
        let Some(lead) = self.agent.start_trading(&mut self.ctx) else {
            return;
        };
        let cell = lead.cell;
        self.valuation.revalue_all();
        self.command_exchange(Command::Lead(lead));
        self.valuation
            .inherit_demand(&self.ctx, &self.exchange, cell);
        // The exchange needs supply and demand before it publishes its first price.
        self.on_round();
        self.renew_leases(true);
    }

    /// Gives up the agent role. `before` is the position in which this node had it.
    pub(super) fn resign(&mut self, before: &HierarchyPosition) {
        let handover = self
            .market()
            .and_then(|exchange| Handover::new(&self.ctx, before, exchange, &self.prices));
        self.agent.resign(&mut self.ctx, handover);
        self.valuation.resign();
        self.prices.resign();
        self.command_exchange(Command::Resign);
    }

    /// Removes departed members together with their slots and their demand.
    pub(super) fn on_members_changed(&mut self, before: &[NodeId]) {
        let departure = self.agent.remove_departed(&self.ctx, before);
        self.valuation.subtract_demand(&departure.demand);
        if !self.agent.is_trading() {
            return;
        }
        if !departure.keeps_id {
            self.agent.abandon_id(&mut self.ctx);
            return self.start_trading();
        }
        for (bidder, slots) in departure.slots {
            self.command_exchange(Command::Lost { bidder, slots });
        }
        self.update_supply();
    }

    /// Handles the announcement that a cell has merged into another, possibly this one.
    pub(super) fn on_merge(&mut self, from: NodeId, merge: CellMerge) {
        let (cell, successor) = (merge.cell, merge.into);
        // Only an agent that the hub listed may reassign slots. An introduction is not enough.
        if !self.agent.is_trading() || self.prices.vouched_agent(cell) != Some(from) {
            return;
        }
        self.replicas.replace_cell(cell, successor);
        self.valuation.invalidate();
        self.command_exchange(Command::Merged { cell, successor });
        self.schedule_placement();
    }

    pub(super) fn on_app(&mut self, app: OverlayId, terms: Option<Box<AppTerms>>) {
        let changed = match terms {
            // See `config::APPS_MAX` for the overflow policy.
            Some(terms) => self.ctx.apps.insert(app, *terms).is_ok(),
            None => self.ctx.apps.remove(&app).is_some(),
        };
        self.member.recount_declarations(&mut self.ctx);
        if changed && self.agent.has_role() {
            // The exchange needs the application's limit before its first bid.
            self.update_supply();
            self.valuation.on_terms_changed(&self.ctx, app);
            self.record_demand();
            self.update_values();
        }
    }

    /// Answers a member's price query.
    pub(super) fn on_query(&mut self, from: NodeId, id: u64, app: OverlayId) {
        if !self.ctx.is_member(from) {
            return;
        }
        let offers = self.market().and_then(|exchange| {
            query::offers(
                &self.ctx,
                exchange,
                &self.prices,
                &self.valuation,
                &self.replicas,
                app,
                // The quote for a spec that is not deployed yet ignores the filters.
                !self.ctx.apps.contains_key(&app) || self.agent.placement()?.serves(app),
            )
        });
        let offers = offers.map(Box::new);
        self.send(from, Message::AskReply { id, offers });
    }

    /// Updates the exchange with the prices of other cells and with local supply and demand.
    pub(super) fn on_round(&mut self) {
        if !self.agent.is_trading() {
            return;
        }
        let next = self.ctx.now + self.ctx.config.market.round;
        self.ctx.timers.set(Timer::Round, next);
        // A cell counts as alive while the hub lists it.
        let prices: Vec<_> = self.prices.listed().map(|listed| listed.price).collect();
        for price in prices {
            self.command_exchange(Command::Price(price));
        }
        self.update_supply();
        self.record_demand();
        if self.valuation.needs_update(&self.ctx) {
            self.update_values();
        }
        self.place_tenants(true);
        let first_price = self.agent.has_first_price(&self.ctx);
        if first_price || self.ctx.clock_ms() / 1_000 % 10 == 5 {
            self.renew_leases(first_price);
        }
    }

    fn update_supply(&mut self) {
        for command in self.agent.supply_changes(&self.ctx).into_iter().flatten() {
            self.command_exchange(command);
        }
    }

    pub(super) fn record_demand(&mut self) {
        if let Some(placement) = self.agent.trading_placement() {
            self.valuation.record_demand(&self.ctx, placement.demand());
        }
    }

    /// Sends changed marginal values to the exchange.
    pub(super) fn update_values(&mut self) {
        if !self.agent.is_trading() {
            return;
        }
        let commands =
            self.valuation
                .update(&self.ctx, &self.exchange, &self.prices, &self.replicas);
        for command in commands {
            self.command_exchange(command);
        }
    }

    fn schedule_placement(&mut self) {
        if self.agent.is_trading() {
            let at = self.ctx.now + PLACEMENT_DELAY;
            self.ctx.timers.set_earliest(Timer::Place, at);
        }
    }

    /// Places the tenants on nodes and notifies the affected members. With `follow_demand`, slots
    /// may also move closer to their users.
    pub(super) fn place_tenants(&mut self, follow_demand: bool) {
        let (changed, lost) = self.agent.place(&self.ctx, &self.exchange, follow_demand);
        for node in changed {
            self.send_assignment(node);
        }
        // A slot that fits on no node is lost. Its region is notified and buys another.
        for (bidder, slots) in lost {
            self.command_exchange(Command::Lost { bidder, slots });
        }
    }

    /// Repeats the members' assignments once per epoch. `all` includes members without tenants.
    fn renew_leases(&mut self, all: bool) {
        self.request_offers();
        for node in self.agent.renewals(&mut self.ctx, all) {
            self.send_assignment(node);
        }
    }

    fn send_assignment(&mut self, node: NodeId) {
        if let Some(tenants) = self.agent.assignment(&self.ctx, node) {
            self.send(node, Message::Tenants(Box::new(tenants)));
        }
    }

    pub(super) fn command_exchange(&mut self, command: Command) {
        self.feed_exchange(Input::Command(command));
    }

    pub(super) fn feed_exchange(&mut self, input: Input<Command, exchange::Message>) {
        let is_message = matches!(input, Input::Received { .. });
        self.exchange.handle(self.ctx.now, input);
        self.drain_exchange();
        if is_message {
            self.schedule_placement();
        }
    }

    /// Forwards the outputs of the exchange.
    pub(super) fn drain_exchange(&mut self) {
        while let Some(output) = self.exchange.poll_output() {
            let output = match output {
                Output::Event(event) => {
                    self.on_exchange_event(&event);
                    continue;
                }
                Output::Send { to, message, lane } => {
                    if let Some(price) = self.prices.introduction_for(&self.ctx, to) {
                        self.send(to, Message::Introduce(price));
                    }
                    let message = Message::Trade(message);
                    Output::Send { to, message, lane }
                }
                Output::Dial(peer) => Output::Dial(peer),
                Output::Release(peer) => Output::Release(peer),
                Output::Penalise(peer, offence) => Output::Penalise(peer, offence),
            };
            self.ctx.outputs.push_back(output);
        }
    }

    fn on_exchange_event(&mut self, event: &exchange::Event) {
        match event {
            exchange::Event::Priced(price) => self.on_priced(price),
            exchange::Event::Moved(_) | exchange::Event::Traded { .. } => self.schedule_placement(),
            exchange::Event::Corrected { .. } => {
                // The slots may be in a cell that has no delay cost yet.
                self.valuation.invalidate();
                self.schedule_placement();
            }
            exchange::Event::Certified(certificate) => self.on_certified(certificate),
            &exchange::Event::Unserved { bidder, cell } => {
                self.valuation.on_unserved(&self.ctx, bidder.app, cell);
            }
            exchange::Event::Silent(cell) => {
                self.ctx
                    .event(Event::Diagnostic(format!("{cell:?} stopped responding")));
            }
            exchange::Event::Refused { id, reason } => {
                let text = format!("the exchange rejected the command for {id:x}: {reason}");
                self.ctx.event(Event::Diagnostic(text));
            }
        }
    }
}
