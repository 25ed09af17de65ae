//! Who checks the trades: a log is replayed from the start, with no knowledge of the protocol.
//!
//! Each trade must leave every cell with at most its slots, take none that are not there, and gain
//! at least what its coordinator verified.

use std::{collections::BTreeMap, sync::Arc};

use opus_market::Money;

/// A market as plain data, on dense indices.
#[derive(Clone, Debug, Default)]
pub struct Scene {
    /// Slots and reserve price of each cell. Without slots it is dead.
    pub cells: Vec<(u32, Money)>,
    /// Who wants slots.
    pub pairs: Vec<Demand>,
    /// Who holds slots where: pair, cell, slots.
    pub held: Vec<(usize, usize, u32)>,
}

/// What slots are worth to one pair.
#[derive(Clone, Debug)]
pub struct Demand {
    /// Which application.
    pub app: u32,
    /// Which region.
    pub region: u32,
    /// The cell whose agent trades for it.
    pub home: usize,
    /// What each further slot is worth, millionths, falling.
    pub marginals: Arc<[i64]>,
    /// So many of the first slots are the floor's, and bid for with `raise` above their worth.
    pub floor: u32,
    /// See `floor`.
    pub raise: Money,
    /// What a trade must gain more for each running slot that it moves.
    pub toll: Money,
    /// What a slot loses by delay, by cell, rising by cell; others are out of reach.
    pub costs: Vec<(usize, Money)>,
}

/// A trade as it was committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deed {
    /// In which round, from 1.
    pub round: u32,
    /// What its coordinator verified.
    pub verified: Money,
    /// What it gained: of worth, not of what is bid for a floor.
    pub gain: i128,
    /// Pair, from, to, slots.
    pub moves: Vec<(usize, Option<usize>, Option<usize>, u32)>,
}

/// What is wrong with a log of trades.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A pair gives slots that it does not have.
    #[error("pair {pair} gives slots of cell {cell} that it does not hold")]
    NotHeld {
        /// Which pair.
        pair: usize,
        /// Which cell.
        cell: usize,
    },
    /// A cell has more tenants than slots.
    #[error("cell {0} sold more slots than it has")]
    Oversold(usize),
    /// A trade gained less than was verified.
    #[error("a trade gained {gain} millionths, and {verified:?} was verified")]
    Worse {
        /// In truth.
        gain: i128,
        /// By its coordinator.
        verified: Money,
    },
}

/// Who holds what, step by step.
#[derive(Clone, Debug)]
pub struct Replay<'a> {
    scene: &'a Scene,
    held: Vec<BTreeMap<usize, u32>>,
    used: Vec<u32>,
    utility: i128,
}

impl<'a> Replay<'a> {
    /// The start of `scene`. Errors: it is not possible itself.
    pub fn new(scene: &'a Scene) -> Result<Self, Fault> {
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

    /// Sum over all pairs: what their slots are worth, less delay and reserve; millionths. What is
    /// bid for a floor above its worth does not count.
    pub const fn utility(&self) -> i128 {
        self.utility
    }

    /// Pair, cell, slots; rising.
    pub fn held(&self) -> Vec<(usize, usize, u32)> {
        let pairs = self.held.iter().enumerate();
        pairs
            .flat_map(|(pair, held)| held.iter().map(move |(&cell, &n)| (pair, cell, n)))
            .filter(|&(.., slots)| slots > 0)
            .collect()
    }

    /// Carries a trade out, and writes down what it gained.
    pub fn apply(&mut self, deed: &mut Deed) -> Result<(), Fault> {
        let mut pairs: Vec<_> = deed.moves.iter().map(|&(pair, ..)| pair).collect();
        pairs.sort_unstable();
        pairs.dedup();
        let sums = |replay: &Self| {
            let worth: i128 = pairs.iter().map(|&pair| replay.worth(pair)).sum();
            let raised: i128 = pairs.iter().map(|&pair| replay.raised(pair)).sum();
            (worth, worth + raised)
        };
        let (before, bid_before) = sums(self);
        for &(pair, from, _, slots) in &deed.moves {
            if let Some(cell) = from {
                let held = self.held[pair].entry(cell).or_default();
                let left = held.checked_sub(slots);
                *held = left.ok_or(Fault::NotHeld { pair, cell })?;
                self.used[cell] -= slots;
            }
        }
        for &(pair, _, to, slots) in &deed.moves {
            if let Some(cell) = to {
                *self.held[pair].entry(cell).or_default() += slots;
                self.used[cell] += slots;
            }
        }
        self.check_cells()?;
        let (after, bid_after) = sums(self);
        deed.gain = after - before;
        self.utility += deed.gain;
        let gain = bid_after - bid_before;
        if gain < i128::from(deed.verified.0) {
            let verified = deed.verified;
            return Err(Fault::Worse { gain, verified });
        }
        Ok(())
    }

    fn check_cells(&self) -> Result<(), Fault> {
        let cells = self.used.iter().zip(&self.scene.cells);
        match cells
            .enumerate()
            .find(|(_, (used, (slots, _)))| *used > slots)
        {
            Some((cell, _)) => Err(Fault::Oversold(cell)),
            None => Ok(()),
        }
    }

    /// What is bid for the slots of a floor, above their worth.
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
                // Out of reach: worth nothing, and it shows.
                let delay = at.map_or(Money::MOST, |at| demand.costs[at].1);
                let reserve = self.scene.cells[cell].1;
                i128::from(slots) * (i128::from(delay.0) + i128::from(reserve.0))
            });
        values - spent.sum::<i128>()
    }
}

/// No allotment is worth more than this, whatever `prices` are; each counts as its reserve at
/// least. Millionths.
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
        let least = alive.map(|&(cell, cost)| cost + price(cell)).min();
        let least = least.unwrap_or(Money::NEVER).0;
        let marginals = demand.marginals.iter().enumerate();
        let above =
            marginals.take_while(|&(at, &value)| at < demand.floor as usize || value > least);
        above
            .map(|(_, &value)| i128::from(value) - i128::from(least))
            .sum::<i128>()
    });
    rent.sum::<i128>() + surplus.sum::<i128>()
}
