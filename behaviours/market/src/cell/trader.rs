//! The trader's state machine, which dispatches inputs to its parts.

use opus_core::{Deadline, Input, Lane, Machine, NodeId, Offence, Output, OverlayId, Rng, Time};

use super::{
    agent::AgentRole,
    command::{Command, Event},
    config::Config,
    ctx::{Timer, TraderCtx},
    hubs::Hubs,
    member::MemberRole,
    prices::PriceList,
    replicas::ReplicaSets,
    valuation::Valuation,
    wire::{ListedCell, Message, OptimalityGap},
};
use crate::{
    Bidder, Cell, Money,
    exchange::{self, Market},
};

mod cell_agent;
mod cell_member;
mod price_flow;

/// The market's state machine on one node. See the [module documentation](super).
#[derive(Debug)]
pub struct Trader {
    ctx: TraderCtx,
    member: MemberRole,
    agent: AgentRole,
    /// Trades only while this node is the agent of its cell.
    exchange: Market,
    valuation: Valuation,
    replicas: ReplicaSets,
    prices: PriceList,
    hubs: Hubs,
}

impl Trader {
    /// Creates the trader of node `id`, which has no position in the hierarchy yet.
    pub fn new(config: Config, id: NodeId, rng: Rng) -> Self {
        Self {
            member: MemberRole::new(&config),
            agent: AgentRole::default(),
            exchange: Market::new(id, config.market.clone(), rng),
            valuation: Valuation::default(),
            replicas: ReplicaSets::default(),
            prices: PriceList::default(),
            hubs: Hubs::default(),
            ctx: TraderCtx::new(config, id),
        }
    }

    /// Returns the number of slots on offer and the number in use.
    pub fn slots(&self) -> (u32, u32) {
        let leases = self.member.leases();
        (leases.slots(), leases.taken())
    }

    /// The last known price of a slot in this cell, per second.
    pub const fn price(&self) -> Money {
        self.ctx.price
    }

    /// The last known optimality gap of the whole market.
    pub const fn optimality_gap(&self) -> Option<&OptimalityGap> {
        self.ctx.gap.as_ref()
    }

    /// The ID of this node's cell.
    pub fn cell(&self) -> Option<Cell> {
        self.ctx.cell_id()
    }

    /// Returns the last known number of nodes and of free slots in this cell.
    pub fn cell_capacity(&self) -> (u32, u32) {
        (
            self.ctx.cell.map_or(0, |(_, size)| size),
            self.member.cell_free(),
        )
    }

    /// The tenants of this node and their slots, excluding slots under notice.
    pub fn tenants(&self) -> impl Iterator<Item = (Bidder, u32)> {
        self.member
            .leases()
            .tenants()
            .map(|(bidder, slots)| (bidder, slots.0))
    }

    /// The tenants of this node and their slots, including slots under notice.
    pub fn running(&self) -> impl Iterator<Item = (Bidder, u32)> {
        self.member.leases().running()
    }

    /// The exchange, while this node trades as the agent of its cell.
    pub fn market(&self) -> Option<&Market> {
        self.agent.is_trading().then_some(&self.exchange)
    }

    /// The other cells that this node may trade with as agent.
    pub fn listed(&self) -> impl Iterator<Item = &ListedCell> {
        self.prices.listed()
    }

    /// Milliseconds by which the shared clock is ahead of the system's. `None` after a correction
    /// or suspend, until the agent above reports the time again.
    pub fn ahead_ms(&self) -> Option<i64> {
        self.ctx.clock.ahead_ms()
    }

