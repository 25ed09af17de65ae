//! Explains the allotment of one application.

use opus_model::{
    money::Micro,
    terms::Part,
    why::{CellOffer, Reason, Want},
};

use super::{
    INFINITE, Market,
    search::{Step, id},
    takers::NO_PAIR,
};

/// The explanation for one application and cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellReason {
    /// Why the application has or lacks slots there, for the region closest to winning one.
    pub reason: Reason,
    /// The application that would lose a slot if another took one more. `None` if a slot is idle or
    /// the cell is down.
    pub loses: Option<usize>,
}

impl Market {
    /// Explains, for each cell, why an application has or lacks slots there.
    ///
    /// `prices` must come from [`prices`](Self::prices). Panics if `app` is out of range. The
    /// allotment is unchanged.
    pub fn why(&mut self, app: usize, prices: &[Micro]) -> Vec<CellReason> {
        let parts = self.instance.parts(app);
        (0..self.cells.len())
            .map(|cell| {
                let regions = parts.iter().enumerate();
                let reasons = regions
                    .map(|(region, &part)| self.reason(app, region, part, cell, prices[cell]));
                CellReason {
                    reason: Reason::of_all(reasons).unwrap_or(Reason::NO_CELL),
                    loses: self.loser(cell),
                }
            })
            .collect()
    }

    fn reason(&self, app: usize, region: usize, part: Part, cell: usize, price: Micro) -> Reason {
        let of = &self.instance.apps[app];
        let pair = self.find(app, region).map(|pair| &self.pairs[pair]);
        let is_alive = self.instance.cells[cell].slots > 0;
        let want = Want {
            worth: &of.worth,
            terms: &of.terms,
            part,
            demand: self.instance.regions[region].demand[app],
            slots: pair.map_or(0, |pair| pair.total.into()),
        };
        let place = CellOffer {
            held: pair.map_or(0, |pair| pair.held(cell).slots.into()),
            delay_cost: self
                .instance
                .delay_cost(app, region, cell)
                .filter(|_| is_alive),
            price,
        };
        Reason::new(&want, &place)
    }

    /// The application that would lose a slot if another took one more in `cell`.
    fn loser(&mut self, cell: usize) -> Option<usize> {
        if self.instance.cells[cell].slots == 0 {
            return None;
        }
        self.search.restart();
        let (pair, from) = (NO_PAIR, id(cell));
        self.search.reach(cell, 0, Step { pair, from });
        let (_, giver) = self.cheapest_end(&mut { INFINITE })?;
        giver.map(|pair| self.pair_key(pair).1)
    }
}
