//! Valuation: turns the demand of this region into marginal values for the exchange.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};
use opus_model::terms::Part;

use self::demand::{AppDemand, changed};
use super::{
    budget::budget_of,
    config,
    ctx::{Timer, TraderCtx},
    prices::PriceList,
    replicas::ReplicaSets,
    terms::{AppTerms, Costs},
    wire::DemandRange,
};
use crate::{
    Bidder, Cell, Money, Region,
    exchange::{self, Market, wire::Slots},
};

mod demand;

/// Time for which a cell that does not serve an application gets no bids for it.
const UNSERVED: Duration = Duration::from_secs(600);
/// The same for an on-demand service, which should reach a new volunteer within 30 s.
const UNSERVED_ON_DEMAND: Duration = Duration::from_secs(15);

/// Remembered combinations of application and cell. Overflow: further cells keep receiving useless
/// bids.
const UNSERVED_MAX: usize = 4_096;

/// Rounds after which marginal values are recomputed even without new input, because a reduced
/// floor share is only kept for a limited time.
const REFRESH_ROUNDS: u32 = 5;

/// The demand of this region, and the terms that turn it into marginal values.
#[derive(Debug, Default)]
pub(super) struct Valuation {
    /// The applications that this region bids for; at most `config::APPS_MAX`.
    apps: BTreeMap<OverlayId, AppDemand>,
    /// The last time at which offers of members triggered an update.
    offers_valued_at: Time,
    /// The time of the last update. `None` if its input may have changed since.
    updated_at: Option<Time>,
    /// Cells in which no node serves an application, and the time at which they reported that.
    unserved: BTreeMap<(OverlayId, Cell), Time>,
    /// This region's range of each application's global demand.
    demand_ranges: BTreeMap<u64, DemandRange>,
    /// The number of slots that each application's budget pays for.
    affordable: BTreeMap<u64, Slots>,
}

/// The input of one update that all applications share.
struct Surroundings<'a> {
    own: Cell,
    prices: &'a PriceList,
    replicas: &'a ReplicaSets,
    /// The round-trip time to each other listed cell in microseconds, if known. Sorted by cell.
    delays: Vec<(Cell, Option<u32>)>,
}

impl Valuation {
    /// Forces an update in the next round.
    pub(super) const fn invalidate(&mut self) {
        self.updated_at = None;
    }

    /// Forces new marginal values for all applications, because the exchange restarts without any.
    pub(super) fn revalue_all(&mut self) {
        self.invalidate();
        for demand in self.apps.values_mut() {
            demand.revalue();
        }
    }

    /// Forces new marginal values for an application whose terms changed.
    pub(super) fn on_terms_changed(&mut self, ctx: &TraderCtx, app: OverlayId) {
        if let Some(demand) = self.apps.get_mut(&app) {
            demand.revalue();
            demand.reset_floor(ctx.now);
        }
    }

    /// Forgets all demand when this node loses the agent role.
    pub(super) fn resign(&mut self) {
        self.apps.clear();
    }

    /// Schedules an update after a member's offer, no earlier than `earliest`. Computing marginal
    /// values is expensive, so frequent offers trigger it at most once per round.
    pub(super) fn schedule_update(&self, ctx: &mut TraderCtx, earliest: Time) {
        let at = earliest.max(self.offers_valued_at + ctx.config.market.round);
        ctx.timers.set_earliest(Timer::Value, at);
    }

    /// Records that the scheduled update takes place.
    pub(super) const fn on_update_due(&mut self, ctx: &TraderCtx) {
        self.offers_valued_at = ctx.now;
    }

    /// Records the current demand of all members.
    pub(super) fn record_demand(&mut self, ctx: &TraderCtx, mut current: BTreeMap<u64, f64>) {
        for (app, demand) in &mut self.apps {
            let before = demand.peak();
            demand.record(current.remove(&app.0).unwrap_or(0.0), ctx.now);
            if changed(before, demand.peak()) {
                self.updated_at = None;
            }
        }
        for (app, slots) in current {
            let app = OverlayId(app);
            if self.apps.len() < config::APPS_MAX && ctx.apps.contains_key(&app) {
                self.apps.entry(app).or_default().record(slots, ctx.now);
                self.updated_at = None;
            }
        }
    }

    /// Treats the slots that this region holds locally as recent demand, because some members may
    /// not have reported yet.
    pub(super) fn inherit_demand(&mut self, ctx: &TraderCtx, exchange: &Market, cell: Cell) {
        for (bidder, slots) in exchange.book().filter(|(bidder, _)| bidder.home() == cell) {
            self.apps
                .entry(bidder.app)
                .or_default()
                .record(slots.into(), ctx.now);
        }
    }

