//! Redundant copies beyond the promised reliability, where their utility exceeds their cost.
//!
//! [Plans](crate::plans) keep a spec's promise at any cost. Further frames also have utility
//! according to the spec's curve. Members report the fraction of frames that they miss. Once a
//! minute, the root compares the utility of a second path to each member with the price of a link
//! to its nearest neighbour.
//!
//! - With one sender, the root starts a plan as soon as a second path pays off for one member. The
//!   planner then chooses the amount of redundancy by comparing whole plans.
//! - With many senders, all members receive two copies if that pays off in total. The loss of a
//!   single path is not observable while two are in use. The root therefore retries one path after
//!   ten minutes, and doubles that time after each failed trial.
//!
//! A spec with a reliability of 0 always gets a single copy.
//!
//! Limitations: the second path is assumed to fail independently and as often as the first.
//! Members' loss reports are trusted. Flows below about three frames per second give too few
//! samples.
//!
//! Source: Opus 3.2 and 3.4: redundant transmission follows the marginal utility of reliability.

use std::{collections::BTreeSet, time::Duration};

use opus_apps::Spec;
use opus_core::{NodeId, OverlayId, Time};
use opus_model::{
    Class,
    audience::{Audience, Choice},
    coordinate::Coordinate,
    grant::Grant,
};
use rand::seq::IteratorRandom;

use crate::{
    machine::{Name, Site},
    plans::CARRIERS_MAX,
};

/// Interval between two evaluations.
const LOOK: Duration = Duration::from_secs(60);
/// Minimum and maximum time with two copies before a single copy is tried again.
const HOLD_MIN: Duration = Duration::from_secs(600);
const HOLD_MAX: Duration = Duration::from_secs(7_200);
/// Duration of a single-copy trial. Members report the last minute's loss every half minute.
const TRIAL: Duration = Duration::from_secs(180);
/// Maximum number of members searched for the nearest neighbour. Larger overlays are sampled.
const NEAR_MAX: usize = 96;

/// The root's decision on redundant copies for one overlay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Copies {
    looked: Option<Time>,
    /// With many senders: end of the current period with two copies.
    twice_until: Option<Time>,
    /// Length of that period.
    hold: Duration,
    /// The time from which reports reflect the loss of a single path.
    known_at: Time,
    /// Utility and cost per second of the second copy, when it was enabled.
    found: Choice,
}

/// The position and frame loss of one member.
#[derive(Clone, Copy, Debug)]
struct Lacking {
    id: NodeId,
    place: Coordinate,
    /// Fraction of frames missed.
    missed: f64,
}

impl Copies {
    /// Returns whether all members receive two copies of each frame.
    pub(crate) const fn are_two(&self) -> bool {
        self.twice_until.is_some()
    }

    /// Updates the decision for an overlay with many senders. `second` is the utility and cost of a
    /// second path, based on recent loss.
    fn decide(&mut self, now: Time, second: Choice) {
        match self.twice_until {
            Some(until) if now < until => {}
            // Start a single-copy trial.
            Some(_) => {
                self.twice_until = None;
                self.known_at = now + TRIAL;
            }
            None if now < self.known_at => {}
            None if second.net(1.0) > 0.0 => {
                self.found = second;
                self.hold = (2 * self.hold).clamp(HOLD_MIN, HOLD_MAX);
                self.twice_until = Some(now + self.hold);
            }
            None => self.hold = Duration::ZERO,
        }
    }
}

impl Site {
    /// Who hears an application, and what that is worth, as far as it counts in this network. A
    /// frame travels half a round trip.
    pub(crate) fn audience(&self, overlay: OverlayId) -> Option<Audience> {
        let known = self.directory.get(overlay)?;
        let spec = &known.app.spec;
        let open = || spec.granted(&Grant::open(0)).0.curve;
        Some(Audience {
            curve: known.worth.clone().unwrap_or_else(open),
            latency_ms: 2.0 * f64::from(spec.sla.latency_ms),
        })
    }

    /// If all members of an overlay with many senders that this node roots get each frame over two
    /// ways because that pays: what the second is worth and costs a second.
    pub fn second_copy(&self, overlay: OverlayId) -> Option<Choice> {
        let membership = self.memberships.get(&overlay)?;
        let copies = membership.copies;
        let is_so = membership.is_rooted() && copies.are_two();
        is_so.then_some(copies.found)
    }

