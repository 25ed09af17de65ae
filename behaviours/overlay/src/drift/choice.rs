//! Parent choice: the rule by which a member improves its position in the tree.
//!
//! Each member drifts to the cheapest known parent that keeps its whole branch within the delay
//! bound. Together, the members build a LAST from partial knowledge.
//!
//! Source: Opus 3.1; Khuller, Raghavachari, Young 1995.

use opus_core::NodeId;

use crate::{
    broken::{self, Rule},
    discovery::Candidate,
    tree::tolerant_bound_us,
    wire::OfferKind,
};

/// The weight of an edge is its cost plus the resulting tree delay divided by this number.
///
/// Among edges of similar cost, this prefers the shorter path. That leaves slack for the
/// descendants, so more of their cheap edges satisfy the bound. On ten networks of 200 members at
/// alpha 1.5, the tree cost 0.968 of the central LAST without the term, and 0.959 with 6 %. With 3,
/// 10, 15 and 20 % it cost 0.964 to 0.969.
const DELAY_DIVISOR: u64 = 16;

/// A member's current attachment to the tree. Delays are RTTs in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attachment {
    /// Direct RTT to the root.
    pub(crate) direct_us: u32,
    /// RTT to the root along the tree.
    pub(crate) delay_us: u32,
    /// Cost of the edge to the parent.
    pub(crate) cost_us: u32,
    /// Extra delay that the branch tolerates.
    pub(crate) slack_us: i64,
    /// The knob.
    pub(crate) alpha_milli: u32,
    /// A new edge must weigh less than this fraction of the current edge, in thousandths.
    pub(crate) gain_milli: u32,
    /// Gains and violations up to this size count as noise.
    pub(crate) jitter_us: u32,
    /// Whether delay counts in the weight, so that a costlier edge can win with a shorter path.
    pub(crate) weighs_delay: bool,
    /// Whether the parent needs the slot for a closer member, at any cost to this one.
    pub(crate) must_go: bool,
}

/// Result of [`choose`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// No candidate is better than the current parent.
    Stay,
    /// The member is over its bound, and no candidate improves that.
    Stuck,
    /// This candidate looks best, but its tree position must be refreshed first.
    Ask(NodeId),
    /// Send an offer to this candidate.
    Offer(NodeId, OfferKind),
}

impl Attachment {
    fn bound_us(&self) -> u32 {
        tolerant_bound_us(self.alpha_milli, self.direct_us, self.jitter_us)
    }

    /// Weight of an edge that costs `cost_us` and results in a tree delay of `delay_us`.
    fn weight_us(&self, cost_us: u32, delay_us: u32) -> u64 {
        let part = if self.weighs_delay {
            u64::from(delay_us) / DELAY_DIVISOR
        } else {
            0
        };
        u64::from(cost_us) + part
    }
}

/// Chooses the lightest candidate that meets three conditions:
///
/// 1. The member stays within its own delay bound.
/// 2. The new edge is lighter than the current edge.
/// 3. The delay rises by no more than the slack of the branch.
///
/// A member over its bound ignores the second condition, and falls back to any shorter path. A
/// member that must go falls back to the shortest path with a free slot. The caller excludes
/// candidates that would close a loop.
pub(crate) fn choose(current: &Attachment, candidates: &[Candidate]) -> Choice {
    let violates = current.delay_us > current.bound_us();
    let delay = |c: &Candidate| c.delay_us.saturating_add(c.rtt_us);
    let best = candidates
        .iter()
        .filter(|c| fits(current, c, violates))
        .min_by_key(|c| (current.weight_us(c.cost_us, delay(c)), delay(c), c.id));
    let fallback = || {
        candidates
            .iter()
            .filter(|c| current.must_go && c.has_slot || violates && delay(c) < current.delay_us)
            .min_by_key(|c| (delay(c), c.id))
    };
    let kind = if violates {
        OfferKind::Violator
    } else {
        OfferKind::Cheaper
    };
    match best.or_else(fallback) {
        Some(candidate) if candidate.fresh => Choice::Offer(candidate.id, kind),
        Some(candidate) => Choice::Ask(candidate.id),
        None if violates => Choice::Stuck,
        None => Choice::Stay,
    }
}

