//! Frees child slots at a crowded parent.
//!
//! While reserved slots are in use, the parent asks the child with the most slack to find another
//! parent. If it had to refuse a violator, closer members take precedence: a child that is farther
//! away than the violator must yield. At first the child yields only to a parent within its own
//! bound. If no child can, one must take the shortest path that has a free slot.
//!
//! The shortage thus moves outwards, to members that have more possible parents. Each exchange
//! brings a parent's children closer, so even a tree with too few slots converges.
//!
//! # Appeals
//!
//! Distance only suggests that a member has other parents: the farthest may have none. A violator
//! that backs off is *stuck*, and its offers state its *excess*, the fraction by which it
//! exceeds its bound. If no child is farther away, the parent *appeals* to its leaves in turn. A
//! leaf gives way if another parent costs it at most half of that excess. The violator then keeps
//! the slot against all members with a smaller excess, so the two do not swap again. The leaf
//! forces out no other child either, because that one could in turn force out the violator.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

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

/// A leaf concedes half of the violator's excess, so that noise cannot reverse the exchange.
const CONCESSION_DIVISOR: u16 = 2;

/// Limit on a stored excess, which is not verified. It is twice the largest concession.
const RELIEF_MILLI_MAX: u16 = 200;

/// The demand for this member's slots.
#[derive(Debug)]
pub(crate) struct Crowding {
    /// The recently refused violator that gets the next free slot.
    refused: Option<RefusedViolator>,
    /// When a child was last asked to find another parent.
    last_request: Time,
    /// The children that got their slot by appeal. At most one entry per slot.
    reliefs: BTreeMap<NodeId, Relief>,
}

#[derive(Clone, Copy, Debug)]
struct Relief {
    former_excess_milli: u16,
    /// The leaf that gave way.
    leaf: NodeId,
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
    /// Its excess if it is stuck, and otherwise 0.
    excess_milli: u16,
    /// Whether it gave way to one of the present children.
    has_conceded: bool,
    /// The last appeal on its behalf.
    appeal: Option<Appeal>,
}

#[derive(Clone, Copy, Debug)]
struct Appeal {
    leaf: NodeId,
    /// Index of that leaf, in descending order of distance.
    turn: usize,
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
    /// Its former excess if it got the slot by appeal, and otherwise 0.
    relieved_milli: u16,
}

impl Crowding {
    pub(crate) const fn new() -> Self {
        Self {
            refused: None,
            last_request: Time::ZERO,
            reliefs: BTreeMap::new(),
        }
    }

    /// Asks a child to make room for the refused violator `from`, unless another has precedence.
    pub(crate) fn on_violator_refused(
        &mut self,
        cx: &mut Ctx<'_>,
        from: NodeId,
        offer: &ParentOffer,
    ) {
        let now = cx.local.now;
        let reported_us = offer.rtt_us.unwrap_or(u32::MAX);
        let rtt_us = cx
            .local
            .rtts
            .get(from)
            .map_or(reported_us, |us| us.max(reported_us));
        let waiting = self.waiting(now);
        let previous = waiting.filter(|waiting| waiting.id == from);
        let violator = RefusedViolator {
            id: from,
            at: now,
            rtt_us,
            yields: waiting.map_or(0, |waiting| waiting.yields),
            is_repeat: previous.is_some(),
            since: waiting.map_or(now, |waiting| waiting.since),
            excess_milli: offer.excess_milli.unwrap_or(0),
            has_conceded: self
                .reliefs
                .iter()
                .any(|(&child, relief)| relief.leaf == from && cx.tree.child(child).is_some()),
            appeal: previous.and_then(|previous| previous.appeal),
        };

        let occupants = self.occupants(cx.tree);
        if waiting.is_some_and(|waiting| !violator.supersedes(&waiting, &occupants)) {
            return;
        }
        self.refused = Some(violator);

        if self.last_request + config::HEARTBEAT_EARLY > now {
            return;
        }
        // A leaf gives way only if that brings the violator's branch within the bound.
        if violator.needs_appeal(&occupants)
            && offer.slack_us >= 0
            && cx.tree.is_crowded()
            && let Some(appeal) = next_appeal(&occupants, violator.appeal)
        {
            self.refused = Some(RefusedViolator {
                appeal: Some(appeal),
                ..violator
            });
            self.last_request = now;
            let concession_milli = violator.excess_milli / CONCESSION_DIVISOR;
            cx.tree.send_appeal(cx.local, appeal.leaf, concession_milli);
        } else {
            self.request_slot(cx, self.refused);
        }
    }

