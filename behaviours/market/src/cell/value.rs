//! Valuation: turns the demand of this region into marginal values for the exchange.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};
use opus_model::terms::Part;

use super::{Trader, terms::Costs};
use crate::{Cell, Money, Pair, Region, exchange::Command};

/// Relative change of demand that triggers new marginal values. A change of one slot does too.
const CHANGE: f64 = 0.05;
/// Time for which falling demand keeps its peak. It may return, and moving a slot has a cost.
const MEMORY: Duration = Duration::from_secs(10);
/// Time for which a falling floor share keeps its peak. By then the regions with a larger share
/// have bought their slots.
const FLOOR_MEMORY: Duration = Duration::from_secs(30);
/// Replaces [`FLOOR_MEMORY`] after a split, because the departed nodes already buy for their users.
const SPLIT_MEMORY: Duration = Duration::from_secs(10);
/// Fraction of the demand that must depart to count as a split.
const SPLIT_FRACTION: f64 = 0.2;

/// Time for which a cell that does not serve an application gets no bids for it.
const UNSERVED: Duration = Duration::from_secs(600);
/// Remembered combinations of application and cell. Overflow: further cells keep receiving useless
/// bids.
const UNSERVED_MAX: usize = 4_096;

/// The round-trip time to each other cell in microseconds, if known. Sorted by cell.
type Delays = Vec<(Cell, Option<u32>)>;

/// The demand of one application in this region.
#[derive(Clone, Debug, Default)]
pub(super) struct AppDemand {
    /// Peak demand within [`MEMORY`], in slots.
    demand: f64,
    /// Time of that peak.
    at: Time,
    /// Peak floor share within [`FLOOR_MEMORY`], and the time of that peak.
    floor: (u64, Time),
    /// Time of the last split.
    split_at: Option<Time>,
    /// The demand and the share of floor and ceiling that the exchange's marginal values are based
    /// on.
    valued: Option<(f64, Part)>,
    costs: Costs,
}

impl AppDemand {
    pub(super) const fn demand(&self) -> f64 {
        self.demand
    }

    /// The demand that the exchange's marginal values are based on.
    #[cfg(test)]
    pub(super) fn valued(&self) -> Option<f64> {
        self.valued.map(|(demand, _)| demand)
    }

    /// Forces new marginal values.
    pub(super) const fn revalue(&mut self) {
        self.valued = None;
    }

    /// Subtracts demand that moved to another cell.
    fn subtract(&mut self, demand: f64, now: Time) {
        if demand > SPLIT_FRACTION * self.demand {
            self.split_at = Some(now);
        }
        self.demand = (self.demand - demand).max(0.0);
    }

    /// Records the current floor share and returns its recent peak.
    fn peak_floor(&mut self, floor: u64, now: Time) -> u64 {
        let split_at = self.split_at.filter(|&at| now.since(at) < FLOOR_MEMORY);
        let lasts = split_at.map_or(FLOOR_MEMORY, |_| SPLIT_MEMORY);
        if floor >= self.floor.0 || now.since(self.floor.1) >= lasts {
            self.floor = (floor, now);
        }
        self.floor.0
    }

    fn record(&mut self, demand: f64, now: Time) {
        if demand >= self.demand || now.since(self.at) >= MEMORY {
            self.demand = demand;
            self.at = now;
        }
    }
}

/// Returns whether floor or ceiling changed by more than [`CHANGE`]. Small counts are thus tracked
/// exactly.
fn differs(before: Part, now: Part) -> bool {
    let far = |one: u64, other: u64| one.abs_diff(other) as f64 > CHANGE * one as f64;
    let ceiling = |part: Part| part.ceiling.unwrap_or(u64::MAX);
    far(before.floor, now.floor) || far(ceiling(before), ceiling(now))
}

fn changed(before: f64, now: f64) -> bool {
    let least = (CHANGE * before).min(1.0);
    (now - before).abs() > least || (now == 0.0) != (before == 0.0)
}

impl Trader {
    /// Updates the demand and sends changed marginal values to the exchange.
    pub(super) fn value(&mut self) {
        self.remember();
        self.tell_tables();
    }

