//! An agent's price list: the price of its own cell, and the prices that its hub sends.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{FlatMap, NodeId};

use super::{
    config,
    ctx::TraderCtx,
    hub::apply_board,
    wire::{Board, ClusterReport, ListedCell},
};
use crate::{Cell, Money, exchange::wire::Price};

/// Maximum number of cells whose agents are remembered.
const VOUCHED_MAX: usize = 256;

/// The prices that the agent of a cell knows, and the state of their distribution.
#[derive(Debug, Default)]
pub(super) struct PriceList {
    /// The current price of this cell.
    own: Option<Price>,
    /// The price last reported to the hub.
    reported: Option<Price>,
    /// Whether the last sums reported to the hub were idle.
    reported_idle: bool,
    /// The other cells that the hub lists.
    listed: BTreeMap<Cell, ListedCell>,
    /// The agent that the hub last listed for each cell, including dissolved cells. At most
    /// [`VOUCHED_MAX`]. Overflow: only the currently listed cells are kept.
    vouched: FlatMap<Cell, NodeId>,
    /// An epoch, and the agents that this cell was introduced to in that epoch.
    introduced: (u64, BTreeSet<NodeId>),
    /// The agents that introduced themselves, with their cell and the epoch.
    introductions: BTreeMap<NodeId, (Cell, u64)>,
}

impl PriceList {
    pub(super) const fn set_own(&mut self, price: &Price) {
        self.own = Some(*price);
    }

    /// Forgets all prices when this node loses the agent role.
    pub(super) fn resign(&mut self) {
        self.listed.clear();
        self.vouched.clear();
        self.introduced.1.clear();
        (self.own, self.reported) = (None, None);
    }

    /// Forgets the list of the previous hub.
    pub(super) fn on_hub_changed(&mut self) {
        self.listed.clear();
        self.introduced.1.clear();
        self.on_hub_restarted();
    }

    /// Marks the price and the sums as unknown to the hub.
    pub(super) const fn on_hub_restarted(&mut self) {
        self.reported = None;
        self.reported_idle = false;
    }

    /// Marks the price as unknown to the hub, which may have missed the last report.
    pub(super) const fn on_hub_connected(&mut self) {
        self.reported = None;
    }

    /// Starts a report if this cell's price has changed significantly, and marks it as reported.
    pub(super) fn take_report(&mut self) -> Option<ClusterReport> {
        let price = self.own?;
        if self
            .reported
            .is_some_and(|before| !is_significant(&before, &price))
        {
            return None;
        }
        let is_new = self.reported.is_none() && self.listed.is_empty();
        self.reported = Some(price);
        Some(ClusterReport {
            is_new,
            ..ClusterReport::default()
        })
    }

    /// Records whether this epoch's sums are idle. Returns whether the previous ones were too.
    pub(super) const fn stays_idle(&mut self, is_idle: bool) -> bool {
        std::mem::replace(&mut self.reported_idle, is_idle) && is_idle
    }

    /// Applies a board of the hub. Returns whether a cell was added, removed or moved.
    pub(super) fn on_board(&mut self, board: &Board) -> bool {
        apply_board(&mut self.listed, board)
    }

    /// Remembers the agents that the hub lists in `board`.
    pub(super) fn record_agents(&mut self, board: &Board) {
        self.vouched.prefetch();
        for listed in &board.cells.0 {
            self.vouched.insert(listed.price.cell, listed.price.agent);
        }
        if self.vouched.len() > VOUCHED_MAX {
            self.vouched
                .retain(|cell, _| self.listed.contains_key(cell));
        }
    }

    /// Returns this cell's price if agent `to` needs it before a trade: once per epoch, and only if
    /// no hub sends it.
    pub(super) fn introduction_for(&mut self, ctx: &TraderCtx, to: NodeId) -> Option<Price> {
        let epoch = ctx.epoch();
        if self.introduced.0 != epoch {
            self.introduced = (epoch, BTreeSet::new());
        }
        let price = self.own.filter(|_| to != ctx.me)?;
        if !self.introduced.1.insert(to) {
            return None;
        }
        let is_sibling = self
            .listed()
            .any(|listed| listed.near && listed.price.agent == to);
        (!is_sibling).then_some(price)
    }

    /// Returns whether to accept an introduction. An agent may represent one cell per epoch, and no
    /// cell that the hub lists with another agent.
    pub(super) fn accept_introduction(&mut self, ctx: &TraderCtx, price: &Price) -> bool {
        let (agent, cell, epoch) = (price.agent, price.cell, ctx.epoch());
        if self
            .get(cell)
            .is_some_and(|listed| listed.price.agent != agent)
        {
            return false;
        }
        self.introductions.retain(|_, (_, at)| *at == epoch);
        let is_full = self.introductions.len() >= config::PEERS_MAX;
        let accepted = self
            .introductions
            .get(&agent)
            .map_or(!is_full, |&(of, _)| of == cell);
        if accepted {
            self.introductions.insert(agent, (cell, epoch));
        }
        accepted
    }

    pub(super) const fn own(&self) -> Option<&Price> {
        self.own.as_ref()
    }

    /// The price last reported to the hub.
    pub(super) const fn reported(&self) -> Option<Price> {
        self.reported
    }

    pub(super) fn get(&self, cell: Cell) -> Option<&ListedCell> {
        self.listed.get(&cell)
    }

    /// The listed cells, in ascending order.
    pub(super) fn listed(&self) -> impl Iterator<Item = &ListedCell> {
        self.listed.values()
    }

    /// The agent that the hub last listed for `cell`.
    pub(super) fn vouched_agent(&self, cell: Cell) -> Option<NodeId> {
        self.vouched.get(&cell).copied()
    }

    /// The cells for which the hub last listed `agent`.
    pub(super) fn vouched_cells(&self, agent: NodeId) -> Vec<Cell> {
        let cells = self.vouched.iter().filter(|&(_, &of)| of == agent);
        cells.map(|(&cell, _)| cell).collect()
    }
}

/// Returns whether a price change is worth reporting: an ask moved by 1%, the reserve changed, the
/// free slots doubled or halved, or a new certificate price differs from the reserve. Other agents
/// assume the reserve for a certificate price that they did not receive.
fn is_significant(before: &Price, now: &Price) -> bool {
    let moved = |old: Money, new: Money| (new - old).0.abs() > old.percent(1).0.max(100);
    let asks = before.quote.asks.0.into_iter().zip(now.quote.asks.0);
    let mut named = now.fixed.into_iter();
    let rates = (before.epoch, before.fixed) != (now.epoch, now.fixed)
        && named.any(|rate| rate <= Money::MOST && moved(now.quote.reserve, rate));
    let free = |price: &Price| price.quote.free.0.checked_ilog2();
    before.quote.reserve != now.quote.reserve
        || rates
        || free(before) != free(now)
        || asks.into_iter().any(|(a, b)| moved(a, b))
}