    pub(crate) fn on_child_accepted(&mut self, tree: &TreeState, id: NodeId) {
        self.reliefs
            .retain(|&child, _| child != id && tree.child(child).is_some());

        if let Some(violator) = self.refused.take_if(|refused| refused.id == id)
            && let Some(appeal) = violator.appeal
        {
            let relief = Relief {
                former_excess_milli: violator.excess_milli.min(RELIEF_MILLI_MAX),
                leaf: appeal.leaf,
            };
            self.reliefs.insert(id, relief);
        }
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
        let occupants = self.occupants(cx.tree);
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

    fn occupants(&self, tree: &TreeState) -> Vec<Occupant> {
        tree.live_children()
            .map(|(id, child)| Occupant {
                id,
                rtt_us: child.rtt_us,
                own_slack_us: own_slack_us(tree, child),
                slack_us: child.slack_us,
                members: child.sums.covered,
                requests: child.requests,
                relieved_milli: self
                    .reliefs
                    .get(&id)
                    .map_or(0, |relief| relief.former_excess_milli),
            })
            .collect()
    }
}

impl RefusedViolator {
    /// Whether this violator, which has just been refused, takes the place of `waiting`.
    fn supersedes(&self, waiting: &Self, occupants: &[Occupant]) -> bool {
        if self.id == waiting.id || (self.excess_milli > 0 && waiting.is_overdue(self.at)) {
            return true;
        }

        // The leaf that has given way is now a closer violator, and would take its slot back.
        if let Some(appeal) = waiting.appeal
            && occupants.iter().all(|child| child.id != appeal.leaf)
        {
            return false;
        }

        if self.has_conceded != waiting.has_conceded {
            return waiting.has_conceded;
        }

        let distance_decides = occupants
            .iter()
            .any(|child| self.outranks(child) || waiting.outranks(child));
        if distance_decides || self.excess_milli == waiting.excess_milli {
            self.rtt_us < waiting.rtt_us
        } else {
            self.excess_milli > waiting.excess_milli
        }
    }

    /// Whether it has probably found another parent. A violator backs off so slowly that it tries
    /// again within half of the time that it has already waited.
    fn is_overdue(&self, now: Time) -> bool {
        now.since(self.at) > config::HEARTBEAT.max(self.at.since(self.since) / 2)
    }

    fn needs_appeal(&self, occupants: &[Occupant]) -> bool {
        self.excess_milli > 0 && !occupants.iter().any(|child| self.outranks(child))
    }

    /// Whether `child` must yield its slot to this violator.
    const fn outranks(&self, child: &Occupant) -> bool {
        child.rtt_us > self.rtt_us && child.relieved_milli <= self.excess_milli
    }
}

/// Chooses the next leaf to ask. The farthest is first, because a detour adds the smallest
/// fraction to its delay.
fn next_appeal(occupants: &[Occupant], last: Option<Appeal>) -> Option<Appeal> {
    let mut leaves: Vec<&Occupant> = occupants
        .iter()
        .filter(|child| child.members <= 1)
        .collect();
    leaves.sort_by_key(|leaf| Reverse(leaf.rtt_us));

    let turn = last
        .map_or(0, |last| last.turn + 1)
        .checked_rem(leaves.len())?;
    Some(Appeal {
        leaf: leaves[turn].id,
        turn,
    })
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
        let farther = occupants.iter().filter(|child| violator.outranks(child));
        let is_patient =
            violator.yields < YIELDS_MAX || !violator.is_repeat || violator.has_conceded;
        let (chosen, pressure) = if is_patient {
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
            relieved_milli: 0,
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
            excess_milli: 0,
            has_conceded: false,
            appeal: None,
        }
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
    fn only_stuck_violator_supersedes_a_closer_overdue_one() {
        let occupants = [occupant(1, 90, 5)];
        let supersedes = |second, excess_milli| {
            let farther = RefusedViolator {
                id: NodeId::from_index(98),
                at: Time::from_secs(second),
                excess_milli,
                ..refused(40, 0)
            };
            farther.supersedes(&refused(30, 0), &occupants)
        };

        assert!(supersedes(3, 50));
        assert!(!supersedes(1, 50));
        assert!(!supersedes(3, 0));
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