    /// Sends changed marginal values to the exchange.
    pub(super) fn tell_tables(&mut self) {
        if !self.leads {
            return;
        }
        self.looked = Some(self.now);
        let mut held: BTreeMap<_, Vec<Cell>> = BTreeMap::new();
        let known = self.market.held().map(|(pair, cell, _)| (pair, cell));
        for (pair, cell) in known.chain(self.market.coming()) {
            held.entry(pair.app).or_default().push(cell);
        }
        let apps: Vec<_> = self.sold.keys().copied().collect();
        let delays = self.delays();
        for app in apps {
            let held = held.get(&app).map(Vec::as_slice);
            self.value_app(app, &delays, held.unwrap_or_default());
        }
        self.sold
            .retain(|_, sold| sold.demand > 0.0 || sold.valued.is_some_and(|(of, _)| of > 0.0));
    }

    /// Subtracts the demand of departed nodes immediately. Their new cell buys for them, so keeping
    /// the peak would double the demand after a split.
    pub(super) fn part_with_users(&mut self, wanted: &BTreeMap<u64, f64>) {
        let now = self.now;
        for (&app, &demand) in wanted {
            if let Some(sold) = self.sold.get_mut(&OverlayId(app)) {
                sold.subtract(demand, now);
            }
        }
    }

    /// Records the current demand of the members.
    pub(super) fn remember(&mut self) {
        let Some(desk) = self.desk.as_ref().filter(|_| self.leads) else {
            return;
        };
        let now = self.now;
        let mut wanted = desk.demand();
        for (app, sold) in &mut self.sold {
            let before = sold.demand;
            sold.record(wanted.remove(&app.0).unwrap_or(0.0), now);
            if changed(before, sold.demand) {
                self.looked = None;
            }
        }
        for (app, demand) in wanted {
            let app = OverlayId(app);
            if self.sold.len() < self.config.apps_max && self.apps.contains_key(&app) {
                self.sold.entry(app).or_default().record(demand, now);
                self.looked = None;
            }
        }
    }

    /// Treats the slots that this region holds locally as recent demand, because some members may
    /// not have reported yet.
    pub(super) fn inherit(&mut self, cell: Cell) {
        let now = self.now;
        let ours = self.market.book().filter(|(pair, _)| pair.home() == cell);
        for (pair, slots) in ours.collect::<Vec<_>>() {
            self.sold
                .entry(pair.app)
                .or_default()
                .record(slots.into(), now);
        }
    }

    /// Recomputes the marginal values of an application whose terms changed.
    pub(super) fn value_again(&mut self, app: OverlayId) {
        let now = self.now;
        if let Some(sold) = self.sold.get_mut(&app) {
            sold.revalue();
            sold.floor = (0, now);
        }
        self.value();
    }

    /// Returns the delays to all listed cells. They are the same for all applications.
    fn delays(&self) -> Delays {
        let place = self.standing.place;
        let own = self.cell();
        let others = self.listed.iter().filter(|(cell, _)| Some(**cell) != own);
        let delays = others.map(|(&cell, listed)| {
            let known = place.is_known() && listed.place.is_known();
            (cell, known.then(|| place.estimate_us(listed.place)))
        });
        delays.collect()
    }

    /// `held` lists the cells where the application has or is about to get slots.
    fn value_app(&mut self, app: OverlayId, delays: &Delays, held: &[Cell]) {
        let Some((cell, _)) = self.cell else { return };
        let Some(sold) = self.sold.get(&app) else {
            return;
        };
        // A retired or unknown application has no terms and no value.
        let terms = self.apps.get(&app);
        let demand = terms.map_or(0.0, |_| sold.demand);
        let demand_range = self.demand_ranges.get(&app.0).copied();
        let affordable = self.affordable.get(&app.0).copied();
        let mut part = terms.map_or_else(Part::default, |terms| {
            terms.part(demand, demand_range, affordable)
        });
        let costs = terms.map_or_else(Vec::new, |terms| {
            let cost = |delay_us| terms.delay_cost(delay_us);
            let mut costs = self.costs((cell, delays), cost, held, &sold.costs);
            costs.retain(|&(cell, _)| !self.is_barred(app, cell) && !self.is_unserved(app, cell));
            costs
        });
        let now = self.now;
        let Some(sold) = self.sold.get_mut(&app) else {
            return;
        };
        // A region without a demand range has the whole floor only temporarily, so that peak is not
        // kept.
        if demand_range.is_some_and(|demand_range| demand_range.end > demand_range.before) {
            part.floor = sold.peak_floor(part.floor, now);
        }
        let valued = sold.valued;
        let same = valued.is_some_and(|(of, its)| !changed(of, demand) && !differs(its, part));
        if same && sold.costs == costs {
            return;
        }
        let least = costs.iter().filter_map(|(cell, _)| self.reserve_of(*cell));
        let least = least.min().unwrap_or(Money::ZERO);
        let table = terms.map(|terms| terms.table(part, demand, least));
        let table = table.unwrap_or_default();
        let first = table.worth().first().copied().unwrap_or(0);
        let region = Region { cell, part: 0 };
        let command = Command::Table {
            id: app.0,
            pair: Pair { region, app },
            marginals: table.worth().into(),
            floor: u32::try_from(table.floor()).unwrap_or(u32::MAX),
            raise: Money(table.bid(0).unwrap_or(first) - first),
            costs: costs.clone(),
        };
        if let Some(sold) = self.sold.get_mut(&app) {
            sold.valued = Some((demand, part));
            sold.costs = costs;
        }
        self.order(command);
    }

