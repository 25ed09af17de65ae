//! Reports an allotment with its utility and upper bound, and restores an earlier allotment.

use std::collections::BTreeMap;

use opus_model::money::{Micro, SLOT_MAX, micro};

use super::{Market, offers::Offer};
use crate::instance::App;

/// Period over which a move must recover its cost, seconds.
const MOVE_PAYBACK_S: f64 = 600.0;

/// Slots of one cell that an application has for one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllotmentRow {
    /// Index of the application.
    pub app: usize,
    /// Index of the region.
    pub region: usize,
    /// Index of the cell.
    pub cell: usize,
    /// Number of slots; at least 1.
    pub slots: u32,
}

/// The fulfilment of an application's floor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    /// Index of the application.
    pub app: usize,
    /// Slots that the floor requires.
    pub asked: u64,
    /// Slots of the floor that it holds.
    pub met: u64,
}

impl Market {
    /// Starts from an earlier allotment and its prices.
    ///
    /// Infeasible `rows` are skipped. `prices` are indexed by cell and include the reserve. Any
    /// prices work, but solving is faster near the clearing prices. For `eps`, see
    /// [`charge_moves`](Self::charge_moves). Panics if an index is out of range.
    pub fn restore(&mut self, rows: &[AllotmentRow], prices: &[Micro], eps: Micro) {
        for ((ask, cell), &price) in self.asks.iter_mut().zip(&self.cells).zip(prices) {
            *ask = price.min(SLOT_MAX).max(cell.reserve);
        }
        self.invalidate_all_exits();
        for row in rows {
            self.restore_row(row);
        }
        self.charge_moves(eps);
        self.discover(Self::cheapest_cost);
        for pair in 0..self.pairs.len() {
            self.settle(pair);
        }
    }

    /// Sets move fees. A slot then moves only if the gain exceeds `eps` plus the application's move
    /// cost, spread over ten minutes. With `eps` 0 and no move costs, the solver reaches the
    /// optimum.
    pub fn charge_moves(&mut self, eps: Micro) {
        let fee = |app: &App| {
            let earned = micro(app.move_cost / MOVE_PAYBACK_S);
            eps.saturating_add(earned).min(SLOT_MAX)
        };
        let fees: Vec<Micro> = self.instance.apps.iter().map(fee).collect();
        self.charged = fees.iter().any(|&fee| fee > 0);
        if fees == self.fees {
            // Only moved pairs differ from their baseline.
            while let Some(pair) = self.moved.pop() {
                self.reset_baseline(pair);
            }
            return;
        }
        self.fees = fees;
        self.moved.clear();
        for pair in 0..self.pairs.len() {
            self.reset_baseline(pair);
        }
        for cell in 0..self.cells.len() {
            self.takers[cell].is_stale = true;
        }
        // Lower fees can make further moves worthwhile.
        for pair in 0..self.pairs.len() {
            self.settle(pair);
        }
    }

    /// Makes a pair's current holdings its baseline for move fees.
    fn reset_baseline(&mut self, pair: usize) {
        let mut all = std::mem::take(&mut self.pairs[pair].held);
        all.retain_mut(|held| {
            let cell = held.cell as usize;
            held.baseline = if self.charged { held.slots } else { 0 };
            self.invalidate_exits(cell);
            if held.slots == 0 {
                self.leave(pair, cell);
            }
            held.slots > 0
        });
        self.pairs[pair].held = all;
        self.changed.add(pair);
    }

    fn restore_row(&mut self, row: &AllotmentRow) {
        let delay_ms = self.instance.delay_ms[row.region * self.cells.len() + row.cell];
        let slots = row.slots.min(self.cells[row.cell].free);
        if slots == 0 || !delay_ms.is_finite() {
            return;
        }
        let Some(pair) = self.find(row.app, row.region) else {
            return;
        };
        let offer = Offer::new(&self.instance, row.region, super::search::id(row.cell));
        self.offer(row.region, offer);
        let had = self.pairs[pair].held(row.cell).slots;
        self.hold(pair, row.cell, had + slots);
        self.gain(pair, slots);
        self.cells[row.cell].free -= slots;
    }

    /// The allotment, sorted by application, region and cell.
    pub fn rows(&self) -> Vec<AllotmentRow> {
        let mut rows: Vec<AllotmentRow> = (self.pairs.iter().zip(&self.pair_keys))
            .flat_map(|(pair, &(region, app))| {
                let held = pair.held.iter().filter(|held| held.slots > 0);
                held.map(move |held| AllotmentRow {
                    app: app as usize,
                    region: region as usize,
                    cell: held.cell as usize,
                    slots: held.slots,
                })
            })
            .collect();
        rows.sort_unstable();
        rows
    }

    /// Total value per second, minus delay costs and reserves.
    pub fn utility(&self) -> i128 {
        let mut sum = 0;
        for pair in &self.pairs {
            let worth = &pair.table.worth()[..pair.total as usize];
            sum += worth.iter().map(|&worth| i128::from(worth)).sum::<i128>();
            for held in &pair.held {
                let cost = held.delay + self.cells[held.cell as usize].reserve;
                sum -= i128::from(cost) * i128::from(held.slots);
            }
        }
        sum
    }

    /// An upper bound for any allotment that meets all floors: buyers' surplus at these prices plus
    /// the cells' revenue.
    ///
    /// `prices` are indexed by cell and must be at least the reserve. Prices of cells without slots
    /// are ignored. At the clearing prices, the bound equals the optimum. Source: Lagrangian
    /// duality.
    pub fn bound(&self, prices: &[Micro]) -> i128 {
        let earned = self.instance.cells.iter().zip(&self.cells).zip(prices);
        let mut sum: i128 = earned
            .map(|((cell, of), &price)| i128::from(price - of.reserve) * i128::from(cell.slots))
            .sum();
        self.each_cheapest(prices, |pair, cost| {
            let table = &self.pairs[pair].table;
            let (floor, rest) = table.worth().split_at(table.floor());
            let forced = floor.iter().map(|&worth| i128::from(worth - cost));
            let bought = rest.iter().take_while(|&&worth| worth > cost);
            let bought = bought.map(|&worth| i128::from(worth - cost));
            sum += forced.sum::<i128>() + bought.sum::<i128>();
        });
        sum
    }

    /// The fulfilment of each application's floor, if it has one.
    pub fn floors(&self) -> Vec<Floor> {
        let mut floors: BTreeMap<usize, Floor> = (self.instance.apps.iter().enumerate())
            .filter(|(_, of)| of.terms.floor > 0)
            .map(|(app, of)| {
                let (asked, met) = (of.terms.floor, 0);
                (app, Floor { app, asked, met })
            })
            .collect();
        for (pair, (_, app)) in self.pairs.iter().zip(&self.pair_keys) {
            if let Some(floor) = floors.get_mut(&(*app as usize)) {
                floor.met += pair.table.floor().min(pair.total as usize) as u64;
            }
        }
        floors.into_values().collect()
    }
}
