//! Explains an application's allocation and the price of more slots, from the agent's reply to a
//! price query.
//!
//! Source: Opus 3.2, marginal utilities in equilibrium. An application with unmet demand was
//! outbid, and can see by which application and by how much.

use opus_model::{
    money::value,
    why::{CellOffer, Reason, Want, Why},
};

use super::{
    budget,
    terms::AppTerms,
    wire::{Offers, Spent},
};
use crate::{Cell, Money, exchange::wire::Slots};

/// The reason why an application has slots in one cell, or has none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CellExplanation {
    /// The cell.
    pub at: Cell,
    /// Slots held in the cell.
    pub held: u32,
    /// The reason.
    pub reason: Reason,
    /// Whether the budget prevents further slots.
    pub budget: bool,
    /// Whether the application's replica set excludes the cell.
    pub barred: bool,
    /// The overlay of the application that would lose a slot.
    pub displaced: Option<u64>,
}

impl CellExplanation {
    /// The reason as a keyword of `app.why`.
    pub fn keyword(&self) -> String {
        if self.barred && self.held == 0 {
            return "consistency".to_owned();
        }
        let pays = self.reason.why == Why::BelowPrice && self.reason.short_by() == Some(0);
        if pays {
            // A purchase is in progress, or other bidders were faster.
            "settling".to_owned()
        } else if self.budget {
            "budget".to_owned()
        } else {
            self.reason.why.to_string()
        }
    }
}

/// The slots that an application would get if it were deployed now.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Quote {
    /// Slots that are worth their current price.
    pub slots: u32,
    /// The price of the next slot including delay cost; 0 if no slot is for sale.
    pub price: f64,
    /// Fraction of the demand that these slots serve.
    pub served: f64,
}

/// Explains an application's allocation for one region, cell by cell.
pub fn explain(terms: &AppTerms, offers: &Offers) -> Vec<CellExplanation> {
    let demand = f64::from(offers.demand);
    let want = |affordable| Want {
        worth: &terms.worth,
        terms: &terms.terms,
        part: terms.part(demand, offers.demand_range, affordable),
        demand: terms.counted(demand),
        slots: offers.slots.0.into(),
    };
    let (within, without) = (want(offers.affordable), want(None));
    let row = |offered: &super::CellQuote| {
        let for_sale = offered.ask <= Money::MOST || offered.held > Slots(0);
        let delay = terms.fallback_cost(offered.delay_us).filter(|_| for_sale);
        let place = CellOffer {
            held: offered.held.0.into(),
            delay_cost: delay.map(|cost| cost.0),
            price: offered.ask.0,
        };
        let reason = Reason::new(&within, &place);
        let other = Reason::new(&without, &place);
        CellExplanation {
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

/// Estimates the allocation for a demand of `demand` slots in this region. It assumes the current
/// price for all slots, although a large buyer would raise it.
pub fn quote(terms: &AppTerms, demand: f64, offers: &Offers) -> Quote {
    let cells = offers.cells.0.iter();
    let near = cells.filter(|it| it.ask <= Money::MOST && !it.barred);
    let costs = near.filter_map(|it| Some((terms.delay_cost(it.delay_us)? + it.ask, it.ask)));
    let Some((cost, ask)) = costs.min() else {
        return Quote::default();
    };
    let affordable = terms
        .budget
        .and_then(|budget| budget::affordable_slots(budget, &Spent::of_one(0, ask), None));
    let part = terms.part(demand, None, affordable.map(Slots));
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
