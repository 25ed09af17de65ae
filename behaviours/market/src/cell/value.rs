//! What slots are worth to the applications of our region: tables for the market.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};
use opus_model::terms::Part;

use super::{Trader, terms::Costs};
use crate::{Cell, Money, Pair, Region, exchange::Command};

/// A change of demand by this share is worth a new table; one by a slot is too.
const CHANGE: f64 = 0.05;
/// Demand that falls counts for so long as it was: it may come back, and a slot that moves costs.
const MEMORY: Duration = Duration::from_secs(10);
/// A part of a floor that falls is kept for so long: by then the regions whose part rises have
/// heard of it, and have slots.
const FLOOR_MEMORY: Duration = Duration::from_secs(30);
/// The same if a part of the users has left with their nodes, which trade for them already, ...
const PARTED_MEMORY: Duration = Duration::from_secs(10);
/// ... and it is this share at least.
const PARTED: f64 = 0.2;

/// A cell without a node that serves an application is not asked again for so long.
const UNSERVED: Duration = Duration::from_secs(600);
/// Such cells, over all applications. Overflow: further ones are asked in vain.
const UNSERVED_MAX: usize = 4_096;

/// Other cells, rising, and the round trip to each, microseconds, if it is known.
type Delays = Vec<(Cell, Option<u32>)>;

/// An application for which we bid.
#[derive(Clone, Debug, Default)]
pub(super) struct Sold {
    /// Slots that it could use: the most within [`MEMORY`].
    demand: f64,
    /// When that was last so.
    at: Time,
    /// The part of its floor: the most within [`FLOOR_MEMORY`], and when it was last so.
    floor: (u64, Time),
    /// When many users left last.
    parted: Option<Time>,
    /// For which demand the market has a table, and for which part of floor and ceiling.
    valued: Option<(f64, Part)>,
    costs: Costs,
}

impl Sold {
    pub(super) const fn demand(&self) -> f64 {
        self.demand
    }

    /// For which demand the market has a table.
    #[cfg(test)]
    pub(super) fn valued(&self) -> Option<f64> {
        self.valued.map(|(demand, _)| demand)
    }

    /// The market is to have another table.
    pub(super) const fn revalue(&mut self) {
        self.valued = None;
    }

    /// Users have gone elsewhere, and want it there.
    fn part_with(&mut self, demand: f64, now: Time) {
        if demand > PARTED * self.demand {
            self.parted = Some(now);
        }
        self.demand = (self.demand - demand).max(0.0);
    }

    /// The part of its floor that holds now, if `floor` would be enough.
    fn keep(&mut self, floor: u64, now: Time) -> u64 {
        let parted = self.parted.filter(|&at| now.since(at) < FLOOR_MEMORY);
        let lasts = parted.map_or(FLOOR_MEMORY, |_| PARTED_MEMORY);
        if floor >= self.floor.0 || now.since(self.floor.1) >= lasts {
            self.floor = (floor, now);
        }
        self.floor.0
    }

    fn note(&mut self, demand: f64, now: Time) {
        if demand >= self.demand || now.since(self.at) >= MEMORY {
            self.demand = demand;
            self.at = now;
        }
    }
}