    /// Subtracts the demand of departed nodes immediately. Their new cell buys for them, so keeping
    /// the peak would double the demand after a split.
    pub(super) fn subtract_demand(&mut self, departed: &BTreeMap<u64, f64>) {
        for (&app, &slots) in departed {
            if let Some(demand) = self.apps.get_mut(&OverlayId(app)) {
                demand.subtract(slots);
            }
        }
    }

    /// Applies the demand ranges and budget ceilings of an epoch.
    ///
    /// An application without a new ceiling keeps its old one: it did not fit into the message, or
    /// has no demand at the moment.
    pub(super) fn set_shares(
        &mut self,
        ctx: &TraderCtx,
        ranges: &[(u64, DemandRange)],
        affordable: &[(u64, Slots)],
    ) {
        self.invalidate();
        self.demand_ranges = ranges.iter().copied().collect();
        self.affordable
            .retain(|&app, _| budget_of(ctx, OverlayId(app)).is_some());
        self.affordable.extend(affordable.iter().copied());
    }

    /// Records that no node of `cell` serves `app`.
    pub(super) fn on_unserved(&mut self, ctx: &TraderCtx, app: OverlayId, cell: Cell) {
        self.unserved.retain(|_, at| ctx.now.since(*at) < UNSERVED);
        if self.unserved.len() < UNSERVED_MAX {
            self.unserved.insert((app, cell), ctx.now);
        }
        self.invalidate();
    }

    /// Returns a command for each application whose marginal values or delay costs changed.
    pub(super) fn update(
        &mut self,
        ctx: &TraderCtx,
        exchange: &Market,
        prices: &PriceList,
        replicas: &ReplicaSets,
    ) -> Vec<exchange::Command> {
        self.updated_at = Some(ctx.now);
        let mut commands = Vec::new();
        if let Some(own) = ctx.cell_id() {
            let mut held: BTreeMap<_, Vec<Cell>> = BTreeMap::new();
            let holdings = exchange.held().map(|(bidder, cell, _)| (bidder, cell));
            for (bidder, cell) in holdings.chain(exchange.coming()) {
                held.entry(bidder.app).or_default().push(cell);
            }
            let others = prices.listed().filter(|listed| listed.price.cell != own);
            let delays =
                others.map(|listed| (listed.price.cell, listed.delay_us(ctx.position.place)));
            let surroundings = Surroundings {
                own,
                prices,
                replicas,
                delays: delays.collect(),
            };
            for app in self.apps.keys().copied().collect::<Vec<_>>() {
                let held = held.get(&app).map_or_default(Vec::as_slice);
                commands.extend(self.update_app(ctx, &surroundings, app, held));
            }
        }
        self.apps.retain(|_, demand| demand.is_active());
        commands
    }

    /// `held` lists the cells where the application has or is about to get slots.
    fn update_app(
        &mut self,
        ctx: &TraderCtx,
        around: &Surroundings<'_>,
        app: OverlayId,
        held: &[Cell],
    ) -> Option<exchange::Command> {
        let state = self.apps.get(&app)?;
        // A retired or unknown application has no terms and no value.
        let terms = ctx.apps.get(&app);
        let demand = terms.map_or(0.0, |_| state.peak());
        let (range, affordable) = (self.demand_range(app), self.affordable(app));
        let mut part =
            terms.map_or_else(Part::default, |terms| terms.part(demand, range, affordable));
        let mut costs =
            terms.map_or_else(Vec::new, |terms| around.costs(terms, held, state.costs()));
        let is_on_demand = terms.is_some_and(|terms| terms.is_on_demand);
        let memory = if is_on_demand {
            UNSERVED_ON_DEMAND
        } else {
            UNSERVED
        };
        costs.retain(|&(cell, _)| {
            !around.replicas.is_barred(ctx, app, cell) && !self.is_unserved(ctx, app, cell, memory)
        });

        let state = self.apps.get_mut(&app)?;
        // A region without a demand range has the whole floor only temporarily, so that peak is not
        // kept.
        if range.is_some_and(|range| range.end > range.before) {
            part.floor = state.peak_floor(part.floor, ctx.now);
        }
        if state.is_current(demand, part, &costs) {
            return None;
        }
        let reserves = costs
            .iter()
            .filter_map(|&(cell, _)| around.reserve_of(cell));
        let lowest = reserves.min().unwrap_or(Money::ZERO);
        let table = terms.map_or_default(|terms| terms.table(part, demand, lowest));
        let first = table.worth().first().copied().unwrap_or(0);
        state.set_valued(demand, part, costs.clone());
        let region = Region {
            cell: around.own,
            part: 0,
        };
        Some(exchange::Command::Table {
            id: app.0,
            bidder: Bidder { region, app },
            marginals: table.worth().into(),
            floor: u32::try_from(table.floor()).unwrap_or(u32::MAX),
            raise: Money(table.bid(0).unwrap_or(first) - first),
            costs,
        })
    }