    /// At the root: looks whether a second way pays, if it is time.
    pub(crate) fn weigh_copies(&mut self, now: Time, overlay: OverlayId) {
        let price = self.config.cost_price;
        let (Some(audience), Some(own)) = (self.audience(overlay), self.place) else {
            return;
        };
        let spec = self.spec(overlay);
        let may_vary = spec.is_some_and(may_vary);
        let has_many = spec.is_some_and(Spec::has_many);
        let Some(membership) = self.memberships.get_mut(&overlay) else {
            return;
        };
        if !may_vary {
            membership.copies = Copies::default();
            return;
        }
        let fresh = |looked: Time| now.since(looked) < LOOK;
        if price <= 0.0 || !membership.is_rooted() || membership.copies.looked.is_some_and(fresh) {
            return;
        }
        membership.copies.looked = Some(now);
        let joined = membership.roster.placed();
        let joined = joined.map(|(id, member, place)| Lacking {
            id,
            place,
            missed: f64::from(member.missed) / 1e4,
        });
        let joined: Vec<Lacking> = joined.collect();
        let near = joined.iter().copied().sample(&mut self.rng, NEAR_MAX);
        let root = Coordinate::from(own);
        let gain = |member: &Lacking| gain(member, &near, &root, &audience, price);
        if has_many {
            let all = joined.iter().map(gain);
            let all = all.fold(Choice::default(), |sum, one| Choice {
                cost: sum.cost + one.cost,
                value: sum.value + one.value,
            });
            membership.copies.decide(now, all);
            return;
        }
        let paying = joined.iter().filter(|member| gain(member).net(1.0) > 0.0);
        let valued: BTreeSet<NodeId> = paying.map(|member| member.id).take(CARRIERS_MAX).collect();
        if let Some(planner) = &mut membership.planner {
            planner.valued = valued;
        } else if !valued.is_empty() {
            membership.begin_plan(now).valued = valued;
            self.timers.set_earliest(Name::Plan(overlay), now);
        }
    }
}

/// Returns whether an application can benefit from extra copies: it is timed, and does not request
/// a single copy.
fn may_vary(spec: &Spec) -> bool {
    matches!(spec.class(), Class::Timed { .. }) && spec.sla.reliability > 0.0
}

/// Returns the utility and cost per second of a second path to `member`. The root and the members
/// in `near` could provide that path.
fn gain(
    member: &Lacking,
    near: &[Lacking],
    root: &Coordinate,
    audience: &Audience,
    price: f64,
) -> Choice {
    let others = near.iter().filter(|other| other.id != member.id);
    let apart = others.map(|other| member.place.estimate_ms(&other.place));
    let from_root = member.place.estimate_ms(root);
    let link_ms = apart.fold(from_root, f64::min);
    let saved = member.missed * (1.0 - member.missed);
    Choice {
        cost: price * link_ms,
        value: audience.worth(from_root, saved),
    }
}

#[cfg(test)]
mod tests {
    use opus_model::utility::Curve;

    use super::*;

    fn member(id: u32, at_ms: f32, missed: f64) -> Lacking {
        let mut point = [0.0; opus_model::coordinate::DIMENSIONS];
        point[0] = at_ms;
        Lacking {
            id: NodeId::from_index(id),
            place: Coordinate::clamped(point, 0.0, 0.1),
            missed,
        }
    }

    #[test]
    fn second_path_pays_with_high_loss_and_near_neighbour() {
        let audience = Audience {
            curve: Curve::linear(),
            latency_ms: 500.0,
        };
        let near = [member(1, 100.0, 0.05), member(2, 110.0, 0.0)];
        let root = member(0, 0.0, 0.0).place;
        let gain = |member: &Lacking, near: &[Lacking], price| {
            gain(member, near, &root, &audience, price).net(1.0)
        };
        // Frames are worth 0.8 per second, a second path saves 4.75 % of them, and the link is 10
        // ms.
        assert!(gain(&near[0], &near, 0.003) > 0.0);
        assert!(gain(&near[0], &near, 0.004) < 0.0);
        assert!(
            gain(&near[0], &near[..1], 0.003) < 0.0,
            "the only other node is the root, 100 ms away"
        );
        assert!(
            gain(&near[1], &near, 0.003) < 0.0,
            "the member misses no frames"
        );
    }

    #[test]
    fn single_copy_trials_back_off_while_they_fail() {
        let pays = Choice {
            cost: 1.0,
            value: 1.5,
        };
        let mut copies = Copies::default();
        let mut changes = Vec::new();
        for minute in 0..100 {
            let before = copies.are_two();
            let second = if before { Choice::default() } else { pays };
            copies.decide(Time::from_secs(60 * minute), second);
            if copies.are_two() != before {
                changes.push(minute);
            }
        }
        assert_eq!(changes, [0, 10, 13, 33, 36, 76, 79]);
        copies.twice_until = None;
        assert!(copies.hold > HOLD_MIN);
        copies.decide(Time::from_secs(6_000), Choice::default());
        copies.decide(Time::from_secs(6_060), pays);
        assert_eq!(
            copies.hold, HOLD_MIN,
            "a successful trial resets the backoff"
        );
    }
}
