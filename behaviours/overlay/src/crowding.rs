//! Frees child slots at a crowded parent.
//!
//! While reserved slots are in use, the parent asks the child with the most slack to find another
//! parent. If it had to refuse a violator, closer members take precedence: a child that is farther
//! away than the violator must yield. At first the child yields only to a parent within its own
//! bound. If no child can, one must take the shortest path that has a free slot.
//!
//! The shortage thus moves outwards, to members that have more possible parents. Each exchange
//! brings a parent's children closer, so even a tree with too few slots converges.

use std::{cmp::Reverse, time::Duration};

use opus_core::{NodeId, Time};

use crate::{
    config,
    ctx::Ctx,
    tree::{self, Child, TreeState},
    wire::{ParentOffer, Pressure},
};

/// A refused violator is remembered for this time. It tries again within two ticks.
const VIOLATOR_TIMEOUT: Duration = Duration::from_secs(13);

/// Failed requests to yield before a child is forced out.
const YIELDS_MAX: u8 = 3;

/// The demand for this member's slots.
#[derive(Debug)]
pub(crate) struct Crowding {
    /// The closest violator that was recently refused for lack of a slot.
    refused: Option<RefusedViolator>,
    /// When a child was last asked to find another parent.
    last_request: Time,
}

#[derive(Clone, Copy, Debug)]
struct RefusedViolator {
    id: NodeId,
    at: Time,
    rtt_us: u32,
    /// Requests to yield since the shortage began.
    yields: u8,
    /// Whether it has been refused before, so it has found no other parent.
    is_repeat: bool,
    /// Start of the shortage.
    since: Time,
}

impl RefusedViolator {
    /// Whether it has probably found another parent. A violator backs off so slowly that it tries
    /// again within half of the time that it has already waited.
    fn is_overdue(&self, now: Time) -> bool {
        now.since(self.at) > config::HEARTBEAT.max(self.at.since(self.since) / 2)
    }
}

/// A child, as a candidate for giving up its slot.
#[derive(Clone, Copy, Debug)]
struct Occupant {
    id: NodeId,
    rtt_us: u32,
    /// Slack of the child alone.
    own_slack_us: i64,
    /// Slack of its whole branch.
    slack_us: i64,
    /// Size of its branch.
    members: u32,
    requests: u16,
}

impl Crowding {
    pub(crate) const fn new() -> Self {
        Self {
            refused: None,
            last_request: Time::ZERO,
        }
    }

    /// Asks a child to make room for the refused violator `from`, unless a closer one is waiting.
    pub(crate) fn on_violator_refused(
        &mut self,
        cx: &mut Ctx<'_>,
        from: NodeId,
        offer: &ParentOffer,
    ) {
        // Below a limited root, no tree may meet all bounds, and the exchanges would go on for
        // good.
        if cx.tree.limits_senders() {
            return;
        }

        let now = cx.local.now;
        let reported_us = offer.rtt_us.unwrap_or(u32::MAX);
        let rtt_us = cx
            .local
            .rtts
            .get(from)
            .map_or(reported_us, |us| us.max(reported_us));
        let waiting = self.waiting(now);
        let rival = waiting.filter(|other| other.id != from && !other.is_overdue(now));
        if rival.is_some_and(|rival| rival.rtt_us <= rtt_us) {
            return;
        }
        self.refused = Some(RefusedViolator {
            id: from,
            at: now,
            rtt_us,
            yields: waiting.map_or(0, |it| it.yields),
            is_repeat: waiting.is_some_and(|it| it.id == from),
            since: waiting.map_or(now, |waiting| waiting.since),
        });
        if self.last_request + config::HEARTBEAT_EARLY <= now {
            self.request_slot(cx, self.refused);
        }
    }

    pub(crate) fn on_child_accepted(&mut self, id: NodeId) {
        self.refused.take_if(|refused| refused.id == id);
    }

    /// Asks a child to find another parent if reserved slots are in use.
    pub(crate) fn restore_reserve(&mut self, cx: &mut Ctx<'_>) {
        self.request_slot(cx, None);
    }

    /// Whether the last free slot is held for a violator other than `id`.
    pub(crate) fn is_promised_to_other(&self, now: Time, id: NodeId) -> bool {
        self.waiting(now).is_some_and(|it| it.id != id)
    }

    fn waiting(&self, now: Time) -> Option<RefusedViolator> {
        self.refused
            .filter(|refused| refused.at + VIOLATOR_TIMEOUT > now)
    }

    fn request_slot(&mut self, cx: &mut Ctx<'_>, violator: Option<RefusedViolator>) {
        if !cx.tree.is_crowded() {
            return;
        }
        let occupants: Vec<Occupant> = cx
            .tree
            .live_children()
            .map(|(id, child)| Occupant {
                id,
                rtt_us: child.rtt_us,
                own_slack_us: own_slack_us(cx.tree, child),
                slack_us: child.slack_us,
                members: child.sums.covered,
                requests: child.requests,
            })
            .collect();
        let Some((id, pressure)) = choose_child(&occupants, violator) else {
            return;
        };
        if let Some(refused) = &mut self.refused {
            let yields = u8::from(pressure == Pressure::Yield);
            refused.yields = refused.yields.saturating_add(yields);
        }
        self.last_request = cx.local.now;
        cx.tree.send_pressure(cx.local, id, pressure);
    }
}

