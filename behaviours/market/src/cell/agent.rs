//! The agent of a cell: sells the slots of its members and places the buyers on nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{NodeId, OverlayId, pack::Few};

use super::{
    clock::CLOCK_OFF_MS,
    ctx::{Timer, TraderCtx},
    handover::Handover,
    placement::{Distances, Placement, Supply, keeps_id},
    wire::{MemberOffer, Tenants, narrow},
};
use crate::{
    Bidder, Cell, Money,
    exchange::{
        self, Lead, Limit, Market,
        wire::{COUNT_MAX, Slots},
    },
    ledger::{Head, Seal, Signer},
};

/// Time that a new agent waits for its members to report their leases. A member that reports later
/// adds its slots then, and its leases continue in the meantime.
const GATHER: Duration = Duration::from_secs(3);

/// Buffered offers from nodes that are not known as members yet. Overflow: the offer is dropped,
/// and the node repeats it within an epoch.
const EARLY_MAX: usize = 64;

/// The agent role of a cell.
#[derive(Debug, Default)]
pub(super) struct AgentRole {
    /// The members and their tenants. `Some` while this node is the agent.
    placement: Option<Placement>,
    /// Whether the exchange runs. A new agent first collects the offers of its members.
    is_trading: bool,
    /// Offers from nodes that are not known as members yet.
    early_offers: BTreeMap<NodeId, MemberOffer>,
    /// The previous agent, which may have crashed and is not waited for.
    predecessor: Option<NodeId>,
    /// Kept after a merge until the successor's ID is known.
    handover: Option<Handover>,
    /// The price last sent to all members; zero until they have one.
    announced_price: Money,
    /// The supply and the limits last reported to the exchange.
    supplied: Option<(Supply, BTreeMap<OverlayId, Limit>)>,
}

/// The effect of a member's offer.
#[derive(Debug)]
pub(super) enum OfferResult {
    /// No further action is needed yet.
    Deferred,
    /// All members have reported, so trading can start.
    Complete,
    /// A new member of the trading cell brings these tenants.
    Joined(Vec<(Bidder, Slots)>),
    /// A known member of the trading cell updated its offer.
    Updated,
}

/// The slots and demand that left the cell with some members.
#[derive(Debug, Default)]
pub(super) struct Departure {
    pub(super) slots: BTreeMap<Bidder, u32>,
    pub(super) demand: BTreeMap<u64, f64>,
    /// Whether enough members remain to keep the cell ID.
    pub(super) keeps_id: bool,
}

impl AgentRole {
    /// Takes the role and starts collecting offers.
    pub(super) fn take_role(&mut self, ctx: &mut TraderCtx, predecessor: Option<NodeId>) {
        self.placement = Some(Placement::default());
        self.predecessor = predecessor;
        ctx.timers.set(Timer::Lead, ctx.now + GATHER);
    }

    /// Gives up the role. `handover` is set if the cell merged into another.
    pub(super) fn resign(&mut self, ctx: &mut TraderCtx, handover: Option<Handover>) {
        self.placement = None;
        self.is_trading = false;
        self.handover = handover;
        self.early_offers.clear();
        for timer in [Timer::Lead, Timer::Place, Timer::Value, Timer::Round] {
            ctx.timers.clear(timer);
        }
    }

    pub(super) const fn take_handover(&mut self) -> Option<Handover> {
        self.handover.take()
    }

    pub(super) fn on_offer(
        &mut self,
        ctx: &TraderCtx,
        from: NodeId,
        offer: &MemberOffer,
    ) -> OfferResult {
        if !ctx.is_member(from) {
            // The offer may arrive before the membership update.
            if self.early_offers.len() < EARLY_MAX || self.early_offers.contains_key(&from) {
                self.early_offers.insert(from, offer.clone());
            }
            return OfferResult::Deferred;
        }
        let Some(placement) = &mut self.placement else {
            return OfferResult::Deferred;
        };
        let is_new = !placement.knows(from);
        placement.on_offer(from, offer);
        if !self.is_trading {
            let is_done =
                |&member: &NodeId| placement.knows(member) || Some(member) == self.predecessor;
            return if ctx.position.members.iter().all(is_done) {
                OfferResult::Complete
            } else {
                OfferResult::Deferred
            };
        }
        if !is_new {
            return OfferResult::Updated;
        }
        if let Some(cell) = ctx.cell_id() {
            placement.adopt(from, cell);
        }
        OfferResult::Joined(placement.tenants(from))
    }

