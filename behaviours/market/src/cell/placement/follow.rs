//! Moves slots between the nodes of a cell to follow their users, one slot per tenant at a time.

use std::collections::BTreeSet;

use opus_core::NodeId;

use super::{Distances, MemberNode, Placement, crowd_ms};
use crate::{Bidder, cell::distance::UserDelays};

/// Minimum delay gain that justifies starting a program on another node.
const GAIN_MIN_MS: f32 = 25.0;
/// The same for an on-demand tenant, and as a fraction of its users' delay.
const ON_DEMAND_GAIN_MS: f32 = 5.0;
const ON_DEMAND_GAIN: f32 = 0.12;
/// Sum of those fractions over consecutive rounds at which the tenant moves. It follows a crowd in
/// three rounds, but not the noise between two similar demands.
const REGRET_MAX: f32 = 2.5;

/// A move of one slot between two nodes.
#[derive(Clone, Copy, Debug, PartialEq)]
struct SlotMove {
    from: usize,
    to: usize,
    /// The delay of its users before the move.
    delay_ms: f32,
    gain_ms: f32,
}

impl Placement {
    /// Moves one slot of each tenant closer to its users, if the gain justifies it. Returns the
    /// nodes whose tenants changed.
    pub(in crate::cell) fn follow_demand(&mut self, distances: Distances<'_>) -> BTreeSet<NodeId> {
        let mut changed = BTreeSet::new();
        let is_waiting = self.wait_rounds > 0;
        self.wait_rounds = self.wait_rounds.saturating_sub(1);
        let may_move = |bidder: &Bidder| !is_waiting || (distances.is_on_demand)(bidder.app);
        let mut tenants = self.nodes.values().flat_map(|node| node.tenants.keys());
        if self.converged || !tenants.any(may_move) {
            return changed;
        }
        let book = self.book();
        let regrets = std::mem::take(&mut self.regrets);
        let Some(map) = self.map(&book, distances) else {
            return changed;
        };
        let ids: Vec<NodeId> = self.nodes().collect();
        for (bidder, slots) in book.into_iter().filter(|(it, _)| may_move(it)) {
            let user_delays = self.user_delays(Some(&map), distances, bidder, slots);
            let Some(step) =
                user_delays.and_then(|user_delays| self.best_move(bidder, &user_delays))
            else {
                continue;
            };
            if (distances.is_on_demand)(bidder.app) {
                let gain = (step.gain_ms / step.delay_ms).min(1.0);
                if step.gain_ms < ON_DEMAND_GAIN_MS || gain < ON_DEMAND_GAIN {
                    continue;
                }
                let regret = regrets.get(&bidder).unwrap_or(&0.0) + gain;
                self.regrets.insert(bidder, regret);
                if regret < REGRET_MAX {
                    continue;
                }
            } else if step.gain_ms <= GAIN_MIN_MS {
                continue;
            }
            if let Some(node) = self.nodes.get_mut(&ids[step.from]) {
                node.drop_some(bidder, 1);
            }
            if let Some(node) = self.nodes.get_mut(&ids[step.to]) {
                *node.tenants.entry(bidder).or_default() += 1;
            }
            changed.extend([ids[step.from], ids[step.to]]);
        }
        self.converged = !is_waiting && changed.is_empty() && self.regrets.is_empty();
        changed
    }

    /// Returns the best move for a tenant. The target is always a free slot, so the new program
    /// starts before the old one ends.
    fn best_move(&self, bidder: Bidder, user_delays: &UserDelays) -> Option<SlotMove> {
        let nodes: Vec<&MemberNode> = self.nodes.values().collect();
        let reserve = self.reserve();
        let occupied = user_delays.served_ms.iter().enumerate();
        let occupied = occupied.filter_map(|(from, delays)| Some((from, delays.as_ref()?)));
        let steps = occupied.flat_map(|(from, delays)| {
            let free = nodes.iter().enumerate();
            let free = free.filter(move |&(to, node)| {
                to != from && node.has_room_for(bidder) && node.sells_at(reserve)
            });
            let crowd = crowd_ms(nodes[from].has(bidder));
            free.map(move |(to, node)| {
                let gain_ms = delays[from] - delays[to] + crowd - crowd_ms(node.has(bidder) + 1);
                SlotMove {
                    from,
                    to,
                    delay_ms: delays[from],
                    gain_ms,
                }
            })
        });
        steps.max_by(|a, b| a.gain_ms.total_cmp(&b.gain_ms))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use opus_core::pack::Few;
    use opus_model::{OptionalPosition, Position};

    use super::{
        super::{
            STABLE_ROUNDS,
            tests::{HERE, bidder, placed},
        },
        *,
    };
    use crate::{
        cell::wire::{Demand, MemberOffer},
        exchange::wire::Slots,
    };

    /// Two sites 200 ms apart with two nodes each. `users` is each node's demand for application 1.
    fn wide(placement: &mut Placement, users: [f32; 4]) {
        for (users, index) in users.into_iter().zip(0..) {
            let x_us = if index < 2 { 0 } else { 200_000 };
            let offer = MemberOffer {
                slots: Slots(2),
                place: OptionalPosition::at(Position([x_us, 0, 0], 100, 10)),
                demand: Few(vec![Demand {
                    app: 1,
                    slots: users,
                }]),
                ..MemberOffer::default()
            };
            placement.on_offer(NodeId::from_index(index), &offer);
        }
    }

    #[test]
    fn slots_follow_users_in_a_wide_cell() {
        let mut placement = Placement::default();
        wide(&mut placement, [2.0, 0.0, 0.1, 0.0]);
        let book = BTreeMap::from([(bidder(1), 2), (bidder(2), 2)]);
        placement.place(&BTreeMap::from([(bidder(1), 2)]), HERE);
        assert_eq!(placed(&placement), [1, 1, 0, 0]);
        placement.place(&book, HERE);
        for _ in 0..=STABLE_ROUNDS {
            assert!(
                placement.follow_demand(HERE).is_empty(),
                "the placement is already optimal"
            );
        }
        wide(&mut placement, [0.1, 0.0, 2.0, 0.0]);
        // One slot moves at a time.
        for left in [1, 0] {
            assert_eq!(placement.follow_demand(HERE).len(), 2);
            let has = placement.nodes.values().map(|node| node.has(bidder(1)));
            assert_eq!(has.take(2).sum::<u32>(), left);
            assert_eq!(placement.book(), book);
        }
        assert!(placement.follow_demand(HERE).is_empty());
    }

    #[test]
    fn slots_split_with_demand_and_unused_ones_go_first() {
        let mut placement = Placement::default();
        wide(&mut placement, [2.0, 0.0, 0.0, 0.0]);
        placement.place(&BTreeMap::from([(bidder(1), 4)]), HERE);
        assert_eq!(placed(&placement), [2, 2, 0, 0]);
        wide(&mut placement, [1.0, 0.0, 1.0, 0.0]);
        for _ in 0..=STABLE_ROUNDS + 4 {
            placement.follow_demand(HERE);
        }
        let sides = |placement: &Placement| {
            placed(placement)
                .chunks(2)
                .map(|side| side.iter().sum())
                .collect()
        };
        let both: Vec<u32> = sides(&placement);
        assert_eq!(both, [2, 2]);
        wide(&mut placement, [2.0, 0.0, 0.0, 0.0]);
        placement.place(&BTreeMap::from([(bidder(1), 2)]), HERE);
        let both: Vec<u32> = sides(&placement);
        assert_eq!(both, [2, 0]);
    }
}
