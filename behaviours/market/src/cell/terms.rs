//! The value of slots to an application, derived from its spec and the network's grant.

use std::time::Duration;

use opus_apps::{AppKind, Component, Spec};
use opus_model::{
    availability::Consistency,
    grant::{Cut, Grant},
    money::micro,
    terms::{Part, Table, Terms, Worth},
};

use super::wire::DemandRange;
use crate::{Cell, Money, exchange::wire::Slots};

/// Fraction of a slot's value that is lost at the latency bound. Near slots beat distant ones, and
/// distant ones beat no slot.
const FAR_LOSS: f64 = 0.1;
/// Slots of demand that a single request for an on-demand service counts as. It exceeds twice
/// [`FAR_LOSS`], so the first replica is worth its delay cost at any distance.
const DEMAND_MIN: f64 = 0.25;
/// Rounding tolerance in slots, because fractions and costs arrive with limited precision.
pub(super) const SLACK: f64 = 1e-3;

/// The properties of an application that the market needs.
#[derive(Clone, Debug, PartialEq)]
pub struct AppTerms {
    /// The utility curve and service model.
    pub worth: Worth,
    /// Floors and ceilings over all regions.
    pub terms: Terms,
    /// The consistency level, which limits the cells that may hold replicas.
    pub consistency: Consistency,
    /// Maximum total cost of its slots, per second.
    pub budget: Option<f64>,
    /// Value lost per slot and second for each millisecond of round-trip time to the users.
    pub delay_cost: f64,
    /// Maximum useful round-trip time to the users, in milliseconds.
    pub latency_ms: u32,
    /// Notice period before the application loses a slot.
    pub notice: Duration,
    /// Whether it is a service whose program nodes start. Any demand then buys a first slot.
    pub is_on_demand: bool,
}

impl AppTerms {
    /// Returns the terms of `spec`, limited by `grant`, and the reductions that were applied.
    pub fn of(spec: &Spec, grant: &Grant) -> (Self, Vec<Cut>) {
        let sla = &spec.sla;
        let (worth, terms, cuts) = spec.granted(grant);
        let delay_cost = FAR_LOSS * worth.curve.gain(1.0) / f64::from(sla.latency_ms);
        let terms = Self {
            worth,
            terms,
            consistency: match spec.kind {
                AppKind::Service => sla.consistency,
                AppKind::Multicast | AppKind::MultiSender | AppKind::Unicast => Consistency::None,
            },
            budget: sla.budget,
            delay_cost,
            latency_ms: sla.latency_ms,
            notice: Duration::from_millis(sla.drain_ms.into()),
            is_on_demand: spec.kind == AppKind::Service
                && spec.components.iter().any(|it| *it != Component::Relay),
        };
        (terms, cuts)
    }

    /// Returns the delay cost of a slot at a round-trip time of `delay_us`, or `None` if it is too
    /// far to serve. An unknown delay counts as half of the bound, because small networks have few
    /// measurements.
    pub fn delay_cost(&self, delay_us: Option<u32>) -> Option<Money> {
        let allowed = f64::from(self.latency_ms);
        let trip = delay_us.map_or(allowed / 2.0, |delay_us| f64::from(delay_us) / 1e3);
        (trip <= allowed).then(|| Money(micro(trip * self.delay_cost)))
    }

    /// Like [`Self::delay_cost`], but an on-demand service may go beyond its bound. The cost there
    /// rises towards twice that at the bound.
    pub(super) fn fallback_cost(&self, delay_us: Option<u32>) -> Option<Money> {
        self.delay_cost(delay_us).or_else(|| {
            let allowed = f64::from(self.latency_ms);
            let factor = 2.0 - allowed * 1e3 / f64::from(delay_us?);
            let cost = Money(micro(factor * allowed * self.delay_cost));
            self.is_on_demand.then_some(cost)
        })
    }

    /// The demand by which slots are valued. It rises with `demand`, so the busier service wins.
    pub(super) fn counted(&self, demand: f64) -> f64 {
        if self.is_on_demand && demand > 0.0 {
            demand.max(DEMAND_MIN + (1.0 - DEMAND_MIN) * demand)
        } else {
            demand
        }
    }