    /// Removes the buffered offers of nodes that have become members.
    pub(super) fn take_early_offers(&mut self, ctx: &TraderCtx) -> BTreeMap<NodeId, MemberOffer> {
        let offers = std::mem::take(&mut self.early_offers).into_iter();
        let (of_members, others) = offers.partition(|&(node, _)| ctx.is_member(node));
        self.early_offers = others;
        of_members
    }

    /// Removes the nodes in `before` that are no longer members.
    pub(super) fn remove_departed(&mut self, ctx: &TraderCtx, before: &[NodeId]) -> Departure {
        let mut departure = Departure::default();
        let Some(placement) = &mut self.placement else {
            return departure;
        };
        let departed = before.iter().copied().filter(|&node| !ctx.is_member(node));
        let departed: Vec<_> = departed.collect();
        // A member that never sent an offer may have crashed before this node became agent.
        let known = |nodes: &[NodeId]| {
            let known = nodes.iter().filter(|&&node| placement.knows(node));
            u32::try_from(known.count()).unwrap_or(u32::MAX)
        };
        departure.keeps_id = keeps_id(known(before) - known(&departed), known(before));
        for node in departed {
            let (tenants, demand) = placement.remove(node);
            for (bidder, slots) in tenants {
                *departure.slots.entry(bidder).or_default() += slots;
            }
            for (app, slots) in demand {
                *departure.demand.entry(app).or_default() += slots;
            }
        }
        departure
    }

    /// Gives up the cell ID after a split. The departed members form a cell too, and may keep it.
    pub(super) fn abandon_id(&mut self, ctx: &mut TraderCtx) {
        ctx.cell = None;
        if let Some(placement) = &mut self.placement {
            placement.invalidate_id();
        }
    }

    /// Chooses the cell ID and returns the exchange's initial state, from the leases that the
    /// members reported. Returns `None` if this node is not the agent of a cell.
    pub(super) fn start_trading(&mut self, ctx: &mut TraderCtx) -> Option<Lead> {
        ctx.timers.clear(Timer::Lead);
        let (placement, cluster) = (self.placement.as_mut()?, ctx.position.cell?);
        let clock_ms = ctx.clock_ms();
        let inherited = placement.inherited_id(ctx.cell_id());
        let cell = inherited.unwrap_or_else(|| new_cell_id(cluster.id, clock_ms));
        ctx.cell = Some((cell, placement.adopt_all(cell)));
        placement.settle(None);
        self.is_trading = true;
        // The exchange restarts without slots.
        self.supplied = None;

        let book: Vec<_> = placement.book().into_iter().collect();
        // No holdings in other cells need recovery if the cell is new or has no neighbours.
        let knows_holdings = inherited.is_none() || ctx.position.hub.is_none();
        let local = book.iter().filter(|(bidder, _)| bidder.home() == cell);
        let held = knows_holdings.then(|| {
            local
                .map(|&(bidder, slots)| (bidder, cell, slots))
                .collect()
        });
        Some(Lead {
            cell,
            clock_ms,
            book,
            held,
        })
    }

    /// Returns the commands that update the exchange's limits and supply, where these changed.
    pub(super) fn supply_changes(&mut self, ctx: &TraderCtx) -> [Option<exchange::Command>; 2] {
        let Some(placement) = self.trading_placement() else {
            return [None, None];
        };
        let supply = placement.supply(ctx.price);
        let limits = placement.limits(ctx.apps.keys());
        let (known, known_limits) = self.supplied.replace((supply, limits.clone())).unzip();
        let limits_changed = known_limits.unwrap_or_default() != limits;
        let slots = exchange::Command::Slots {
            slots: supply.slots.min(COUNT_MAX),
            reserve: supply.reserve,
        };
        [
            limits_changed.then_some(exchange::Command::Limits(limits)),
            (known != Some(supply)).then_some(slots),
        ]
    }