/// Few slots are counted; of many it is enough to have nearly as many.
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
    /// Looks at all demand, and tells the market what has changed.
    pub(super) fn value(&mut self) {
        self.remember();
        self.tell_tables();
    }

    /// Tells the market of the tables that have changed.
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

    /// Nodes have left with their users, and other cells buy for these: *if we remembered what they
    /// wanted*, a cluster that parts would want all twice.
    pub(super) fn part_with_users(&mut self, wanted: &BTreeMap<u64, f64>) {
        let now = self.now;
        for (&app, &demand) in wanted {
            if let Some(sold) = self.sold.get_mut(&OverlayId(app)) {
                sold.part_with(demand, now);
            }
        }
    }

    /// Adds up what our users want now.
    pub(super) fn remember(&mut self) {
        let Some(desk) = self.desk.as_ref().filter(|_| self.leads) else {
            return;
        };
        let now = self.now;
        let mut wanted = desk.demand();
        for (app, sold) in &mut self.sold {
            let before = sold.demand;
            sold.note(wanted.remove(&app.0).unwrap_or(0.0), now);
            if changed(before, sold.demand) {
                self.looked = None;
            }
        }
        for (app, demand) in wanted {
            let app = OverlayId(app);
            if self.sold.len() < self.config.apps_max && self.apps.contains_key(&app) {
                self.sold.entry(app).or_default().note(demand, now);
                self.looked = None;
            }
        }
    }

    /// What the users of our cell have was wanted a moment ago, whoever has not said so yet.
    pub(super) fn inherit(&mut self, cell: Cell) {
        let now = self.now;
        let ours = self.market.book().filter(|(pair, _)| pair.home() == cell);
        for (pair, slots) in ours.collect::<Vec<_>>() {
            self.sold
                .entry(pair.app)
                .or_default()
                .note(slots.into(), now);
        }
    }

    /// The terms of an application have changed.
    pub(super) fn value_again(&mut self, app: OverlayId) {
        let now = self.now;
        if let Some(sold) = self.sold.get_mut(&app) {
            sold.revalue();
            sold.floor = (0, now);
        }
        self.value();
    }

    /// To the cells that we hear of; the same for all applications.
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

    /// `held`: the cells where it has slots, or is about to.
    fn value_app(&mut self, app: OverlayId, delays: &Delays, held: &[Cell]) {
        let Some((cell, _)) = self.cell else { return };
        let Some(sold) = self.sold.get(&app) else {
            return;
        };
        // Without terms, retired or not heard of, it is worth nothing.
        let terms = self.apps.get(&app);
        let demand = terms.map_or(0.0, |_| sold.demand);
        let among = self.among.get(&app.0).copied();
        let fits = self.fits.get(&app.0).copied();
        let mut part = terms.map_or_else(Part::default, |terms| terms.part(demand, among, fits));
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
        // Who stands in no row has all of it, and others soon have their parts.
        if among.is_some_and(|among| among.end > among.before) {
            part.floor = sold.keep(part.floor, now);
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

    /// No node of the cell serves the application: slots there are no use.
    pub(super) fn on_unserved(&mut self, app: OverlayId, cell: Cell) {
        let now = self.now;
        self.unserved.retain(|_, at| now.since(*at) < UNSERVED);
        if self.unserved.len() < UNSERVED_MAX {
            self.unserved.insert((app, cell), now);
        }
        self.looked = None;
    }

    /// Whether no node of the cell serves the application, as we heard a while ago.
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

    /// What a slot loses by delay here and in each cell that we hear of, rising by cell.
    ///
    /// *Who has slots in a cell keeps them when we hear of it no more*: the hub may be new, or
    /// others cheaper. If the cell is gone, the market finds out. `before`: what was so.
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
        // Nearly in order: two rising parts.
        costs.sort_by_key(|&(cell, _)| cell);
        costs.dedup_by_key(|&mut (cell, _)| cell);
        costs
    }
}

/// To steps of an eighth: coordinates never rest, and each new cost is a new table.
fn coarse(cost: Money) -> Money {
    let bits = i64::BITS - cost.0.leading_zeros();
    let step = 1_i64 << bits.saturating_sub(3);
    Money(cost.0 / step * step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_floor_falls_late_and_sooner_if_users_have_left() {
        let at = Time::from_secs;
        let parts = |sold: &mut Sold| [105, 115, 135].map(|second| sold.keep(2, at(second)));
        let mut sold = Sold::default();
        sold.keep(6, at(100));
        assert_eq!(parts(&mut sold), [6, 6, 2]);
        let mut sold = Sold::default();
        sold.keep(6, at(100));
        sold.note(10.0, at(100));
        sold.part_with(1.0, at(101));
        assert_eq!(parts(&mut sold), [6, 6, 2], "few have left");
        sold.keep(6, at(200));
        sold.part_with(3.0, at(201));
        let parts = [205, 215].map(|second| sold.keep(2, at(second)));
        assert_eq!(parts, [6, 2]);
    }
}
