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
//! A spec with a reliability of 0 or with `sender_copies` always gets a single copy.
//!
//! Limitations: the second path is assumed to fail independently and as often as the first.
//! Members' loss reports are trusted. Flows below about three frames per second give too few
//! samples.
//!
//! Source: Opus 3.2 and 3.4: redundant transmission follows the marginal utility of reliability.

use std::{collections::BTreeSet, time::Duration};

use opus_apps::Spec;
use opus_core::{Backoff, NodeId, OverlayId, Time};
use opus_model::{
    Class,
    audience::{Audience, Choice},
    coordinate::Coordinate,
};
use rand::seq::IteratorRandom;

use super::roster::Roster;
use crate::{ctx::Ctx, plans::RELAY_NODES_MAX};

/// Interval between two evaluations.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(60);
/// Time with two copies before a single copy is tried again.
const HOLD: Backoff = Backoff::from_secs(600, 7_200);
/// Duration of a single-copy trial. Members report the last minute's loss every half minute.
const TRIAL: Duration = Duration::from_secs(180);
/// Maximum number of members searched for the nearest neighbour. Larger overlays are sampled.
const NEAR_MAX: usize = 96;

/// The root's decision on redundant copies for one overlay.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Copies {
    evaluated_at: Option<Time>,
    /// With many senders: end of the current period with two copies.
    twice_until: Option<Time>,
    /// Length of that period.
    hold: Duration,
    /// The time from which reports reflect the loss of a single path.
    known_at: Time,
    /// Utility and cost per second of the second copy, when it was enabled.
    second: Choice,
}

/// The position and frame loss of one member.
#[derive(Clone, Copy, Debug)]
struct MemberLoss {
    id: NodeId,
    place: Coordinate,
    /// Fraction of frames missed.
    missed: f64,
}

impl Copies {
    /// Returns the utility and cost per second of the second copy, while all members receive one.
    pub(super) fn second_copy(&self) -> Option<Choice> {
        self.are_two().then_some(self.second)
    }

    /// Evaluates the members' loss if that is due.
    ///
    /// With one sender, returns the sinks for which a second path pays off. Returns `None` with
    /// many senders, or if no evaluation ran.
    pub(super) fn evaluate(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        roster: &Roster,
    ) -> Option<BTreeSet<NodeId>> {
        let price = ctx.config.cost_price;
        let audience = ctx.directory.audience(overlay)?;
        let root = Coordinate::from(ctx.position?);
        if !ctx.directory.spec(overlay).is_some_and(allows_extra_copies) {
            *self = Self::default();
            return None;
        }
        if price <= 0.0
            || self
                .evaluated_at
                .is_some_and(|at| now.since(at) < EVALUATION_INTERVAL)
        {
            return None;
        }
        self.evaluated_at = Some(now);
        let joined = roster
            .with_positions()
            .map(|(id, member, place)| MemberLoss {
                id,
                place,
                missed: f64::from(member.missed) / 1e4,
            });
        let joined: Vec<MemberLoss> = joined.collect();
        let near = joined.iter().copied().sample(&mut ctx.rng, NEAR_MAX);
        let gain = |member: &MemberLoss| gain(member, &near, &root, &audience, price);
        if ctx.directory.has_many_senders(overlay) {
            let gains = joined.iter().map(gain);
            let total = gains.fold(Choice::default(), |sum, one| Choice {
                cost: sum.cost + one.cost,
                value: sum.value + one.value,
            });
            self.decide(now, total);
            return None;
        }
        let paying = joined.iter().filter(|member| gain(member).net(1.0) > 0.0);
        Some(
            paying
                .map(|member| member.id)
                .take(RELAY_NODES_MAX)
                .collect(),
        )
    }

    /// Returns whether all members receive two copies of each frame.
    const fn are_two(&self) -> bool {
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
                self.second = second;
                self.hold = HOLD.after(self.hold);
                self.twice_until = Some(now + self.hold);
            }
            None => self.hold = Duration::ZERO,
        }
    }
}

/// Returns whether an application can benefit from extra copies: it is timed, and does not request
/// a single copy.
fn allows_extra_copies(spec: &Spec) -> bool {
    matches!(spec.class(), Class::Timed { .. })
        && spec.sla.reliability > 0.0
        && spec.sender_copies().is_none()
}

/// Returns the utility and cost per second of a second path to `member`. The root and the members
/// in `near` could provide that path.
fn gain(
    member: &MemberLoss,
    near: &[MemberLoss],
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

    fn member(id: u32, at_ms: f32, missed: f64) -> MemberLoss {
        let mut point = [0.0; opus_model::coordinate::DIMENSIONS];
        point[0] = at_ms;
        MemberLoss {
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
        let gain = |member: &MemberLoss, near: &[MemberLoss], price| {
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
        assert!(copies.hold > HOLD.min);
        copies.decide(Time::from_secs(6_000), Choice::default());
        copies.decide(Time::from_secs(6_060), pays);
        assert_eq!(
            copies.hold, HOLD.min,
            "a successful trial resets the backoff"
        );
    }
}
