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

use opus_apps::{AppKind, AppRef};
use opus_core::{OverlayId, Time};
use opus_model::{
    Matrix, Stretch,
    audience::{Audience, Choice, choose},
    coordinate::Coordinate,
};
use rand::seq::IteratorRandom;

use super::roster::Roster;
use crate::ctx::Ctx;

/// Interval between two evaluations.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(60);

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
pub struct KnobChoice {
    /// The chosen knob, in thousandths.
    pub knob_milli: u32,
    /// Utility per second of the frames to the sampled members.
    pub value: f64,
    /// Cost per second of the links at the network's price.
    pub cost: f64,
}

/// State of the automatic knob choice at the root of an overlay.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnobTuner {
    evaluated_at: Option<Time>,
    choice: Option<KnobChoice>,
}

impl KnobTuner {
    pub(super) const fn choice(&self) -> Option<KnobChoice> {
        self.choice
    }

    /// Evaluates the knob if that is due, and applies the result.
    pub(super) fn evaluate(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        app: &AppRef,
        roster: &Roster,
    ) {
        let price = ctx.config.cost_price;
        let Some(spec) = ctx.directory.spec(overlay) else {
            return;
        };
        let is_fixed =
            price <= 0.0 || spec.sla.knob_milli.is_some() || spec.kind == AppKind::Unicast;
        if is_fixed
            || self
                .evaluated_at
                .is_some_and(|at| now.since(at) < EVALUATION_INTERVAL)
        {
            return;
        }
        let Some(audience) = ctx.directory.audience(overlay) else {
            return;
        };
        let present = self
            .choice
            .map_or(spec.knob_milli(), |choice| choice.knob_milli);
        let meshed = spec.has_many_senders();
        let own = ctx.position.map(Coordinate::from);
        let joined = roster.with_positions().map(|(_, _, place)| place);
        let size = if meshed { MESH_MAX } else { TREE_MAX };
        let sample = joined.sample(&mut ctx.rng, size - 1);
        let places: Vec<Coordinate> = own.into_iter().chain(sample).collect();
        if own.is_none() || places.len() < MEMBERS_MIN {
            return;
        }
        self.evaluated_at = Some(now);
        let Some(choice) = best_knob(&places, meshed, &audience, price, present) else {
            return;
        };
        // A new root does not know its predecessor's knob, so it always applies its first choice.
        let is_first = self.choice.replace(choice).is_none();
        if is_first || choice.knob_milli != present {
            let knob = f64::from(choice.knob_milli) / 1e3;
            let KnobChoice { value, cost, .. } = choice;
            let msg =
                format!("set the knob of {app} to {knob}: utility {value:.3}/s, cost {cost:.3}/s");
            ctx.log("info", "overlay", msg);
            set_knob(ctx, overlay, choice.knob_milli);
        }
    }
}

/// Sets the knob of an overlay that this node roots.
pub(crate) fn set_knob(ctx: &mut Ctx, overlay: OverlayId, alpha_milli: u32) {
    let id = ctx.next_id();
    ctx.overlay(opus_overlay::Command::SetKnob {
        id,
        overlay,
        alpha_milli,
    });
}

/// Chooses the knob with the highest net utility for members at `places`, where the first is the
/// root.
///
/// Keeps `present` unless the gain exceeds [`GAIN_MIN`]. Returns `None` if the estimated delays are
/// invalid.
fn best_knob(
    places: &[Coordinate],
    meshed: bool,
    audience: &Audience,
    price: f64,
    present: u32,
) -> Option<KnobChoice> {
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
    Some(KnobChoice {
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
        let choice = best_knob(&places, meshed, &audience, price, present).unwrap();
        assert!(choice.value > 0.0 && choice.cost > 0.0);
        choice.knob_milli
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
