//! Grants, which limit the value and priority that an application may claim.
//!
//! A specification states the value of service to its owner. In a network with an authority, a
//! grant limits how much of that counts. In an open network, all applications have the same grant.
//! Excess claims are reduced and reported to the owner.
//!
//! Source: Opus 3.2: prioritisation by service level agreements; 2: security and isolation.

use std::fmt;

use crate::{
    money::micro,
    terms::{Terms, Worth},
};

/// Limits on an application's claims.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Grant {
    /// Maximum value per second of serving one slot's worth of demand.
    pub scale: f64,
    /// Maximum value of the first slots, as a multiple of `scale`.
    pub steep: f64,
    /// The strongest tier of its floor.
    pub tier: u8,
    /// The largest floor, slots.
    pub floor: u64,
}

/// A claim that was reduced.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cut {
    /// All values were scaled by this factor.
    Scale(f64),
    /// The floor's tier was weakened from this one.
    Tier(u8),
    /// The floor was lowered from this number of slots.
    Floor(u64),
}

impl Grant {
    /// The grant of every application in a network without an authority. `own` is the number of
    /// slots on the owner's nodes.
    pub const fn open(own: u64) -> Self {
        Self {
            scale: 1.0,
            steep: 8.0,
            tier: 2,
            floor: own,
        }
    }

    /// Reduces claims that exceed the grant, and returns the reductions.
    ///
    /// Also caps the value of a slot at `steep` times the scale. That cap is not reported, because
    /// it only affects the first slots of steep curves.
    pub fn limit(&self, worth: &mut Worth, terms: &mut Terms) -> Vec<Cut> {
        let mut cuts = Vec::new();
        let claimed = worth.curve.gain(1.0);
        if claimed > self.scale {
            let share = self.scale / claimed;
            worth.curve.scale *= share;
            cuts.push(Cut::Scale(share));
        }
        if terms.tier < self.tier {
            cuts.push(Cut::Tier(terms.tier));
            terms.tier = self.tier;
        }
        if terms.floor > self.floor {
            cuts.push(Cut::Floor(terms.floor));
            terms.floor = self.floor;
        }
        let steepest = micro(self.steep * self.scale);
        let price_max = terms.price_max.unwrap_or(steepest);
        terms.price_max = Some(price_max.min(steepest));
        cuts
    }
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scale(share) => write!(f, "values count {share:.3} times"),
            Self::Tier(asked) => write!(f, "tier {asked} is not granted"),
            Self::Floor(asked) => write!(f, "a floor of {asked} slots is not granted"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        service::Service,
        utility::{Curve, Shape},
    };

    fn claims(points: &[(f64, f64)], floor: u64, tier: u8) -> (Worth, Terms) {
        let curve = Curve {
            shape: Shape::Pwl(points.to_vec()),
            scale: 2.0,
            cap: f64::INFINITY,
        };
        let worth = Worth {
            curve,
            service: Service::Linear,
        };
        let terms = Terms {
            floor,
            tier,
            ..Terms::default()
        };
        (worth, terms)
    }

    #[test]
    fn reduces_claims_that_exceed_the_grant() {
        let (mut worth, mut terms) = claims(&[(0.0, 0.0), (0.1, 40.0), (1.0, 50.0)], 9, 0);
        let cuts = Grant::open(3).limit(&mut worth, &mut terms);
        assert_eq!(cuts, [Cut::Scale(0.01), Cut::Tier(0), Cut::Floor(9)]);
        assert!((worth.curve.gain(1.0) - 1.0).abs() < 1e-12);
        assert_eq!((terms.tier, terms.floor), (2, 3));
        assert_eq!(terms.price_max, Some(8_000_000));
    }

    #[test]
    fn keeps_claims_within_the_grant() {
        let (mut worth, mut terms) = claims(&[(0.0, 0.0), (1.0, 0.5)], 3, 2);
        let before = worth.clone();
        assert_eq!(Grant::open(3).limit(&mut worth, &mut terms), []);
        assert_eq!(worth, before);
    }
}