    fn on_command(&mut self, command: Command) {
        let ctx = &mut self.ctx;
        match command {
            Command::Position(position) => self.on_position(*position),
            Command::Slots { slots, reserve } => self.member.set_supply(ctx, slots, reserve),
            Command::Serve(filter) => self.member.set_filter(ctx, filter),
            Command::App { app, terms } => self.on_app(app, terms),
            Command::Demand { app, slots } => self.member.set_demand(ctx, app, slots),
            Command::Declare { app, slots } => self.member.declare(ctx, app, slots),
            Command::Served(app, counts) => self.member.record_served(app, counts),
            Command::Ask { id, app } => self.send_query(id, app),
            Command::Close { epoch, head } => {
                if let Some(agent) = ctx.position.agent {
                    self.send(agent, Message::Close { epoch, head });
                }
            }
            Command::Clock(clock_ms) => self.on_system_clock(clock_ms),
            Command::Drain => self.member.drain(ctx),
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        let ctx = &mut self.ctx;
        if !message.is_plausible_from(from) {
            ctx.outputs
                .push_back(Output::Penalise(from, Offence::Forged));
            return;
        }
        let from_agent = ctx.position.agent == Some(from);
        match message {
            Message::Trade(message) => self.feed_exchange(Input::Received { from, message }),
            Message::Introduce(price) => {
                if self.agent.has_role() && self.prices.accept_introduction(ctx, &price) {
                    self.command_exchange(exchange::Command::Price(price));
                }
            }
            Message::Offer(offer) => self.on_offer(from, &offer),
            Message::Tenants(tenants) => {
                if from_agent {
                    self.on_assignment(from, &tenants);
                }
            }
            Message::Gather => {
                if from_agent {
                    ctx.schedule_offer();
                }
            }
            Message::Report(report) => {
                if let Some(level) = self.hubs.on_report(ctx, from, *report) {
                    self.sum_up(level);
                }
            }
            Message::Board(board) => self.on_board(from, &board),
            Message::Close { epoch, head } => {
                if let Some(seal) = self.agent.seal(ctx, from, epoch, head) {
                    self.send(from, Message::Sealed(Box::new(seal)));
                }
            }
            Message::Sealed(seal) => {
                if from_agent
                    && seal.agent == from
                    && seal.verify(&ctx.me, &ctx.config.network).is_ok()
                {
                    ctx.event(Event::Sealed(seal));
                }
            }
            Message::Merge(merge) => self.on_merge(from, merge),
            Message::Ask { id, app } => self.on_query(from, id, OverlayId(app)),
            Message::AskReply { id, offers } => {
                if from_agent && self.member.finish_query(id) {
                    ctx.event(Event::Offers { id, offers });
                }
            }
        }
    }

    fn on_connected(&mut self, peer: NodeId) {
        if !self.ctx.add_peer(peer) {
            return;
        }
        if self.ctx.position.agent == Some(peer) {
            self.ctx.schedule_offer();
        }
        self.hubs.on_connected(&mut self.ctx, peer);
        if self.ctx.position.hub == Some(peer) {
            self.prices.on_hub_connected();
            self.report_price();
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Offer => self.send_offer(),
            Timer::Leases => self.member.settle_leases(&mut self.ctx),
            Timer::Bill => self.member.bill(&mut self.ctx),
            Timer::Lead => self.start_trading(),
            Timer::Place => self.place_tenants(false),
            Timer::Value => {
                self.valuation.on_update_due(&self.ctx);
                self.record_demand();
                self.update_values();
            }
            Timer::Round => self.on_round(),
            Timer::Board(level) => {
                for (to, message) in self.hubs.take_updates(&self.ctx, level) {
                    self.send(to, message);
                }
            }
            Timer::Sum(level) => self.sum_up(level),
        }
    }

    /// Sends a message. A message to this node itself is handled immediately.
    fn send(&mut self, to: NodeId, message: Message) {
        if to == self.ctx.me {
            self.on_message(to, message);
        } else if self.ctx.is_connected(to) {
            let lane = Lane::Control;
            self.ctx
                .outputs
                .push_back(Output::Send { to, message, lane });
        }
    }

    /// Starts loading the tables that messages and timers need. This is depth 1 of
    /// [`opus_core::cache`].
    pub fn prefetch_tables(&self) {
        self.ctx.prefetch();
        self.exchange.prefetch();
    }
}

impl Machine for Trader {
    const PROTOCOL: &'static str = opus_core::protocol!("trader");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.ctx.now = now;
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Connected(peer) => {
                self.on_connected(peer);
                self.feed_exchange(Input::Connected(peer));
            }
            Input::Disconnected(peer) => {
                self.ctx.remove_peer(peer);
                self.feed_exchange(Input::Disconnected(peer));
            }
            Input::DialFailed(peer) => self.feed_exchange(Input::DialFailed(peer)),
            Input::Received { from, message } => {
                if self.ctx.admit(from, &message) {
                    self.on_message(from, message);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.poll_timeout().is_none_or(|deadline| deadline.at > now) {
            return;
        }
        self.ctx.now = now;
        // A timer of the trader may make a timer of the exchange due, and vice versa.
        loop {
            let trades = self.exchange.poll_timeout();
            if trades.is_some_and(|deadline| deadline.at <= now) {
                self.exchange.handle_timeout(now);
                self.drain_exchange();
            } else if let Some(timer) = self.ctx.timers.pop_due(now) {
                self.on_timer(timer);
            } else {
                return;
            }
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let own = self.ctx.timers.next(|timer| match timer {
            Timer::Offer => "offer",
            Timer::Leases => "leases",
            Timer::Bill => "bill",
            Timer::Lead => "lead",
            Timer::Place => "seat",
            Timer::Value => "value",
            Timer::Round => "round",
            Timer::Board(_) => "board",
            Timer::Sum(_) => "sum",
        });
        let deadlines = [own, self.exchange.poll_timeout()].into_iter().flatten();
        deadlines.min_by_key(|deadline| deadline.at)
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.ctx.outputs.pop_front()
    }
}

#[cfg(test)]
mod tests;
