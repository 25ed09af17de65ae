//! Computes the exact allotment with the maximum total utility.
//!
//! Each pair (application, region) has non-increasing marginal values
//! ([`terms`](opus_model::terms)). Each cell has slots, and delay costs a fixed amount per slot.
//! This is a convex minimum cost flow, so it has an integral optimum and clearing prices.
//! [`Market`] maintains both. Excess demand or a priced idle slot triggers a search for the best
//! chain of moves between cells. Prices change by the chain's cost, so the work is proportional to
//! the change in demand.
//!
//! The search runs over cells. The costs of moving, releasing or taking a slot do not depend on
//! prices. The cheapest of each is cached per cell (`exits`, `takers`) until the tenants change.
//!
//! Any prices give an upper bound on the optimum ([`Market::bound`]), and thus on the optimality
//! gap of an allotment.
//!
//! Limitations: equivalent cells are searched one by one, so thousands with the same delay and
//! price are slow. The model cannot express per-node costs, or values that scale with delay.
//!
//! Source: Opus 3.2; successive shortest paths with potentials: Edmonds, Karp 1972, Tomizawa 1971;
//! prices as certificate: Shapley, Shubik 1971, "The assignment game".

mod auction;
mod chain;
mod choice;
mod costs;
mod exits;
mod marks;
mod offers;
mod prices;
mod reasons;
mod report;
mod search;
mod takers;
mod trade;

use thiserror::Error;

use self::{
    chain::Chain,
    exits::CellExits,
    marks::PairSet,
    offers::Offers,
    search::{ChainSearch, id},
    takers::Taker,
};
pub use self::{
    reasons::CellReason,
    report::{AllotmentRow, Floor},
};
use opus_model::{
    money::{Micro, micro},
    terms::{Part, Table},
};

use crate::instance::{DEMAND_MAX, Instance, InstanceError};

/// Maximum total entries of the marginal value tables, which then take 512 MiB.
pub const ENTRIES_MAX: usize = 1 << 26;

/// Stands for infinity. It exceeds all prices and bids, and a few can be added without overflow.
const INFINITE: Micro = Micro::MAX / 4;

/// An instance with its current allotment, and the prices that certify it.
#[derive(Debug)]
pub struct Market {
    instance: Instance,
    offers: Offers,
    cells: Vec<Cell>,
    /// Current price of each cell, at least its reserve.
    asks: Vec<Micro>,
    reserve_min: Micro,
    /// All pairs that have ever had demand.
    pairs: Vec<Pair>,
    /// Region and application of each pair.
    pair_keys: Vec<(u32, u32)>,
    /// The pairs of each region, sorted by application.
    of_region: Vec<Vec<u32>>,
    /// Each pair's bid for one more slot. Separate from `pairs` for cache locality when scanning a
    /// region.
    next: Vec<Micro>,
    /// Each pair's bid for its last slot.
    last: Vec<Micro>,
    /// Each application's fee for moving a slot.
    fees: Vec<Micro>,
    /// Each application's delay cost per slot and millisecond. Copied from `instance` for cache
    /// locality.
    delay_costs: Vec<f64>,
    /// Whether any fee is positive.
    charged: bool,
    /// Pairs whose bids changed since `takers` was updated.
    changed: PairSet,
    /// Pairs whose slots have moved; tracked only if moves have a fee.
    moved: PairSet,
    /// The highest rejected bid for each cell.
    takers: Vec<Taker>,
    /// The cheapest ways to free a slot of each cell.
    exits: Vec<CellExits>,
    /// Scratch index from a cell to its position in the list of moves being built.
    at: Vec<u32>,
    /// Upper bound on the accumulated relative change of prices.
    drift: Micro,
    search: ChainSearch,
    chain: Chain,
}

/// A cell and its tenants.
#[derive(Clone, Debug)]
struct Cell {
    /// Idle slots.
    free: u32,
    reserve: Micro,
    /// Pairs that hold slots here, now or in their baseline.
    tenants: Vec<Tenant>,
}

/// A pair in a cell.
#[derive(Clone, Copy, Debug)]
struct Tenant {
    pair: u32,
    region: u32,
    app: u32,
    /// Delay cost per slot.
    delay: Micro,
}

/// An application's holdings for one region.
#[derive(Clone, Debug)]
struct Pair {
    table: Table,
    total: u32,
    held: Vec<Holding>,
}

/// Slots of a pair in one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Holding {
    cell: u32,
    slots: u32,
    /// Slots in the baseline. Returning to this number costs no move fee.
    baseline: u32,
    /// Delay cost per slot.
    delay: Micro,
}

/// An error from [`Market::new`]. No market is created.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum MarketError {
    /// The instance is invalid.
    #[error(transparent)]
    Instance(#[from] InstanceError),
    /// The tables are too large, because demand is counted in too small a unit.
    #[error(
        "more than {ENTRIES_MAX} slots have a positive value; count demand and slots in larger \
         units"
    )]
    TooLarge,
}

