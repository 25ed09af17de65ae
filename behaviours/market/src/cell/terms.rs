//! What an application is worth, as its spec and the network's grant say.

use std::time::Duration;

use opus_apps::{Kind, Spec};
use opus_model::{
    availability::Consistency,
    grant::{Cut, Grant},
    money::micro,
    terms::{Part, Table, Terms, Worth},
};

use super::wire::Among;
use crate::{Cell, Money, exchange::wire::Slots};

/// A slot so far away that its answers just come in time is worth less by this share of what a full
/// slot brings: near slots are better, and far ones better than none.
const FAR_LOSS: f64 = 0.1;
/// Shares and costs come as numbers of few digits: what lacks so little of a slot is a whole one.
pub(super) const SLACK: f64 = 1e-3;

/// What the market has to know of an application.
#[derive(Clone, Debug, PartialEq)]
pub struct AppTerms {
    /// What service is worth, and what a slot serves.
    pub worth: Worth,
    /// Floors and ceilings over all regions.
    pub terms: Terms,
    /// How its replicas agree, which limits the cells where they may be.
    pub consistency: Consistency,
    /// What all its slots together may cost, a second.
    pub budget: Option<f64>,
    /// What a slot loses for each millisecond of round trip to its users, a second.
    pub delay_cost: f64,
    /// Slots farther away serve nobody in time, milliseconds of round trip.
    pub latency_ms: u32,
    /// How long ahead it hears that it loses a slot.
    pub notice: Duration,
}

impl AppTerms {
    /// The terms of a spec within what `grant` allows, and what was cut of them.
    pub fn of(spec: &Spec, grant: &Grant) -> (Self, Vec<Cut>) {
        let sla = &spec.sla;
        let (worth, terms, cuts) = spec.granted(grant);
        let delay_cost = FAR_LOSS * worth.curve.gain(1.0) / f64::from(sla.latency_ms);
        let terms = Self {
            worth,
            terms,
            consistency: match spec.kind {
                Kind::Service => sla.consistency,
                Kind::Multicast | Kind::MultiSender | Kind::Unicast => Consistency::None,
            },
            budget: sla.budget,
            delay_cost,
            latency_ms: sla.latency_ms,
            notice: Duration::from_millis(sla.drain_ms.into()),
        };
        (terms, cuts)
    }

    /// What a slot loses at `delay_us` of round trip; `None`: it is too far to serve. A delay that
    /// nobody knows is taken to be half of what is allowed: small networks measure little.
    pub fn delay_cost(&self, delay_us: Option<u32>) -> Option<Money> {
        let allowed = f64::from(self.latency_ms);
        let trip = delay_us.map_or(allowed / 2.0, |delay_us| f64::from(delay_us) / 1e3);
        (trip <= allowed).then(|| Money(micro(trip * self.delay_cost)))
    }

    /// The part that a region has in floor and ceiling, if it could use `demand` slots and stands
    /// there `among` all regions. The parts of all are whole, and together what the terms say.
    /// `fits`: slots for which its budget is enough.
    pub fn part(&self, demand: f64, among: Option<Among>, fits: Option<Slots>) -> Part {
        let among = among.unwrap_or_default();
        let begin = f64::from(among.before);
        // *All cut the same row*, though demand has changed since: the parts are whole only then.
        // A region that the row does not know has its part on top, until the next epoch.
        let end = if among.end > among.before {
            among.end.into()
        } else {
            begin + demand
        };
        let total = f64::from(among.total).max(end);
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
            ceiling: fewer(self.terms.ceiling, fits).map(part),
        }
    }

    /// What further slots are worth to it. `least`: below it none is of interest.
    pub fn table(&self, part: Part, demand: f64, least: Money) -> Table {
        Table::new(&self.worth, &self.terms, part, demand, least.0)
    }
}

/// The lower of two ceilings.
fn fewer(ceiling: Option<u64>, fits: Option<Slots>) -> Option<u64> {
    let fits = fits.map(|slots| slots.0.into());
    ceiling.into_iter().chain(fits).min()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share of a whole number is not negative, and the cast saturates"
)]
pub(super) const fn whole(slots: f64) -> u64 {
    slots as u64
}

/// What a slot loses by delay in each cell that an application may use, rising by cell.
pub(super) type Costs = Vec<(Cell, Money)>;

#[cfg(test)]
mod tests {
    use opus_core::{Seed, seed::test_seed};
    use rand::RngExt;

    use super::*;

    fn terms(floor: u32, ceiling: u32) -> AppTerms {
        let mut spec = Spec::new("app", Kind::Service, 1).unwrap();
        spec.sla.floor = floor;
        spec.sla.ceiling_slots = Some(ceiling);
        let grant = Grant {
            floor: floor.into(),
            ..Grant::open(0)
        };
        AppTerms::of(&spec, &grant).0
    }

    #[test]
    fn the_parts_of_all_regions_are_together_what_the_terms_say() {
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
                let among = Some(Among { before, end, total });
                // What it wants by now does not matter.
                let part = terms.part((2.0 * demand).into(), among, None);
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
    fn a_region_that_has_heard_of_no_other_has_all() {
        let part = terms(2, 9).part(1.0, None, None);
        assert_eq!((part.floor, part.ceiling), (2, Some(9)));
        let part = terms(2, 9).part(1.0, None, Some(Slots(4)));
        assert_eq!((part.floor, part.ceiling), (2, Some(4)));
    }
}
