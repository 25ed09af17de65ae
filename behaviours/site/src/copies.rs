//! Copies by value: more of the frames than an application was promised, where that pays.
//!
//! What a spec promises is kept whatever it costs ([plans](crate::plans)). Frames that are missed
//! beyond that are worth something too, by the spec's curve. Members say with their reports how
//! many they miss. Once a minute the root reckons for each what a second way would bring it, less
//! the link that it takes: one as long as that to the nearest other member, at the network's price.
//!
//! - Of one sender: a plan is made as soon as a second way pays for one member. How far it goes is
//!   decided there, between whole plans.
//! - Where many send: all hear each sender over two ways if that pays for all together. What one
//!   way alone would miss cannot be seen while there are two; so it is tried again after ten
//!   minutes, and after twice as long each time that it was not enough.
//!
//! A spec that asks for one copy, by a reliability of 0, gets one.
//!
//! Weaknesses. A second way is taken to fail as often as the first, and independently. What members
//! say that they miss is believed, as with complaints. Of flows with fewer than some three frames a
//! second too few are due to tell.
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

/// Between two looks at what members miss.
const LOOK: Duration = Duration::from_secs(60);
/// How long all get two copies before one is tried again, at first and at most.
const HOLD_MIN: Duration = Duration::from_secs(600);
const HOLD_MAX: Duration = Duration::from_secs(7_200);
/// How long one way is tried: members tell of the last minute, each half minute.
const TRIAL: Duration = Duration::from_secs(180);
/// Members among which the nearest is looked for. Of more, a sample.
const NEAR_MAX: usize = 96;

/// What the root of an overlay found at its last look.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Copies {
    looked: Option<Time>,
    /// Where many send: until when all get their frames over two ways.
    twice_until: Option<Time>,
    /// And how long that lasts in all.
    hold: Duration,
    /// What one way misses is known from then on.
    known_at: Time,
    /// What that was worth by what one way missed, and cost, a second.
    found: Choice,
}

/// A member that misses frames.
#[derive(Clone, Copy, Debug)]
struct Lacking {
    id: NodeId,
    place: Coordinate,
    /// Share of its frames.
    missed: f64,
}

impl Copies {
    /// Whether all are to have two copies of each frame.
    pub(crate) const fn are_two(&self) -> bool {
        self.twice_until.is_some()
    }

    /// Where many send: `second` says what a second way would bring and cost, by what was missed
    /// lately.
    fn decide(&mut self, now: Time, second: Choice) {
        match self.twice_until {
            Some(until) if now < until => {}
            // One way is tried again.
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

/// Whether more than its promise may be made of an application: it is neither complete already, nor
/// asks for one copy.
fn may_vary(spec: &Spec) -> bool {
    matches!(spec.class(), Class::Timed { .. }) && spec.sla.reliability > 0.0
}

/// What a second way would bring a member a second, and what the link for it costs. `near`: others
/// that could feed it, besides the root.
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
    fn a_second_way_pays_where_much_is_missed_and_somebody_is_near() {
        let audience = Audience {
            curve: Curve::linear(),
            latency_ms: 500.0,
        };
        let near = [member(1, 100.0, 0.05), member(2, 110.0, 0.0)];
        let root = member(0, 0.0, 0.0).place;
        let gain = |member: &Lacking, near: &[Lacking], price| {
            gain(member, near, &root, &audience, price).net(1.0)
        };
        // Worth 0.8 a second, of which a second way saves 4.75 %; 10 ms away.
        assert!(gain(&near[0], &near, 0.003) > 0.0);
        assert!(gain(&near[0], &near, 0.004) < 0.0);
        assert!(
            gain(&near[0], &near[..1], 0.003) < 0.0,
            "only the root, 100 ms away"
        );
        assert!(gain(&near[1], &near, 0.003) < 0.0, "it misses nothing");
    }

    #[test]
    fn one_way_is_tried_again_ever_more_rarely_while_it_is_not_enough() {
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
        assert_eq!(copies.hold, HOLD_MIN, "it was enough once");
    }
}
