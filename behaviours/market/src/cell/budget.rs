//! Budgets: an owner says what all slots of an application together may cost a second.
//!
//! Slots cost nearly the same everywhere, so a budget is a ceiling in slots that follows the price.
//! Each epoch the hubs add up what an application has and what that costs; the one at the top says
//! how many slots fit, and regions cut their parts out of that as of any ceiling. Since each region
//! then has as many slots for its demand as every other, no other allotment of that size is worth
//! more. *A price as ceiling would not do*: where it is a little too low for one slot, it is so for
//! all.
//!
//! Source: Opus 2, what an application is willing to pay.

use std::collections::BTreeMap;

use opus_core::OverlayId;
use opus_model::money::value;

use super::{
    Trader,
    member::narrow,
    terms::{SLACK, whole},
    wire::{DEMANDS_MAX, Spent},
};
use crate::{Money, exchange::wire::Slots};

/// How many slots fit into a `budget` a second, for an application that has `spent` so much. It
/// goes down at once, and up half of the way: who buys more makes slots dearer. `before`: what was
/// said an epoch ago. `None`: it has no slot yet, or they cost nothing.
pub(super) fn fits(budget: f64, spent: &Spent, before: Option<u32>) -> Option<u32> {
    let price = f64::from(spent.cost) / f64::from(spent.slots);
    let slots = (price.is_finite() && price > 0.0).then(|| whole(budget / price + SLACK))?;
    let slots = u32::try_from(slots).unwrap_or(u32::MAX);
    let rises = before.filter(|&before| before < slots);
    Some(rises.map_or(slots, |before| before + (slots - before).div_ceil(2)))
}

/// Sums by application, the dearest first and no more than fit into a message.
pub(super) fn dearest(all: impl Iterator<Item = Spent>) -> Vec<Spent> {
    let mut sums: BTreeMap<u64, Spent> = BTreeMap::new();
    for Spent { app, slots, cost } in all {
        let sum = sums.entry(app).or_default();
        *sum = Spent {
            app,
            slots: sum.slots + slots,
            cost: sum.cost + cost,
        };
    }
    let mut sums: Vec<_> = sums.into_values().collect();
    sums.sort_by(|one, other| other.cost.total_cmp(&one.cost));
    sums.truncate(DEMANDS_MAX);
    sums
}

impl Trader {
    fn budget_of(&self, app: OverlayId) -> Option<f64> {
        self.apps.get(&app)?.budget
    }

    /// Who is not named had no room in the message, or has no use for a slot now.
    pub(super) fn on_fits(&mut self, fits: &[(u64, Slots)]) {
        let mut known = std::mem::take(&mut self.fits);
        known.retain(|&app, _| self.budget_of(OverlayId(app)).is_some());
        known.extend(fits.iter().copied());
        self.fits = known;
    }

    /// What our users' slots cost the applications that have a budget. *Who has no slot tells what
    /// one would cost*, or a budget below the price would be forgotten once all are given back.
    pub(super) fn spent(&self) -> Vec<Spent> {
        let held = self.market.held();
        let held = held.filter(|(pair, ..)| self.budget_of(pair.app).is_some());
        let spent = held.map(|(pair, cell, slots)| {
            let listed = self.listed.get(&cell);
            let ask = listed.map(|listed| listed.price.quote.asks.last());
            let price = ask.filter(|&ask| ask <= Money::MOST).unwrap_or(self.price);
            let cost = value(price.0.into()) * f64::from(slots);
            Spent {
                app: pair.app.0,
                slots: narrow(slots.into()),
                cost: narrow(cost),
            }
        });
        let mut spent = dearest(spent);
        let wanted = self.sold.iter().filter(|(_, sold)| sold.demand() > 0.0);
        for (app, _) in wanted {
            let limited = self.budget_of(*app).is_some();
            if limited && spent.len() < DEMANDS_MAX && spent.iter().all(|spent| spent.app != app.0)
            {
                spent.push(Spent::of_one(app.0, self.price));
            }
        }
        spent
    }

    /// How many slots fit into each budget, at what they cost now.
    pub(super) fn fitting(&self, spent: &[Spent], before: &[(u64, Slots)]) -> Vec<(u64, Slots)> {
        let fit = spent.iter().filter_map(|spent| {
            let budget = self.budget_of(OverlayId(spent.app))?;
            let before = before.iter().find(|(app, _)| *app == spent.app);
            let slots = fits(budget, spent, before.map(|(_, slots)| slots.0))?;
            Some((spent.app, Slots(slots)))
        });
        fit.collect()
    }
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
    fn as_many_slots_fit_as_the_price_allows_and_more_come_step_by_step() {
        assert_eq!(fits(1.0, &spent(10.0, 0.5), None), Some(2));
        assert_eq!(fits(1.0, &spent(2.0, 0.1), Some(2)), Some(6));
        assert_eq!(fits(1.0, &spent(6.0, 0.1), Some(9)), Some(10));
        assert_eq!(fits(1.0, &spent(2.0, 0.0), Some(9)), None, "free of charge");
        assert_eq!(fits(0.0, &spent(2.0, 0.5), None), Some(0));
        assert_eq!(fits(1.0, &spent(0.0, 0.0), Some(3)), None);
    }

    #[test]
    fn sums_are_by_application() {
        let other = Spent {
            app: 2,
            ..spent(1.0, 9.0)
        };
        let sums = dearest([spent(1.0, 0.5), other, spent(3.0, 0.5)].into_iter());
        assert_eq!(sums, [other, spent(4.0, 0.5)]);
    }
}