    /// Returns whether the input has changed or the last update is too old.
    pub(super) fn needs_update(&self, ctx: &TraderCtx) -> bool {
        let lifetime = ctx.config.market.round * REFRESH_ROUNDS;
        self.updated_at
            .is_none_or(|at| ctx.now.since(at) >= lifetime)
    }

    /// The applications with demand in this region, in ascending order.
    pub(super) fn demanded(&self) -> impl Iterator<Item = OverlayId> {
        let demanded = self.apps.iter().filter(|(_, demand)| demand.peak() > 0.0);
        demanded.map(|(&app, _)| app)
    }

    pub(super) fn demand_of(&self, app: OverlayId) -> f64 {
        self.apps.get(&app).map_or(0.0, AppDemand::peak)
    }

    pub(super) fn demand_range(&self, app: OverlayId) -> Option<DemandRange> {
        self.demand_ranges.get(&app.0).copied()
    }

    pub(super) fn affordable(&self, app: OverlayId) -> Option<Slots> {
        self.affordable.get(&app.0).copied()
    }

    /// The current budget ceilings of all applications.
    pub(super) fn ceilings(&self) -> Vec<(u64, Slots)> {
        self.affordable
            .iter()
            .map(|(&app, &slots)| (app, slots))
            .collect()
    }

    #[cfg(test)]
    pub(super) const fn apps(&self) -> &BTreeMap<OverlayId, AppDemand> {
        &self.apps
    }

    /// Returns whether `cell` reported within `memory` that none of its nodes serves `app`.
    pub(super) fn is_unserved(
        &self,
        ctx: &TraderCtx,
        app: OverlayId,
        cell: Cell,
        memory: Duration,
    ) -> bool {
        let reported = self.unserved.get(&(app, cell));
        reported.is_some_and(|&at| ctx.now.since(at) < memory)
    }
}

impl Surroundings<'_> {
    /// Returns the delay cost of a slot in this cell and in each listed cell, sorted by cell.
    ///
    /// A cell with held slots keeps its cost from `before` when it is no longer listed: the hub may
    /// be new, or other cells cheaper. The exchange detects if the cell has failed.
    fn costs(&self, terms: &AppTerms, held: &[Cell], before: &Costs) -> Costs {
        // Clients use a replica beyond the latency bound only if there is none within it.
        let mut held_at = self.delays.iter().filter(|(cell, _)| held.contains(cell));
        let is_strict = !terms.is_on_demand
            || held.contains(&self.own)
            || held_at.any(|it| terms.delay_cost(it.1).is_some());
        let cost = if is_strict {
            AppTerms::delay_cost
        } else {
            AppTerms::fallback_cost
        };
        let listed = self.delays.iter();
        let listed =
            listed.filter_map(|&(cell, delay_us)| Some((cell, coarse(cost(terms, delay_us)?))));
        let mut costs = Costs::with_capacity(self.delays.len() + 1);
        costs.extend(listed);
        insert_absent(&mut costs, self.own, Money::ZERO);
        for &cell in held {
            if cell != self.own && self.prices.get(cell).is_none() {
                let known = before.binary_search_by_key(&cell, |&(cell, _)| cell);
                let known = known.ok().map(|at| before[at].1);
                if let Some(cost) = known.or_else(|| terms.delay_cost(None)) {
                    insert_absent(&mut costs, cell, cost);
                }
            }
        }
        costs
    }

    fn reserve_of(&self, cell: Cell) -> Option<Money> {
        let price = if cell == self.own {
            self.prices.own()
        } else {
            self.prices.get(cell).map(|listed| &listed.price)
        };
        price.map(|price| price.quote.reserve)
    }
}

/// Inserts a cost in order, unless `cell` has one already.
fn insert_absent(costs: &mut Costs, cell: Cell, cost: Money) {
    if let Err(at) = costs.binary_search_by_key(&cell, |&(cell, _)| cell) {
        costs.insert(at, (cell, cost));
    }
}

/// Rounds down to three significant bits. Coordinates drift constantly, and each new cost would
/// trigger new marginal values.
fn coarse(cost: Money) -> Money {
    let bits = cost.0.cast_unsigned().bit_width();
    let dropped = bits.saturating_sub(3);
    Money(cost.0.max(0) >> dropped << dropped)
}
