//! An independent checker that replays a trade log without knowledge of the protocol.
//!
//! A trade must not oversell a cell or release slots that its bidder does not hold. It must also
//! gain at least what its coordinator verified.

use std::{collections::BTreeMap, sync::Arc};

use opus_market::Money;

/// A market as plain data, on dense indices.
#[derive(Clone, Debug, Default)]
pub struct Scene {
    /// Slots and reserve price of each cell. A cell without slots counts as failed.
    pub cells: Vec<(u32, Money)>,
    /// The bidders.
    pub pairs: Vec<Demand>,
    /// Initial holdings as (bidder, cell, slots).
    pub held: Vec<(usize, usize, u32)>,
}

/// The valuation of one bidder, which is an application in a region.
#[derive(Clone, Debug)]
pub struct Demand {
    /// Application index.
    pub app: u32,
    /// Region index.
    pub region: u32,
    /// The cell whose agent trades for this bidder.
    pub home: usize,
    /// Marginal value of each additional slot in millionths, non-increasing.
    pub marginals: Arc<[i64]>,
    /// Number of guaranteed slots. Bids for them exceed their value by `raise`.
    pub floor: u32,
    /// Premium on bids for the slots of the floor.
    pub raise: Money,
    /// Additional gain that a trade needs for each running slot that it moves.
    pub toll: Money,
    /// Delay cost per slot, sorted by cell. Unlisted cells are out of reach.
    pub costs: Vec<(usize, Money)>,
}

/// A committed trade.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TradeRecord {
    /// Round of the decision, counted from 1.
    pub round: u32,
    /// The gain that the coordinator verified.
    pub verified: Money,
    /// The true gain in utility, excluding floor premiums.
    pub gain: i128,
    /// Moves as (bidder, from, to, slots).
    pub moves: Vec<(usize, Option<usize>, Option<usize>, u32)>,
}

/// An invalid trade.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// A bidder released slots that it did not hold.
    #[error("pair {pair} gives slots of cell {cell} that it does not hold")]
    NotHeld {
        /// Bidder index.
        pair: usize,
        /// Cell index.
        cell: usize,
    },
    /// A cell has more tenants than slots.
    #[error("cell {0} sold more slots than it has")]
    Oversold(usize),
    /// A trade gained less than was verified.
    #[error("a trade gained {gain} millionths, and {verified:?} was verified")]
    Worse {
        /// The true gain.
        gain: i128,
        /// The gain that the coordinator verified.
        verified: Money,
    },
}

/// The holdings during a replay.
#[derive(Clone, Debug)]
pub struct Replay<'a> {
    scene: &'a Scene,
    held: Vec<BTreeMap<usize, u32>>,
    used: Vec<u32>,
    utility: i128,
}

impl<'a> Replay<'a> {
    /// Starts from the initial holdings of `scene`. Errors: they oversell a cell.
    pub fn new(scene: &'a Scene) -> Result<Self, ReplayError> {
        let mut replay = Self {
            scene,
            held: vec![BTreeMap::new(); scene.pairs.len()],
            used: vec![0; scene.cells.len()],
            utility: 0,
        };
        for &(pair, cell, slots) in &scene.held {
            *replay.held[pair].entry(cell).or_default() += slots;
            replay.used[cell] += slots;
        }
        replay.check_cells()?;
        let worth = (0..scene.pairs.len()).map(|pair| replay.worth(pair));
        replay.utility = worth.sum();
        Ok(replay)
    }

    /// Total utility in millionths, net of delay costs and reserve prices. Floor premiums are
    /// excluded.
    pub const fn utility(&self) -> i128 {
        self.utility
    }

    /// Returns the holdings as sorted (bidder, cell, slots).
    pub fn held(&self) -> Vec<(usize, usize, u32)> {
        let pairs = self.held.iter().enumerate();
        pairs
            .flat_map(|(pair, held)| held.iter().map(move |(&cell, &n)| (pair, cell, n)))
            .filter(|&(.., slots)| slots > 0)
            .collect()
    }

