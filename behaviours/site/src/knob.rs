//! Automatic choice of the knob, which trades delay against cost, for specs that do not set it.
//!
//! A sparser overlay costs less but delivers frames later, which lowers their utility. The root
//! knows its members' positions from their reports. Once a minute it builds a model overlay for
//! each candidate knob, and picks the one with the highest utility net of link costs. It changes
//! the knob only if the gain justifies the parent switches that follow.
//!
//! Limitations: delays are estimated from coordinates, and the real overlay differs slightly from
//! the model. Links are priced by round-trip time, ignoring operators' link prices. Large overlays
//! are sampled.
//!
//! Source: Opus 3.1 and 3.2 (the knob follows the marginal utility of delay).

use std::time::Duration;

use opus_apps::Kind;
use opus_core::{OverlayId, Time};
use opus_model::{
    Matrix, Stretch,
    audience::{Audience, Choice, choose},
    coordinate::Coordinate,
};
use rand::seq::IteratorRandom;

use crate::machine::Site;

/// Interval between two evaluations.
const LOOK: Duration = Duration::from_secs(60);

/// Minimum number of members with a known position for an evaluation.
const MEMBERS_MIN: usize = 4;

/// Maximum sample size for a tree, and for a mesh, which takes longer to build.
const TREE_MAX: usize = 96;
const MESH_MAX: usize = 32;

/// Candidate knobs, in thousandths.
const KNOBS: [u32; 9] = [
    1_050, 1_100, 1_200, 1_350, 1_500, 1_750, 2_000, 2_500, 3_000,
];

/// Minimum net gain of a change, as a fraction of the current utility.
const GAIN_MIN: f64 = 0.02;

/// The result of a root's latest knob evaluation.
#[derive(Clone, Copy, Debug, PartialEq)]
// RENAME-PUB Weighed KnobChoice
pub struct Weighed {
    /// The chosen knob, in thousandths.
    pub knob_milli: u32,
    /// Utility per second of the frames to the sampled members.
    pub value: f64,
    /// Cost per second of the links at the network's price.
    pub cost: f64,
}

/// State of the automatic knob choice at the root of an overlay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Knob {
    looked: Option<Time>,
    weighed: Option<Weighed>,
}

impl Site {
    /// What was found at the last look at the knob of an overlay that this node roots, if its owner
    /// leaves it to the network.
    // RENAME-PUB weighed knob_choice
    pub fn weighed(&self, overlay: OverlayId) -> Option<Weighed> {
        self.memberships.get(&overlay)?.knob.weighed
    }

    /// The knob that an overlay rooted here has: its owner's, else the one found best, else the
    /// default.
    pub(crate) fn knob_milli(&self, overlay: OverlayId) -> Option<u32> {
        let spec = self.spec(overlay)?;
        let chosen = self.weighed(overlay).map(|weighed| weighed.knob_milli);
        Some(spec.sla.knob_milli.or(chosen).unwrap_or(spec.knob_milli()))
    }

    /// The knob of an overlay that is not turned by value.
    pub(crate) fn owned_knob(&self, overlay: OverlayId) -> Option<u32> {
        let spec = self.spec(overlay)?;
        let is_turned = spec.sla.knob_milli.is_none() && self.config.cost_price > 0.0;
        (!is_turned).then(|| spec.knob_milli())
    }

    /// The owner says something else of the knob than before.
    pub(crate) fn forget_weighed(&mut self, overlay: OverlayId) {
        if let Some(membership) = self.memberships.get_mut(&overlay) {
            membership.knob = Knob::default();
        }
    }

    /// Looks at the knob of an overlay that this node roots, if it is time.
    pub(crate) fn weigh_knob(&mut self, now: Time, overlay: OverlayId) {
        let price = self.config.cost_price;
        let (Some(spec), Some(present)) = (self.spec(overlay), self.knob_milli(overlay)) else {
            return;
        };
        if price <= 0.0 || spec.sla.knob_milli.is_some() || spec.kind == Kind::Unicast {
            return;
        }
        let meshed = spec.has_many();
        let Some(audience) = self.audience(overlay) else {
            return;
        };
        let own = self.place.map(Coordinate::from);
        let Some(membership) = self
            .memberships
            .get_mut(&overlay)
            .filter(|it| it.is_rooted())
        else {
            return;
        };
        let fresh = |looked: Time| now.since(looked) < LOOK;
        if membership.knob.looked.is_some_and(fresh) {
            return;
        }
        let joined = membership.roster.placed().map(|(_, _, place)| place);
        let most = if meshed { MESH_MAX } else { TREE_MAX };
        let sample = joined.sample(&mut self.rng, most - 1);
        let places: Vec<Coordinate> = own.into_iter().chain(sample).collect();
        if own.is_none() || places.len() < MEMBERS_MIN {
            return;
        }
        membership.knob.looked = Some(now);
        let Some(weighed) = weigh(&places, meshed, &audience, price, present) else {
            return;
        };
        // A new root does not know what the last one had.
        let is_first = membership.knob.weighed.replace(weighed).is_none();
        if is_first || weighed.knob_milli != present {
            let knob = f64::from(weighed.knob_milli) / 1e3;
            let (worth, cost) = (weighed.value, weighed.cost);
            let msg = format!(
                "the knob of {} is {knob} now: worth {worth:.3} a second, for {cost:.3}",
                membership.app
            );
            self.tell("info", "overlay", msg);
            self.turn_knob(overlay, weighed.knob_milli);
        }
    }
}