fn fits(current: &Attachment, candidate: &Candidate, violates: bool) -> bool {
    let delay_us = candidate.delay_us.saturating_add(candidate.rtt_us);
    let rise_us = i64::from(delay_us) - i64::from(current.delay_us);
    let within = delay_us <= current.bound_us();
    let harmless = rise_us <= 0 || rise_us <= current.slack_us || broken::is_broken(Rule::Slack);
    let most_us = current.weight_us(current.cost_us, current.delay_us)
        * u64::from(current.gain_milli)
        / 1_000;
    let weight_us = current.weight_us(candidate.cost_us, delay_us) + u64::from(current.jitter_us);
    let cheaper = candidate.has_slot && weight_us < most_us;
    within && harmless && (violates || cheaper)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: Attachment = Attachment {
        jitter_us: 0,
        direct_us: 100,
        delay_us: 120,
        cost_us: 60,
        slack_us: 30,
        alpha_milli: 1_500,
        gain_milli: 995,
        weighs_delay: true,
        must_go: false,
    };

    fn candidate(index: u32, rtt_us: u32, delay_us: u32) -> Candidate {
        Candidate {
            id: NodeId::from_index(index),
            rtt_us,
            cost_us: rtt_us,
            delay_us,
            fresh: true,
            has_slot: true,
        }
    }

    fn offer(index: u32, kind: OfferKind) -> Choice {
        Choice::Offer(NodeId::from_index(index), kind)
    }

    #[test]
    fn chooses_cheapest_candidate_within_the_bound() {
        let candidates = [
            candidate(1, 20, 140),
            candidate(2, 40, 100),
            candidate(3, 50, 50),
        ];
        assert_eq!(choose(&CURRENT, &candidates), offer(2, OfferKind::Cheaper));
    }

    #[test]
    fn ranks_by_cost_and_filters_by_delay() {
        let priced = |index, rtt_us, cost_us| Candidate {
            cost_us,
            ..candidate(index, rtt_us, 100)
        };
        let cheap_but_late = priced(1, 60, 1);
        let cheap = priced(2, 50, 20);
        let near = priced(3, 10, 30);
        let near_but_costly = priced(4, 5, 60);
        let all = [cheap_but_late, near, near_but_costly, cheap];
        assert_eq!(choose(&CURRENT, &all), offer(2, OfferKind::Cheaper));
        assert_eq!(choose(&CURRENT, &all[..3]), offer(3, OfferKind::Cheaper));
        assert_eq!(
            choose(&CURRENT, &[cheap_but_late, near_but_costly]),
            Choice::Stay
        );
    }

    #[test]
    fn violator_prefers_the_bound_to_a_low_cost() {
        let current = Attachment {
            delay_us: 200,
            ..CURRENT
        };
        let within = Candidate {
            cost_us: 900,
            ..candidate(1, 50, 100)
        };
        let beyond = Candidate {
            cost_us: 1,
            ..candidate(2, 60, 100)
        };
        assert_eq!(
            choose(&current, &[beyond, within]),
            offer(1, OfferKind::Violator)
        );
    }

    #[test]
    fn rejects_delay_increase_beyond_the_branch_slack() {
        let rising = [candidate(1, 20, 129)];
        assert_eq!(choose(&CURRENT, &rising), offer(1, OfferKind::Cheaper));
        let tight = Attachment {
            slack_us: 28,
            ..CURRENT
        };
        assert_eq!(choose(&tight, &rising), Choice::Stay);
        let falling = [candidate(1, 20, 99)];
        let broken = Attachment {
            slack_us: -5,
            ..CURRENT
        };
        assert_eq!(choose(&broken, &falling), offer(1, OfferKind::Cheaper));
    }

    #[test]
    fn prefers_shorter_path_at_similar_cost() {
        let current = Attachment {
            delay_us: 140,
            ..CURRENT
        };
        let shorter = candidate(1, 60, 10);
        assert_eq!(choose(&current, &[shorter]), offer(1, OfferKind::Cheaper));
        let longer = candidate(2, 60, 79);
        assert_eq!(choose(&current, &[longer]), Choice::Stay);
        let costlier = candidate(3, 62, 10);
        assert_eq!(choose(&current, &[costlier]), offer(3, OfferKind::Cheaper));
        let settled = Attachment {
            weighs_delay: false,
            ..current
        };
        assert_eq!(choose(&settled, &[shorter, costlier]), Choice::Stay);
    }

    #[test]
    fn ignores_gains_within_the_noise() {
        let current = Attachment {
            cost_us: 1_000,
            ..CURRENT
        };
        let hardly_cheaper = Candidate {
            cost_us: 999,
            ..candidate(1, 20, 100)
        };
        assert_eq!(choose(&current, &[hardly_cheaper]), Choice::Stay);
    }

    #[test]
    fn violator_accepts_costlier_edge_or_any_shorter_path() {
        let current = Attachment {
            delay_us: 200,
            slack_us: -50,
            ..CURRENT
        };
        let costly = [candidate(1, 90, 50)];
        assert_eq!(choose(&current, &costly), offer(1, OfferKind::Violator));
        let long = [candidate(1, 90, 100), candidate(2, 90, 90)];
        assert_eq!(choose(&current, &long), offer(2, OfferKind::Violator));
        assert_eq!(choose(&current, &[candidate(1, 90, 110)]), Choice::Stuck);
    }

    #[test]
    fn forced_switch_takes_shortest_path_with_a_free_slot() {
        let current = Attachment {
            must_go: true,
            cost_us: u32::MAX,
            slack_us: i64::MAX,
            ..CURRENT
        };
        let full = Candidate {
            has_slot: false,
            ..candidate(4, 20, 140)
        };
        let beyond = [candidate(1, 20, 190), candidate(2, 90, 100), full];
        assert_eq!(choose(&CURRENT, &beyond), Choice::Stay);
        assert_eq!(choose(&current, &beyond), offer(2, OfferKind::Cheaper));
        let within = [beyond[0], candidate(3, 80, 60)];
        assert_eq!(choose(&current, &within), offer(3, OfferKind::Cheaper));
    }

    #[test]
    fn queries_candidate_with_unknown_position_first() {
        let unknown = Candidate {
            fresh: false,
            ..candidate(1, 20, 80)
        };
        let known = candidate(2, 30, 80);
        let asked = Choice::Ask(NodeId::from_index(1));
        assert_eq!(choose(&CURRENT, &[unknown, known]), asked);
    }

    #[test]
    fn only_violators_offer_to_a_full_candidate() {
        let full = Candidate {
            has_slot: false,
            ..candidate(1, 20, 80)
        };
        assert_eq!(choose(&CURRENT, &[full]), Choice::Stay);
        let current = Attachment {
            delay_us: 200,
            ..CURRENT
        };
        assert_eq!(choose(&current, &[full]), offer(1, OfferKind::Violator));
    }

    #[test]
    fn gain_must_exceed_the_jitter() {
        let home = Attachment {
            jitter_us: 25,
            ..CURRENT
        };

        assert_eq!(choose(&home, &[candidate(1, 40, 80)]), Choice::Stay);
        assert_eq!(
            choose(&home, &[candidate(1, 30, 90)]),
            offer(1, OfferKind::Cheaper)
        );
    }

    #[test]
    fn detour_within_the_jitter_is_no_violation() {
        let with_delay = |delay_us| Attachment {
            jitter_us: 80,
            delay_us,
            ..CURRENT
        };

        assert_eq!(choose(&with_delay(180), &[]), Choice::Stay);
        assert_eq!(choose(&with_delay(181), &[]), Choice::Stuck);
    }
}