/// Extra delay that `child` tolerates, ignoring its descendants.
fn own_slack_us(tree: &TreeState, child: &Child) -> i64 {
    let Some(direct_us) = child.direct_us else {
        return child.slack_us;
    };
    let bound_us = tree::bound_us(tree.alpha_milli(), direct_us);
    i64::from(bound_us) - i64::from(tree.delay_us().saturating_add(child.rtt_us))
}

/// Chooses the child that should give up its slot, and the urgency of the request.
fn choose_child(
    occupants: &[Occupant],
    violator: Option<RefusedViolator>,
) -> Option<(NodeId, Pressure)> {
    // Each unsuccessful request lowers a child's score, so equal children take turns.
    let score = |it: &Occupant, slack_us: i64| {
        (
            slack_us.max(1) / (i64::from(it.requests) + 1),
            Reverse(it.requests),
        )
    };
    if let Some(violator) = violator {
        let farther = occupants.iter().filter(|it| it.rtt_us > violator.rtt_us);
        let (chosen, pressure) = if violator.yields < YIELDS_MAX || !violator.is_repeat {
            let tolerant = farther.max_by_key(|it| score(it, it.own_slack_us));
            (tolerant, Pressure::Yield)
        } else {
            // Some branch must exceed its bound for a while. Prefer a small branch, and then a
            // distant one, which has more possible parents.
            let smallest = farther.min_by_key(|it| (it.requests, it.members, Reverse(it.rtt_us)));
            (smallest, Pressure::Leave)
        };
        if let Some(it) = chosen {
            return Some((it.id, pressure));
        }
    }
    let tolerant = occupants.iter().max_by_key(|it| score(it, it.slack_us))?;
    Some((tolerant.id, Pressure::Move))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn occupant(index: u32, rtt_us: u32, slack_us: i64) -> Occupant {
        Occupant {
            id: NodeId::from_index(index),
            rtt_us,
            own_slack_us: slack_us,
            slack_us,
            members: index,
            requests: 0,
        }
    }

    fn refused(rtt_us: u32, yields: u8) -> RefusedViolator {
        RefusedViolator {
            id: NodeId::from_index(99),
            at: Time::ZERO,
            rtt_us,
            yields,
            is_repeat: true,
            since: Time::ZERO,
        }
    }

    #[test]
    fn violator_is_overdue_after_half_of_its_wait() {
        let fresh = refused(30, 0);
        assert!(!fresh.is_overdue(Time::from_secs(2)));
        assert!(fresh.is_overdue(Time::from_secs(3)));

        let patient = RefusedViolator {
            at: Time::from_secs(20),
            ..fresh
        };
        assert!(!patient.is_overdue(Time::from_secs(30)));
        assert!(patient.is_overdue(Time::from_secs(31)));
    }

    fn moves(occupants: &[Occupant], refused: Option<RefusedViolator>) -> (NodeId, Pressure) {
        choose_child(occupants, refused).expect("the list is not empty")
    }

    #[test]
    fn asks_branches_with_most_slack_in_turn() {
        let mut occupants = [occupant(1, 10, 50), occupant(2, 20, 90)];
        assert_eq!(moves(&occupants, None).0, occupants[1].id);
        occupants[1].requests = 1;
        assert_eq!(moves(&occupants, None), (occupants[0].id, Pressure::Move));
    }

    #[test]
    fn only_children_farther_than_the_violator_yield() {
        let occupants = [occupant(1, 10, 900), occupant(2, 40, 5), occupant(3, 50, 7)];
        let yields = (occupants[2].id, Pressure::Yield);
        assert_eq!(moves(&occupants, Some(refused(30, 0))), yields);
        assert_eq!(moves(&occupants, Some(refused(50, 0))).1, Pressure::Move);
    }

    #[test]
    fn forces_out_smallest_farthest_branch_when_none_yields() {
        let alone = |index, rtt_us| Occupant {
            members: 1,
            ..occupant(index, rtt_us, 5)
        };
        let occupants = [alone(1, 10), alone(2, 40), alone(3, 50), occupant(9, 60, 5)];
        let leaves = (occupants[2].id, Pressure::Leave);
        assert_eq!(moves(&occupants, Some(refused(30, YIELDS_MAX))), leaves);
        let once = RefusedViolator {
            is_repeat: false,
            ..refused(30, YIELDS_MAX)
        };
        assert_eq!(moves(&occupants, Some(once)).1, Pressure::Yield);
    }

    #[test]
    fn still_picks_a_child_when_request_counts_saturate() {
        let occupants = [1, 2].map(|index| Occupant {
            requests: u16::MAX - u16::try_from(index).unwrap(),
            ..occupant(index, 10, 5)
        });
        assert_eq!(moves(&occupants, None).0, occupants[1].id);
        let saturated = occupants.map(|it| Occupant {
            requests: u16::MAX,
            ..it
        });
        assert_eq!(moves(&saturated, None).1, Pressure::Move);
    }
}
