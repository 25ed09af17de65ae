//! The candidate cells of each region: its nearest, and any that were once cheapest for an
//! application.
//!
//! A cell that is farther and more expensive than another is never chosen. One pass by delay finds
//! the few remaining cells, which keeps searches small and exact.

use opus_model::money::Micro;

use super::search::id;
use crate::instance::Instance;

/// Number of nearest cells offered initially.
const NEAREST: usize = 8;

/// Cells by region and regions by cell.
#[derive(Clone, Debug)]
pub(super) struct Offers {
    /// Cells that are offered to each region.
    pub(super) to: Vec<Vec<Offer>>,
    /// Regions that each cell is offered to, with the delay.
    pub(super) by: Vec<Vec<Offer>>,
    /// For each region, the cells with slots that can serve it, nearest first.
    all: Vec<Vec<u32>>,
}

/// A cell for a region, or a region for a cell.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Offer {
    pub(super) other: u32,
    pub(super) delay_ms: f64,
}

impl Offers {
    pub(super) fn new(instance: &Instance) -> Self {
        let regions = instance.regions.len();
        let mut offers = Self {
            to: vec![Vec::new(); regions],
            by: vec![Vec::new(); instance.cells.len()],
            all: (0..regions).map(|at| by_delay(instance, at)).collect(),
        };
        for region in 0..regions {
            for at in 0..offers.all[region].len().min(NEAREST) {
                let offer = Offer::new(instance, region, offers.all[region][at]);
                offers.add(region, offer);
            }
        }
        offers
    }

    /// Offers a cell to a region. Returns whether the offer is new.
    pub(super) fn add(&mut self, region: usize, offer: Offer) -> bool {
        if self.has(region, &offer) {
            return false;
        }
        self.to[region].push(offer);
        self.by[offer.other as usize].push(Offer {
            other: id(region),
            ..offer
        });
        true
    }

    /// Whether a cell is offered to a region.
    pub(super) fn has(&self, region: usize, offer: &Offer) -> bool {
        self.to[region].iter().any(|old| old.other == offer.other)
    }

    /// The nearest cells to a region that satisfy `cheaper`.
    pub(super) fn nearest(
        &self,
        instance: &Instance,
        region: usize,
        cheaper: impl Fn(&Offer) -> bool,
    ) -> Vec<Offer> {
        let all = self.all[region].iter();
        let offers = all.map(|&cell| Offer::new(instance, region, cell));
        offers.filter(cheaper).take(NEAREST).collect()
    }

    /// Cells that are cheaper than all nearer ones, nearest first. `asks` is indexed by cell, and
    /// `price_min` is the lowest price of any cell with slots.
    pub(super) fn best(
        &self,
        region: usize,
        asks: &[Micro],
        price_min: Micro,
    ) -> impl Iterator<Item = u32> {
        let mut cheapest = Micro::MAX;
        let mut cells = self.all[region].iter();
        std::iter::from_fn(move || {
            if cheapest <= price_min {
                return None;
            }
            let &cell = cells.find(|&&cell| asks[cell as usize] < cheapest)?;
            cheapest = asks[cell as usize];
            Some(cell)
        })
    }
}

impl Offer {
    /// A cell for a region.
    pub(super) fn new(instance: &Instance, region: usize, cell: u32) -> Self {
        let row = region * instance.cells.len();
        Self {
            other: cell,
            delay_ms: instance.delay_ms[row + cell as usize],
        }
    }
}

/// The cells with slots that can serve a region, nearest first. Ties are broken differently for
/// each region, so that regions do not all compete for the same cell.
fn by_delay(instance: &Instance, region: usize) -> Vec<u32> {
    let width = instance.cells.len();
    let delays = &instance.delay_ms[region * width..][..width];
    let mut cells: Vec<u32> = (0..width)
        .filter(|&cell| instance.cells[cell].slots > 0 && delays[cell].is_finite())
        .map(id)
        .collect();
    let order = |cell: u32| (cell as usize + width - region % width) % width;
    cells.sort_unstable_by(|&a, &b| {
        let by_delay = delays[a as usize].total_cmp(&delays[b as usize]);
        by_delay.then_with(|| order(a).cmp(&order(b)))
    });
    cells
}