    /// Returns a region's share of the floor and ceiling. The shares are whole slots and add up to
    /// the application's terms.
    ///
    /// `demand` is the region's current demand, `demand_range` its range of the global demand, and
    /// `affordable` the number of slots that the budget pays for.
    pub fn part(
        &self,
        demand: f64,
        demand_range: Option<DemandRange>,
        affordable: Option<Slots>,
    ) -> Part {
        let demand_range = demand_range.unwrap_or_default();
        let begin = f64::from(demand_range.before);
        // All regions use the ranges of the same epoch, even if demand has changed since. Otherwise
        // the shares would not add up. A region without a range gets an extra share until the next
        // epoch.
        let end = if demand_range.end > demand_range.before {
            demand_range.end.into()
        } else {
            begin + demand
        };
        let total = f64::from(demand_range.total).max(end);
        let cut =
            |slots: u64, at: f64| whole((slots as f64 * at / total + SLACK).min(slots as f64));
        let part = |slots: u64| {
            if total > 0.0 {
                cut(slots, end) - cut(slots, begin)
            } else {
                slots
            }
        };
        Part {
            floor: part(self.terms.floor),
            ceiling: fewer(self.terms.ceiling, affordable).map(part),
        }
    }

    /// Returns the marginal values of further slots, omitting values below `min`.
    pub fn table(&self, part: Part, demand: f64, min: Money) -> Table {
        Table::new(&self.worth, &self.terms, part, self.counted(demand), min.0)
    }
}

/// The lower of two ceilings.
fn fewer(ceiling: Option<u64>, affordable: Option<Slots>) -> Option<u64> {
    let affordable = affordable.map(|slots| slots.0.into());
    ceiling.into_iter().chain(affordable).min()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share of a count is not negative, and the cast saturates"
)]
pub(super) const fn whole(slots: f64) -> u64 {
    slots as u64
}

/// The delay cost of a slot in each cell that an application may use, sorted by cell.
pub(super) type Costs = Vec<(Cell, Money)>;

#[cfg(test)]
mod tests {
    use opus_core::{Seed, seed::test_seed};
    use rand::RngExt;

    use super::*;

    fn terms(floor: u32, ceiling: u32) -> AppTerms {
        let mut spec = Spec::new("app", AppKind::Service, 1).unwrap();
        spec.sla.floor = floor;
        spec.sla.ceiling_slots = Some(ceiling);
        let grant = Grant {
            floor: floor.into(),
            ..Grant::open(0)
        };
        AppTerms::of(&spec, &grant).0
    }

    #[test]
    fn regional_shares_add_up_to_floor_and_ceiling() {
        let seed = test_seed(1);
        let mut rng = Seed::new(seed).rng();
        for _ in 0..1_000 {
            let (floor, ceiling) = (rng.random_range(0..9), rng.random_range(9..40));
            let terms = terms(floor, ceiling);
            let same = rng.random_bool(0.5);
            let regions = rng.random_range(1..30);
            let mut demand = || {
                if same {
                    2.5
                } else {
                    rng.random_range(0.0_f32..9.0)
                }
            };
            let demands: Vec<f32> = (0..regions).map(|_| demand()).collect();
            let total = demands.iter().sum();
            let mut before = 0.0;
            let (mut floors, mut ceilings) = (0, 0);
            for demand in demands {
                let end = before + demand;
                let demand_range = Some(DemandRange { before, end, total });
                // The current demand does not affect the share.
                let part = terms.part((2.0 * demand).into(), demand_range, None);
                floors += part.floor;
                ceilings += part.ceiling.unwrap();
                before = end;
            }
            let sums = (floors, ceilings);
            assert_eq!(
                sums,
                (floor.into(), ceiling.into()),
                "seed {seed}, {regions}"
            );
        }
    }

    #[test]
    fn isolated_region_gets_whole_floor_and_ceiling() {
        let part = terms(2, 9).part(1.0, None, None);
        assert_eq!((part.floor, part.ceiling), (2, Some(9)));
        let part = terms(2, 9).part(1.0, None, Some(Slots(4)));
        assert_eq!((part.floor, part.ceiling), (2, Some(4)));
    }
}