    /// Places the holders in the exchange's book on nodes. With `follow_demand`, slots may also
    /// move closer to their users.
    ///
    /// Returns the members whose tenants changed, and the slots that fit on no node.
    pub(super) fn place(
        &mut self,
        ctx: &TraderCtx,
        exchange: &Market,
        follow_demand: bool,
    ) -> (BTreeSet<NodeId>, Vec<(Bidder, u32)>) {
        let (mut changed, mut lost) = (BTreeSet::new(), Vec::new());
        let Some(placement) = self.placement.as_mut().filter(|_| self.is_trading) else {
            return (changed, lost);
        };
        let cost = |app| {
            ctx.apps
                .get(&OverlayId(app))
                .map_or(0.0, |terms| narrow(terms.delay_cost))
        };
        let distances = Distances {
            home: ctx.cell_id(),
            cost: &cost,
            is_on_demand: &|app| ctx.is_on_demand(app),
        };
        let version = exchange.book_changes();
        if !placement.is_settled(version) {
            let book = exchange.book().collect();
            changed = placement.place(&book, distances);
            lost = placement.unplaced(&book);
            placement.settle(lost.is_empty().then_some(version));
        }
        if follow_demand {
            changed.extend(placement.follow_demand(distances));
        }
        (changed, lost)
    }

    /// Returns the members that get their assignment again in this epoch, which renews their
    /// leases. Members without tenants receive the price once per minute, or now if `all` is set.
    pub(super) fn renewals(&mut self, ctx: &mut TraderCtx, all: bool) -> Vec<NodeId> {
        let all = all || ctx.epoch().is_multiple_of(6);
        if all {
            self.announced_price = ctx.price;
        }
        let Some(placement) = &mut self.placement else {
            return Vec::new();
        };
        if let Some((cell, size)) = &mut ctx.cell {
            *size = placement.adopt_all(*cell);
        }
        placement
            .nodes()
            .filter(|&node| all || !placement.tenants(node).is_empty())
            .collect()
    }

    /// The current assignment of a member's slots.
    pub(super) fn assignment(&self, ctx: &TraderCtx, node: NodeId) -> Option<Tenants> {
        let (placement, (cell, size)) = (self.placement.as_ref()?, ctx.cell?);
        Some(Tenants {
            cell,
            size,
            free: Slots(placement.free()),
            price: ctx.price,
            assigned: Few(placement.tenants(node)),
            verdict: ctx.gap,
            clock_ms: ctx.clock_ms(),
        })
    }

    /// Seals a member's ledger for an epoch, provided that it has just ended by the agent's clock.
    pub(super) fn seal(
        &self,
        ctx: &TraderCtx,
        member: NodeId,
        epoch: u64,
        head: Head,
    ) -> Option<Seal> {
        // Without this tolerance, a member whose clock is slightly ahead would always be too early.
        let soon = ctx.clock_ms().saturating_add(CLOCK_OFF_MS) / ctx.epoch_ms() + 1;
        let has_ended = [ctx.epoch(), soon].contains(&epoch.saturating_add(1));
        let secret = ctx.config.secret.as_ref()?;
        (self.is_trading && ctx.is_member(member) && has_ended)
            .then(|| Signer::new(secret, &ctx.config.network).seal(&member, epoch, head))
    }

    /// The members that have not sent an offer.
    pub(super) fn silent_members(&self, ctx: &TraderCtx) -> Vec<NodeId> {
        let is_known = |node| {
            self.placement()
                .is_some_and(|placement| placement.knows(node))
        };
        ctx.position
            .members
            .iter()
            .copied()
            .filter(|&node| !is_known(node))
            .collect()
    }

    /// Returns whether the cell has a price but the members have not received any yet.
    pub(super) fn has_first_price(&self, ctx: &TraderCtx) -> bool {
        self.announced_price == Money::ZERO && ctx.price > Money::ZERO
    }

    pub(super) const fn has_role(&self) -> bool {
        self.placement.is_some()
    }

    pub(super) const fn is_trading(&self) -> bool {
        self.is_trading
    }

    pub(super) const fn placement(&self) -> Option<&Placement> {
        self.placement.as_ref()
    }

    /// The placement, once trading has started.
    pub(super) fn trading_placement(&self) -> Option<&Placement> {
        self.placement().filter(|_| self.is_trading)
    }
}

/// Returns a cell ID that is unique with high probability. The cluster ID alone could repeat.
fn new_cell_id(cluster: u64, now_ms: u64) -> Cell {
    let salt = now_ms.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Cell(cluster ^ salt)
}