impl Market {
    /// Starts with an empty allotment at reserve prices. Errors: [`MarketError`].
    pub fn new(instance: Instance) -> Result<Self, MarketError> {
        instance.check()?;
        let (apps, regions) = (instance.apps.len(), instance.regions.len());
        let cells: Vec<Cell> = instance.cells.iter().map(Cell::new).collect();
        let mut market = Self {
            offers: Offers::new(&instance),
            reserve_min: instance.reserve_min(),
            asks: cells.iter().map(|cell| cell.reserve).collect(),
            pairs: Vec::new(),
            pair_keys: Vec::new(),
            of_region: vec![Vec::new(); regions],
            next: Vec::new(),
            last: Vec::new(),
            fees: vec![0; apps],
            delay_costs: instance.apps.iter().map(|app| app.delay_cost).collect(),
            charged: false,
            changed: PairSet::default(),
            moved: PairSet::default(),
            takers: cells.iter().map(|cell| Taker::none(cell.reserve)).collect(),
            exits: vec![CellExits::new(); cells.len()],
            at: vec![0; cells.len()],
            drift: 0,
            search: ChainSearch::new(cells.len()),
            chain: Chain::default(),
            instance,
            cells,
        };
        let parts: Vec<Vec<Part>> = (0..apps).map(|app| market.instance.parts(app)).collect();
        let (reserve_min, mut entries) = (market.reserve_min, 0);
        for region in 0..regions {
            for (app, parts) in parts.iter().enumerate() {
                let table = market
                    .instance
                    .table(app, region, parts[region], reserve_min);
                entries += table.len();
                if entries > ENTRIES_MAX {
                    return Err(MarketError::TooLarge);
                }
                market.replace(app, region, table);
            }
        }
        Ok(market)
    }

    /// The instance, with the current demand.
    pub const fn instance(&self) -> &Instance {
        &self.instance
    }

    /// The marginal values of an application in a region; `None` if no slot has value there.
    pub fn table(&self, app: usize, region: usize) -> Option<&Table> {
        let table = &self.pairs[self.find(app, region)?].table;
        (!table.is_empty()).then_some(table)
    }

    /// Sets an application's demand in a region, in slots (0 or more). Panics if an index is out of
    /// range.
    ///
    /// Slots that are no longer worth their price stay idle until [`solve`](Self::solve).
    pub fn demand(&mut self, app: usize, region: usize, demand: f64) {
        self.instance.regions[region].demand[app] = demand.clamp(0.0, DEMAND_MAX);
        let terms = &self.instance.apps[app].terms;
        let reserve_min = self.reserve_min;
        // Floors and ceilings are split over all regions.
        if terms.floor > 0 || terms.ceiling.is_some() {
            for (region, part) in self.instance.parts(app).into_iter().enumerate() {
                let table = self.instance.table(app, region, part, reserve_min);
                self.replace(app, region, table);
            }
        } else {
            let table = self
                .instance
                .table(app, region, Part::default(), reserve_min);
            self.replace(app, region, table);
        }
    }

    fn find(&self, app: usize, region: usize) -> Option<usize> {
        let pairs = self.of_region.get(region)?;
        let at = pairs.binary_search_by_key(&app, |&pair| self.pair_key(pair as usize).1);
        at.ok().map(|at| pairs[at] as usize)
    }

    fn replace(&mut self, app: usize, region: usize, table: Table) {
        let pair = match self.find(app, region) {
            Some(pair) => {
                self.pairs[pair].table = table;
                pair
            }
            None if table.is_empty() => return,
            None => self.add(app, region, table),
        };
        self.gain(pair, 0);
        self.settle(pair);
    }

    fn add(&mut self, app: usize, region: usize, table: Table) -> usize {
        let pair = self.pairs.len();
        let of_region = &self.of_region[region];
        let at = of_region.partition_point(|&pair| self.pair_key(pair as usize).1 < app);
        self.of_region[region].insert(at, id(pair));
        self.pair_keys.push((id(region), id(app)));
        self.pairs.push(Pair {
            table,
            total: 0,
            held: Vec::new(),
        });
        self.next.push(-INFINITE);
        self.last.push(INFINITE);
        self.changed.grow();
        self.moved.grow();
        pair
    }

    /// Adds `slots` to a pair's total and updates its cached bids.
    fn gain(&mut self, pair: usize, slots: u32) {
        let of = &mut self.pairs[pair];
        of.total += slots;
        let bid = |at: usize| of.table.bid(at).unwrap_or(-INFINITE);
        self.next[pair] = bid(of.total as usize);
        self.last[pair] = match of.total {
            0 => INFINITE,
            total => bid(total as usize - 1),
        };
        for held in &self.pairs[pair].held {
            self.exits[held.cell as usize].is_giver_stale = true;
        }
        self.changed.add(pair);
    }

    fn lose(&mut self, pair: usize, slots: u32) {
        self.pairs[pair].total -= slots;
        self.gain(pair, 0);
    }

    /// Optimises the current allotment. The work grows with the size of the change.
    pub fn solve(&mut self) {
        if self.pairs.iter().all(|pair| pair.total == 0) {
            self.open();
        }
        loop {
            self.buy_all();
            self.sell_all();
            if !self.widen() {
                return;
            }
        }
    }
}

impl Cell {
    fn new(cell: &crate::instance::Cell) -> Self {
        Self {
            // Saturating is safe, since this exceeds the total number of table entries.
            free: u32::try_from(cell.slots).unwrap_or(u32::MAX),
            reserve: micro(cell.reserve),
            tenants: Vec::new(),
        }
    }
}

impl Holding {
    /// Whether the pair holds more slots here than in its baseline.
    const fn is_new(&self) -> bool {
        self.slots > self.baseline
    }

    /// Whether the pair holds fewer slots here than in its baseline.
    const fn is_below_baseline(&self) -> bool {
        self.slots < self.baseline
    }
}
