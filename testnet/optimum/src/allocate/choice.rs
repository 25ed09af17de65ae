//! Finds the cheapest cells for each pair among all cells.
//!
//! A pair pays for delay at its application's rate. A cell can therefore be cheapest only if no
//! nearer cell has a lower price, and only for a range of rates.

use opus_model::money::{MICROS, Micro, micro};

use super::{Market, offers::Offer};

/// Tolerance in millionths, because each cost is rounded separately.
const ROUNDING: f64 = 2.0;

/// A cell that is not offered to a region, and the delay costs for which it may be the best.
struct Missed {
    offer: Offer,
    rate_min: f64,
    rate_max: f64,
}

impl Market {
    /// Calls `on` with each pair that would buy at the lowest price, and its lowest total cost per
    /// slot. Skips pairs that no cell can serve.
    pub(super) fn each_cheapest(&self, prices: &[Micro], mut on: impl FnMut(usize, Micro)) {
        let (price_min, mut best) = (self.price_min(prices), Vec::new());
        for region in 0..self.instance.regions.len() {
            self.best_cells(region, prices, price_min, &mut best);
            for &pair in &self.of_region[region] {
                let pair = pair as usize;
                let table = &self.pairs[pair].table;
                if table.floor() == 0 && table.bid(0).is_none_or(|bid| bid <= price_min) {
                    continue;
                }
                let cost = |offer: &Offer| self.cost(pair, offer, prices);
                if let Some(cost) = best.iter().map(cost).min() {
                    on(pair, cost);
                }
            }
        }
    }

    /// Finds pairs for which a cell may be cheaper than all those offered to their region. Calls
    /// `on` with the pair, the cheapest such cell and its slot cost.
    pub(super) fn each_missed(&self, prices: &[Micro], mut on: impl FnMut(usize, Offer, Micro)) {
        let price_min = self.price_min(prices);
        let (mut best, mut missed, mut offered) = (Vec::new(), Vec::new(), Vec::new());
        let rates = self.rates();
        for region in 0..self.instance.regions.len() {
            self.best_cells(region, prices, price_min, &mut best);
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
                let rate = self.delay_costs[self.pair_key(pair).1];
                let is_for = |cell: &&Missed| (cell.rate_min..=cell.rate_max).contains(&rate);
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

    /// The minimum and maximum delay cost over all applications.
    fn rates(&self) -> (f64, f64) {
        let wider = |(rate_min, rate_max): (f64, f64), &rate: &f64| {
            (rate_min.min(rate), rate_max.max(rate))
        };
        self.delay_costs.iter().fold((f64::INFINITY, 0.0), wider)
    }

    fn price_min(&self, prices: &[Micro]) -> Micro {
        let available = self.instance.cells.iter().zip(prices);
        let available = available.filter(|(cell, _)| cell.slots > 0);
        available.map(|(_, price)| *price).min().unwrap_or(0)
    }

    /// Cells that are cheaper than all nearer ones, the nearest first.
    fn best_cells(&self, region: usize, prices: &[Micro], price_min: Micro, best: &mut Vec<Offer>) {
        best.clear();
        let cells = self.offers.best(region, prices, price_min);
        best.extend(cells.map(|cell| Offer::new(&self.instance, region, cell)));
    }

    /// A pair's cost per slot in a cell, excluding fees.
    fn cost(&self, pair: usize, offer: &Offer, prices: &[Micro]) -> Micro {
        let delay_cost = self.delay_costs[self.pair_key(pair).1];
        micro(delay_cost * offer.delay_ms) + prices[offer.other as usize]
    }
}

impl Missed {
    /// Returns `None` if `others` are cheaper at every delay cost.
    fn new(
        offer: Offer,
        others: &[Offer],
        prices: &[Micro],
        (mut rate_min, mut rate_max): (f64, f64),
    ) -> Option<Self> {
        for other in others {
            let later_ms = offer.delay_ms - other.delay_ms;
            let cheaper = (prices[other.other as usize] - prices[offer.other as usize]) as f64;
            let cheaper = (cheaper + ROUNDING + cheaper.abs() * 1e-9) / MICROS;
            if later_ms > 0.0 {
                rate_max = rate_max.min(cheaper / later_ms);
            } else if later_ms < 0.0 {
                rate_min = rate_min.max(cheaper / later_ms);
            } else if cheaper < 0.0 {
                return None;
            }
            if rate_min > rate_max {
                return None;
            }
        }
        Some(Self {
            offer,
            rate_min,
            rate_max,
        })
    }
}
