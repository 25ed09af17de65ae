//! Why an application has what it has, and what more would take: from what its cell's agent told.
//!
//! Source: Opus 3.2: marginal utilities in equilibrium; who has less than it wants is outbid, and
//! can see by whom and by how much.

use opus_model::{
    money::value,
    why::{Place, Reason, Want, Why},
};

use super::{
    budget,
    terms::AppTerms,
    wire::{Offers, Spent},
};
use crate::{Cell, Money, exchange::wire::Slots};

/// Why an application has slots in one cell, or none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Row {
    /// Which.
    pub at: Cell,
    /// Slots that it has there.
    pub held: u32,
    /// The reason.
    pub reason: Reason,
    /// It may have no more since its budget is not enough.
    pub budget: bool,
    /// Its replicas have to agree, and better do so without one there.
    pub barred: bool,
    /// The overlay of the application that would lose a slot.
    pub displaced: Option<u64>,
}

impl Row {
    /// The word of the reason, as `app.why` has it.
    pub fn word(&self) -> String {
        if self.barred && self.held == 0 {
            return "consistency".to_owned();
        }
        let pays = self.reason.why == Why::BelowPrice && self.reason.short_by() == Some(0);
        if pays {
            // It is being bought, or would be if nobody else were faster.
            "settling".to_owned()
        } else if self.budget {
            "budget".to_owned()
        } else {
            self.reason.why.to_string()
        }
    }
}

/// What an application would get if it came now.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Quote {
    /// Slots that are worth their price at what is asked at this moment.
    pub slots: u32,
    /// What the next one would cost, delay included; 0 if nothing is for sale.
    pub price: f64,
    /// Share of the demand that these slots serve.
    pub served: f64,
}

/// Why an application with these terms has what it has in one region, cell by cell.
pub fn explain(terms: &AppTerms, offers: &Offers) -> Vec<Row> {
    let demand = f64::from(offers.demand);
    let want = |fits| Want {
        worth: &terms.worth,
        terms: &terms.terms,
        part: terms.part(demand, offers.among, fits),
        demand,
        slots: offers.slots.0.into(),
    };
    let (within, without) = (want(offers.fits), want(None));
    let row = |offered: &super::Offered| {
        let for_sale = offered.ask <= Money::MOST || offered.held > Slots(0);
        let delay = terms.delay_cost(offered.delay_us).filter(|_| for_sale);
        let place = Place {
            held: offered.held.0.into(),
            delay_cost: delay.map(|cost| cost.0),
            price: offered.ask.0,
        };
        let reason = Reason::new(&within, &place);
        let other = Reason::new(&without, &place);
        Row {
            at: offered.cell,
            held: offered.held.0,
            barred: offered.barred,
            budget: reason.why == Why::Ceiling && other.why != Why::Ceiling,
            reason,
            displaced: offered.displaced,
        }
    };
    offers.cells.0.iter().map(row).collect()
}

/// What an application with these terms would get for `demand` slots in this region. As many as
/// are worth it at what one slot costs now: a large buyer moves prices.
pub fn quote(terms: &AppTerms, demand: f64, offers: &Offers) -> Quote {
    let cells = offers.cells.0.iter();
    let near = cells.filter(|it| it.ask <= Money::MOST && !it.barred);
    let costs = near.filter_map(|it| Some((terms.delay_cost(it.delay_us)? + it.ask, it.ask)));
    let Some((cost, ask)) = costs.min() else {
        return Quote::default();
    };
    let fits = terms
        .budget
        .and_then(|budget| budget::fits(budget, &Spent::of_one(0, ask), None));
    let part = terms.part(demand, None, fits.map(Slots));
    let table = terms.table(part, demand, Money::ZERO);
    let bids = table.bids().take_while(|&bid| bid > cost.0);
    let slots = u32::try_from(bids.count()).unwrap_or(u32::MAX);
    let served = if demand > 0.0 {
        terms.worth.service.share(slots.into(), demand).min(1.0)
    } else {
        0.0
    };
    Quote {
        slots,
        price: value(cost.0.into()),
        served,
    }
}