    /// Records that no node of `cell` serves `app`.
    pub(super) fn on_unserved(&mut self, app: OverlayId, cell: Cell) {
        let now = self.now;
        self.unserved.retain(|_, at| now.since(*at) < UNSERVED);
        if self.unserved.len() < UNSERVED_MAX {
            self.unserved.insert((app, cell), now);
        }
        self.looked = None;
    }

    /// Returns whether `cell` recently reported that none of its nodes serves `app`.
    fn is_unserved(&self, app: OverlayId, cell: Cell) -> bool {
        let heard = self.unserved.get(&(app, cell));
        heard.is_some_and(|&at| self.now.since(at) < UNSERVED)
    }

    fn reserve_of(&self, cell: Cell) -> Option<Money> {
        if self.cell.is_some_and(|(own, _)| own == cell) {
            return self.asked.0.map(|price| price.quote.reserve);
        }
        self.listed
            .get(&cell)
            .map(|listed| listed.price.quote.reserve)
    }

    /// Returns the delay cost of a slot in this cell and in each listed cell, sorted by cell.
    ///
    /// A cell with held slots keeps its cost from `before` when it is no longer listed: the hub may
    /// be new, or other cells cheaper. The exchange detects if the cell has failed.
    fn costs(
        &self,
        (own, delays): (Cell, &Delays),
        cost: impl Fn(Option<u32>) -> Option<Money>,
        held: &[Cell],
        before: &Costs,
    ) -> Costs {
        let listed = delays.iter();
        let listed = listed.filter_map(|&(cell, delay_us)| Some((cell, coarse(cost(delay_us)?))));
        let mut costs: Costs = listed.collect();
        costs.push((own, Money::ZERO));
        for &cell in held {
            if cell != own && !self.listed.contains_key(&cell) {
                let known = before.binary_search_by_key(&cell, |&(cell, _)| cell);
                let known = known.ok().map(|at| before[at].1);
                costs.extend(known.or_else(|| cost(None)).map(|cost| (cell, cost)));
            }
        }
        // The input is nearly sorted: it consists of two ascending runs.
        costs.sort_by_key(|&(cell, _)| cell);
        costs.dedup_by_key(|&mut (cell, _)| cell);
        costs
    }
}

/// Rounds down to three significant bits. Coordinates drift constantly, and each new cost would
/// trigger new marginal values.
fn coarse(cost: Money) -> Money {
    let bits = i64::BITS - cost.0.leading_zeros();
    let step = 1_i64 << bits.saturating_sub(3);
    Money(cost.0 / step * step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_share_falls_late_but_sooner_after_split() {
        let at = Time::from_secs;
        let parts =
            |sold: &mut AppDemand| [105, 115, 135].map(|second| sold.peak_floor(2, at(second)));
        let mut sold = AppDemand::default();
        sold.peak_floor(6, at(100));
        assert_eq!(parts(&mut sold), [6, 6, 2]);
        let mut sold = AppDemand::default();
        sold.peak_floor(6, at(100));
        sold.record(10.0, at(100));
        sold.subtract(1.0, at(101));
        assert_eq!(
            parts(&mut sold),
            [6, 6, 2],
            "too few users left for a split"
        );
        sold.peak_floor(6, at(200));
        sold.subtract(3.0, at(201));
        let parts = [205, 215].map(|second| sold.peak_floor(2, at(second)));
        assert_eq!(parts, [6, 2]);
    }
}