    /// Applies a trade and stores its true gain in it.
    pub fn apply(&mut self, trade: &mut TradeRecord) -> Result<(), ReplayError> {
        let mut pairs: Vec<_> = trade.moves.iter().map(|&(pair, ..)| pair).collect();
        pairs.sort_unstable();
        pairs.dedup();
        let sums = |replay: &Self| {
            let worth: i128 = pairs.iter().map(|&pair| replay.worth(pair)).sum();
            let raised: i128 = pairs.iter().map(|&pair| replay.raised(pair)).sum();
            (worth, worth + raised)
        };
        let (before, bid_before) = sums(self);
        for &(pair, from, _, slots) in &trade.moves {
            if let Some(cell) = from {
                let held = self.held[pair].entry(cell).or_default();
                let left = held.checked_sub(slots);
                *held = left.ok_or(ReplayError::NotHeld { pair, cell })?;
                self.used[cell] -= slots;
            }
        }
        for &(pair, _, to, slots) in &trade.moves {
            if let Some(cell) = to {
                *self.held[pair].entry(cell).or_default() += slots;
                self.used[cell] += slots;
            }
        }
        self.check_cells()?;
        let (after, bid_after) = sums(self);
        trade.gain = after - before;
        self.utility += trade.gain;
        let gain = bid_after - bid_before;
        if gain < i128::from(trade.verified.0) {
            let verified = trade.verified;
            return Err(ReplayError::Worse { gain, verified });
        }
        Ok(())
    }

    fn check_cells(&self) -> Result<(), ReplayError> {
        let cells = self.used.iter().zip(&self.scene.cells);
        match cells
            .enumerate()
            .find(|(_, (used, (slots, _)))| *used > slots)
        {
            Some((cell, _)) => Err(ReplayError::Oversold(cell)),
            None => Ok(()),
        }
    }

    /// Returns the floor premium on the slots that a bidder holds.
    fn raised(&self, pair: usize) -> i128 {
        let demand = &self.scene.pairs[pair];
        let slots: u32 = self.held[pair].values().sum();
        i128::from(slots.min(demand.floor)) * i128::from(demand.raise.0)
    }

    fn worth(&self, pair: usize) -> i128 {
        let demand = &self.scene.pairs[pair];
        let held = &self.held[pair];
        let slots: u32 = held.values().sum();
        let values = demand.marginals.iter().take(slots as usize);
        let values: i128 = values.map(|&value| i128::from(value)).sum();
        let spent = held
            .iter()
            .filter(|&(_, &slots)| slots > 0)
            .map(|(&cell, &slots)| {
                let at = demand.costs.binary_search_by_key(&cell, |&(cell, _)| cell);
                // A slot out of reach serves no users, so it gets the maximum cost.
                let delay = at.map_or(Money::MOST, |at| demand.costs[at].1);
                let reserve = self.scene.cells[cell].1;
                i128::from(slots) * (i128::from(delay.0) + i128::from(reserve.0))
            });
        values - spent.sum::<i128>()
    }
}

/// Returns an upper bound on the utility of any allotment, in millionths. It is valid for any
/// `prices`. A price below the reserve counts as the reserve.
///
/// Source: weak duality of the transportation problem.
pub fn bound(scene: &Scene, prices: &[Money]) -> i128 {
    let price = |cell: usize| prices[cell].max(scene.cells[cell].1);
    let rent = scene
        .cells
        .iter()
        .enumerate()
        .map(|(cell, &(slots, reserve))| i128::from(slots) * i128::from((price(cell) - reserve).0));
    let surplus = scene.pairs.iter().map(|demand| {
        let alive = demand
            .costs
            .iter()
            .filter(|&&(cell, _)| scene.cells[cell].0 > 0);
        let min = alive.map(|&(cell, cost)| cost + price(cell)).min();
        let min = min.unwrap_or(Money::NEVER).0;
        let marginals = demand.marginals.iter().enumerate();
        let above = marginals.take_while(|&(at, &value)| at < demand.floor as usize || value > min);
        above
            .map(|(_, &value)| i128::from(value) - i128::from(min))
            .sum::<i128>()
    });
    rent.sum::<i128>() + surplus.sum::<i128>()
}