/// Chooses the knob with the highest net utility for members at `places`, where the first is the
/// root.
///
/// Keeps `present` unless the gain exceeds [`GAIN_MIN`]. Returns `None` if the estimated delays are
/// invalid.
fn weigh(
    places: &[Coordinate],
    meshed: bool,
    audience: &Audience,
    price: f64,
    present: u32,
) -> Option<Weighed> {
    let delay = |u: usize, v: usize| places[u].estimate_ms(&places[v]);
    let matrix = Matrix::from_fn(places.len(), delay).ok()?;
    let knobs: Vec<u32> = KNOBS.into_iter().chain([present]).collect();
    let overlay = |&knob: &u32| {
        let stretch = Stretch::new(f64::from(knob) / 1e3).ok()?;
        Some(if meshed {
            mesh(&matrix, stretch, audience)
        } else {
            tree(&matrix, stretch, audience)
        })
    };
    let choices: Vec<Choice> = knobs.iter().map(overlay).collect::<Option<_>>()?;
    let (best, kept) = (choose(&choices, price)?, choices.len() - 1);
    let gain = choices[best].net(price) - choices[kept].net(price);
    let chosen = if gain > GAIN_MIN * choices[kept].value {
        best
    } else {
        kept
    };
    Some(Weighed {
        knob_milli: knobs[chosen],
        value: choices[chosen].value,
        cost: price * choices[chosen].cost,
    })
}

/// Evaluates the tree of a single sender.
fn tree(matrix: &Matrix, alpha: Stretch, audience: &Audience) -> Choice {
    let tree = opus_model::last(matrix, 0, alpha);
    let delays = tree.delays_ms(matrix).into_iter().skip(1);
    Choice {
        cost: tree.cost(matrix),
        value: audience.value(delays.map(|delay_ms| (delay_ms, 1.0))),
    }
}

/// Evaluates the mesh of many senders, assuming that each member listens to one sender at a time.
fn mesh(matrix: &Matrix, k: Stretch, audience: &Audience) -> Choice {
    let (nodes, spanner) = (matrix.len(), opus_model::spanner(matrix, k));
    let pairs = (0..nodes).flat_map(|from| {
        let delays = spanner.delays_from(from).into_iter();
        delays.filter(move |(to, _)| *to != from)
    });
    let value = audience.value(pairs.map(|(_, delay_ms)| (delay_ms, 1.0)));
    Choice {
        cost: spanner.cost(matrix),
        value: value / (nodes - 1) as f64,
    }
}

#[cfg(test)]
mod tests {
    use opus_model::utility::Curve;

    use super::*;

    /// Returns members on a plane, with the root in one corner.
    fn places(count: u16) -> Vec<Coordinate> {
        let place = |at: u16| {
            let (x, y) = (f32::from(at * 37 % 101), f32::from(at * 59 % 97));
            let mut point = [0.0; opus_model::coordinate::DIMENSIONS];
            (point[0], point[1]) = (x, y);
            Coordinate::clamped(point, 1.0, 0.1)
        };
        (0..count).map(place).collect()
    }

    fn chosen(meshed: bool, price: f64, present: u32) -> u32 {
        let audience = Audience {
            curve: Curve::linear(),
            latency_ms: 400.0,
        };
        let places = places(if meshed { 24 } else { 60 });
        let weighed = weigh(&places, meshed, &audience, price, present).unwrap();
        assert!(weighed.value > 0.0 && weighed.cost > 0.0);
        weighed.knob_milli
    }

    #[test]
    fn higher_link_price_loosens_knob() {
        for meshed in [false, true] {
            let knobs = [1e-6, 1e-3, 4e-3, 1e-2, 1.0].map(|price| chosen(meshed, price, 1_500));
            assert!(knobs.is_sorted(), "{knobs:?}");
            assert!(knobs[0] < knobs[4], "{knobs:?}");
        }
    }

    #[test]
    fn keeps_nearly_optimal_knob() {
        let best = chosen(false, 4e-3, 16_000);
        let near = KNOBS.iter().position(|&knob| knob == best).unwrap() + 1;
        assert_eq!(chosen(false, 4e-3, KNOBS[near]), KNOBS[near]);
    }
}
