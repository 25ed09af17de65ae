//! Finds the cheapest cells for each pair among all cells.
//!
//! A pair pays for the delay by its application's rate. So of all cells only those can be the best
//! that no nearer one undercuts, and each of them only for some rates.

use opus_model::money::{MICROS, Micro, micro};

use super::{Market, offers::Offer};

/// Costs are rounded to whole millionths, each by itself.
const ROUNDING: f64 = 2.0;

/// A cell that is not offered to a region, and the delay costs for which it may be the best.
struct Missed {
    offer: Offer,
    least: f64,
    most: f64,
}

impl Market {
    /// Calls `on` with each pair that would buy at the lowest price, and its lowest total cost per
    /// slot. Skips pairs that no cell can serve.
    pub(super) fn each_cheapest(&self, prices: &[Micro], mut on: impl FnMut(usize, Micro)) {
        let (least, mut best) = (self.least_price(prices), Vec::new());
        for region in 0..self.instance.regions.len() {
            self.best_cells(region, prices, least, &mut best);
            for &pair in &self.of_region[region] {
                let pair = pair as usize;
                let table = &self.pairs[pair].table;
                if table.floor() == 0 && table.bid(0).is_none_or(|bid| bid <= least) {
                    continue;
                }
                let cost = |offer: &Offer| self.cost(pair, offer, prices);
                if let Some(cost) = best.iter().map(cost).min() {
                    on(pair, cost);
                }
            }
        }
    }

    /// Calls `on` with each pair for which a cell may be cheaper than all that are offered to its
    /// region, the cheapest such cell, and what a slot costs there.
    pub(super) fn each_missed(&self, prices: &[Micro], mut on: impl FnMut(usize, Offer, Micro)) {
        let least = self.least_price(prices);
        let (mut best, mut missed, mut offered) = (Vec::new(), Vec::new(), Vec::new());
        let rates = self.rates();
        for region in 0..self.instance.regions.len() {
            self.best_cells(region, prices, least, &mut best);
            offered.clear();
            offered.extend(best.extract_if(.., |offer| self.offers.has(region, offer)));
            missed.clear();
            let further = best.iter();
            missed.extend(further.filter_map(|&offer| Missed::new(offer, &offered, prices, rates)));
            if missed.is_empty() {
                continue;
            }
            for &pair in &self.of_region[region] {
                let pair = pair as usize;
                let rate = self.delay_costs[self.place(pair).1];
                let is_for = |cell: &&Missed| (cell.least..=cell.most).contains(&rate);
                let cheapest = missed.iter().filter(is_for).map(|cell| {
                    let cost = self.cost(pair, &cell.offer, prices);
                    (cost, cell.offer)
                });
                if let Some((cost, offer)) = cheapest.min_by_key(|(cost, _)| *cost) {
                    on(pair, offer, cost);
                }
            }
        }
    }

    /// The least and the greatest delay cost of all applications.
    fn rates(&self) -> (f64, f64) {
        let wider = |(least, most): (f64, f64), &rate: &f64| (least.min(rate), most.max(rate));
        self.delay_costs.iter().fold((f64::INFINITY, 0.0), wider)
    }

    fn least_price(&self, prices: &[Micro]) -> Micro {
        let living = self.instance.cells.iter().zip(prices);
        let living = living.filter(|(cell, _)| cell.slots > 0);
        living.map(|(_, price)| *price).min().unwrap_or(0)
    }

    /// Cells that are cheaper than all nearer ones, the nearest first.
    fn best_cells(&self, region: usize, prices: &[Micro], least: Micro, best: &mut Vec<Offer>) {
        best.clear();
        let cells = self.offers.best(region, prices, least);
        best.extend(cells.map(|cell| Offer::new(&self.instance, region, cell)));
    }

    /// A pair's cost per slot in a cell, excluding fees.
    fn cost(&self, pair: usize, offer: &Offer, prices: &[Micro]) -> Micro {
        let delay_cost = self.delay_costs[self.place(pair).1];
        micro(delay_cost * offer.delay_ms) + prices[offer.other as usize]
    }
}

impl Missed {
    /// `None` if one of the `others` is better whatever the delay costs.
    fn new(
        offer: Offer,
        others: &[Offer],
        prices: &[Micro],
        (mut least, mut most): (f64, f64),
    ) -> Option<Self> {
        for other in others {
            let later_ms = offer.delay_ms - other.delay_ms;
            let cheaper = (prices[other.other as usize] - prices[offer.other as usize]) as f64;
            let cheaper = (cheaper + ROUNDING + cheaper.abs() * 1e-9) / MICROS;
            if later_ms > 0.0 {
                most = most.min(cheaper / later_ms);
            } else if later_ms < 0.0 {
                least = least.max(cheaper / later_ms);
            } else if cheaper < 0.0 {
                return None;
            }
            if least > most {
                return None;
            }
        }
        Some(Self { offer, least, most })
    }
}
