//! Budgets: limits on the total cost per second of an application's slots.
//!
//! Slots cost nearly the same everywhere, so a budget becomes a slot ceiling that follows the
//! price. Each epoch the hubs add up the application's slots and their cost. The root hub computes
//! the number of affordable slots, and the regions split it like any other ceiling. Each region
//! then has the same number of slots per unit of demand, which is optimal for that total.
//!
//! A price ceiling would not work: if it is slightly too low for one slot, it is too low for all.
//!
//! Source: Opus 2, on an application's willingness to pay.

use opus_core::OverlayId;
use opus_model::money::value;

use super::{
    ctx::TraderCtx,
    hub::total_spending,
    prices::PriceList,
    terms::{SLACK, whole},
    wire::{DEMANDS_MAX, Spent, narrow},
};
use crate::{
    Money,
    exchange::{Market, wire::Slots},
};

/// The budget of `app` per second, if it has one.
pub(super) fn budget_of(ctx: &TraderCtx, app: OverlayId) -> Option<f64> {
    ctx.apps.get(&app)?.budget
}

/// Returns the cost of this region's slots for each application with a budget.
///
/// A `demanded` application without slots reports the price of one slot. Otherwise a budget below
/// the price would be forgotten as soon as all slots are released.
pub(super) fn region_spending(
    ctx: &TraderCtx,
    exchange: &Market,
    prices: &PriceList,
    demanded: impl Iterator<Item = OverlayId>,
) -> Vec<Spent> {
    let has_budget = |app| budget_of(ctx, app).is_some();
    let held = exchange
        .held()
        .filter(|(bidder, ..)| has_budget(bidder.app));
    let mut spent = total_spending(held.map(|(bidder, cell, slots)| {
        let ask = prices
            .get(cell)
            .map(|listed| listed.price.quote.asks.last());
        let price = ask.filter(|&ask| ask <= Money::MOST).unwrap_or(ctx.price);
        let cost = value(price.0.into()) * f64::from(slots);
        Spent {
            app: bidder.app.0,
            slots: narrow(slots.into()),
            cost: narrow(cost),
        }
    }));
    for app in demanded.filter(|&app| has_budget(app)) {
        if spent.len() < DEMANDS_MAX && spent.iter().all(|spent| spent.app != app.0) {
            spent.push(Spent::of_one(app.0, ctx.price));
        }
    }
    spent
}

/// Returns the number of slots that each budget pays for at current prices. `before` is the result
/// of the previous epoch.
pub(super) fn budget_ceilings(
    ctx: &TraderCtx,
    spent: &[Spent],
    before: &[(u64, Slots)],
) -> Vec<(u64, Slots)> {
    let ceilings = spent.iter().filter_map(|spent| {
        let budget = budget_of(ctx, OverlayId(spent.app))?;
        let before = before.iter().find(|(app, _)| *app == spent.app);
        let slots = affordable_slots(budget, spent, before.map(|(_, slots)| slots.0))?;
        Some((spent.app, Slots(slots)))
    });
    ceilings.collect()
}

/// Returns the number of slots that `budget` per second pays for at the average price in `spent`.
///
/// The result falls immediately but rises only halfway from `before`, the result of the previous
/// epoch, because buying more raises the price. Returns `None` if the application has no slots or
/// they cost nothing.
pub(super) fn affordable_slots(budget: f64, spent: &Spent, before: Option<u32>) -> Option<u32> {
    let price = f64::from(spent.cost) / f64::from(spent.slots);
    let slots = (price.is_finite() && price > 0.0).then(|| whole(budget / price + SLACK))?;
    let slots = u32::try_from(slots).unwrap_or(u32::MAX);
    let rises = before.filter(|&before| before < slots);
    Some(rises.map_or(slots, |before| before + (slots - before).div_ceil(2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spent(slots: f32, price: f32) -> Spent {
        Spent {
            app: 1,
            slots,
            cost: slots * price,
        }
    }

    #[test]
    fn ceiling_follows_price_and_rises_gradually() {
        assert_eq!(affordable_slots(1.0, &spent(10.0, 0.5), None), Some(2));
        assert_eq!(affordable_slots(1.0, &spent(2.0, 0.1), Some(2)), Some(6));
        assert_eq!(affordable_slots(1.0, &spent(6.0, 0.1), Some(9)), Some(10));
        assert_eq!(
            affordable_slots(1.0, &spent(2.0, 0.0), Some(9)),
            None,
            "free of charge"
        );
        assert_eq!(affordable_slots(0.0, &spent(2.0, 0.5), None), Some(0));
        assert_eq!(affordable_slots(1.0, &spent(0.0, 0.0), Some(3)), None);
    }

    #[test]
    fn sums_spending_by_application() {
        let other = Spent {
            app: 2,
            ..spent(1.0, 9.0)
        };
        let sums = total_spending([spent(1.0, 0.5), other, spent(3.0, 0.5)].into_iter());
        assert_eq!(sums, [other, spent(4.0, 0.5)]);
    }
}
