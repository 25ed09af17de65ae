//! The state that all parts of the trader share.

use std::{collections::VecDeque, time::Duration};

use opus_core::{BoundedMap, Bucket, HybridMap, NodeId, Offence, Output, OverlayId, Time, Timers};

use super::{
    clock::SharedClock,
    command::Event,
    config::{self, Config},
    position::HierarchyPosition,
    terms::AppTerms,
    wire::{Message, OptimalityGap},
};
use crate::{Cell, Money};

/// Seven timers per node and two per hub level.
const TIMERS_MAX: usize = 7 + 2 * opus_core::LEVELS_MAX as usize;

/// Delay that batches simultaneous changes into one offer.
const OFFER_DELAY: Duration = Duration::from_millis(100);

/// Timers of the trader. The order of the variants breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Send supply and demand to the agent of the cell.
    Offer,
    /// A notice period ends or a lease expires.
    Leases,
    /// An epoch ends: leases are billed.
    Bill,
    /// A new agent starts trading even if some members have not reported their leases.
    Lead,
    /// Place the tenants on nodes.
    Place,
    /// Recompute marginal values after a change of demand.
    Value,
    /// Update the exchange with demand, supply and the prices of other cells.
    Round,
    /// The hub at this level sends price updates to its children.
    Board(u8),
    /// The hub at this level adds up the certificates that have arrived.
    Sum(u8),
}

/// The shared part of the trader. The methods of all other parts receive it.
#[derive(Debug)]
pub(super) struct TraderCtx {
    pub(super) config: Config,
    pub(super) me: NodeId,
    /// The time of the current input.
    pub(super) now: Time,
    pub(super) timers: Timers<Timer>,
    /// Drained after each input, so it holds the outputs of one input.
    pub(super) outputs: VecDeque<Output<Message, Event>>,
    /// The rate limit of each connected peer; at most `config::PEERS_MAX`.
    peers: HybridMap<NodeId, Bucket>,
    pub(super) position: HierarchyPosition,
    pub(super) apps: BoundedMap<OverlayId, AppTerms>,
    /// The ID and size of this node's cell. Like `price` and `gap`, it is computed by the agent and
    /// received by all other members.
    pub(super) cell: Option<(Cell, u32)>,
    /// The price of a slot in this cell.
    pub(super) price: Money,
    pub(super) gap: Option<OptimalityGap>,
    pub(super) clock: SharedClock,
}

impl TraderCtx {
    pub(super) fn new(config: Config, me: NodeId) -> Self {
        Self {
            me,
            now: Time::ZERO,
            timers: Timers::new(TIMERS_MAX),
            outputs: VecDeque::new(),
            peers: HybridMap::default(),
            position: HierarchyPosition::default(),
            apps: BoundedMap::new(config::APPS_MAX),
            cell: None,
            price: Money::ZERO,
            gap: None,
            clock: SharedClock::new(config.clock_ms),
            config,
        }
    }

    /// Registers a connected peer. Returns `false` if the peer limit is reached.
    pub(super) fn add_peer(&mut self, peer: NodeId) -> bool {
        let limit = Bucket::new(config::MESSAGES_PER_S, config::MESSAGES_BURST);
        if !self.is_connected(peer) && self.peers.len() < config::PEERS_MAX {
            self.peers.insert(peer, limit);
        }
        self.is_connected(peer)
    }

    pub(super) fn remove_peer(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Charges a message to the rate limit of its sender. Returns whether it may be handled.
    pub(super) fn admit(&mut self, from: NodeId, message: &Message) -> bool {
        let Some(limit) = self.peers.get_mut(&from) else {
            return false;
        };
        let admitted = limit.take_many(self.now, message.cost());
        if !admitted {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Flood));
        }
        admitted
    }

    pub(super) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Schedules an offer to the agent of the cell, if there is one.
    pub(super) fn schedule_offer(&mut self) {
        if self.position.agent.is_some() {
            self.timers
                .set_earliest(Timer::Offer, self.now + OFFER_DELAY);
        }
    }

    pub(super) fn is_on_demand(&self, app: OverlayId) -> bool {
        self.apps.get(&app).is_some_and(|terms| terms.is_on_demand)
    }

    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns whether `node` is connected or is this node itself.
    pub(super) fn can_reach(&self, node: NodeId) -> bool {
        node == self.me || self.is_connected(node)
    }

    /// Returns whether this node is the agent of a cell that `node` is a member of.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.position.members.binary_search(&node).is_ok()
    }

    pub(super) fn cell_id(&self) -> Option<Cell> {
        self.cell.map(|(cell, _)| cell)
    }

    /// The parent of this node's hub at `level`.
    pub(super) fn parent_hub(&self, level: u8) -> Option<NodeId> {
        let role = self
            .position
            .hub_roles
            .iter()
            .find(|role| role.level == level);
        role.and_then(|role| role.hub)
    }

    /// Returns whether this node receives the time from an agent above it.
    pub(super) fn has_time_source(&self) -> bool {
        let parents = self.position.hub_roles.iter().map(|role| role.hub);
        let above = [self.position.agent, self.position.hub];
        let mut above = above.into_iter().chain(parents).flatten();
        above.any(|agent| agent != self.me)
    }

    /// The shared clock, which defines rounds and epochs.
    pub(super) fn clock_ms(&self) -> u64 {
        self.clock.shared_ms(self.now)
    }

    pub(super) fn epoch_ms(&self) -> u64 {
        let rounds = u32::try_from(self.config.market.epoch_rounds).unwrap_or(u32::MAX);
        let epoch = self.config.market.round.saturating_mul(rounds);
        u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX).max(1)
    }

    /// The number of the current epoch, counted from 1 as in the exchange.
    pub(super) fn epoch(&self) -> u64 {
        self.clock_ms() / self.epoch_ms() + 1
    }

    pub(super) fn prefetch(&self) {
        self.timers.prefetch();
        self.peers.prefetch();
    }
}
