//! Slots that follow their users from node to node, one of each application at a time.

use std::collections::BTreeSet;

use opus_core::NodeId;

use super::{Desk, Desked, Distances, crowd_ms};
use crate::{Pair, cell::near::Reach};

/// A slot moves for as many milliseconds of its users' way: somebody has to start there.
const NEARER_MS: f32 = 25.0;

/// A slot that should change nodes.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    from: usize,
    to: usize,
    gain_ms: f32,
}

impl Desk {
    /// Lets one slot of each application come nearer to its users, if that is worth a move. Gives
    /// the nodes whose tenants changed.
    pub(in crate::cell) fn draw_near(&mut self, distances: Distances<'_>) -> BTreeSet<NodeId> {
        let mut changed = BTreeSet::new();
        if self.at_rest || self.waits > 0 {
            self.waits = self.waits.saturating_sub(1);
            return changed;
        }
        let Some(map) = self.map() else {
            return changed;
        };
        let ids: Vec<NodeId> = self.nodes().collect();
        for (pair, slots) in self.book() {
            let reach = self.reach(Some(&map), distances, pair, slots);
            let Some(step) = reach.and_then(|reach| self.best_step(pair, &reach)) else {
                continue;
            };
            if let Some(node) = self.nodes.get_mut(&ids[step.from]) {
                node.drop_some(pair, 1);
            }
            if let Some(node) = self.nodes.get_mut(&ids[step.to]) {
                *node.tenants.entry(pair).or_default() += 1;
            }
            changed.extend([ids[step.from], ids[step.to]]);
        }
        self.at_rest = changed.is_empty();
        changed
    }

    /// The step of a tenant that is worth most. It leads to a free slot, so that somebody serves
    /// there before the old slot ends.
    fn best_step(&self, pair: Pair, reach: &Reach) -> Option<Step> {
        let nodes: Vec<&Desked> = self.nodes.values().collect();
        let seats = reach.served_ms.iter().enumerate();
        let seats = seats.filter_map(|(from, ways)| Some((from, ways.as_ref()?)));
        let steps = seats.flat_map(|(from, ways)| {
            let free = nodes.iter().enumerate();
            let free = free.filter(move |&(to, node)| to != from && node.takes(pair));
            let crowd = crowd_ms(nodes[from].has(pair));
            free.map(move |(to, node)| {
                let gain_ms = ways[from] - ways[to] + crowd - crowd_ms(node.has(pair) + 1);
                Step { from, to, gain_ms }
            })
        });
        let steps = steps.filter(|step| step.gain_ms > NEARER_MS);
        steps.max_by(|a, b| a.gain_ms.total_cmp(&b.gain_ms))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use opus_core::pack::Few;
    use opus_model::{Place, Position};

    use super::{
        super::{
            CALM,
            tests::{HERE, pair, seated},
        },
        *,
    };
    use crate::{
        cell::wire::{Demand, Offer},
        exchange::wire::Slots,
    };

    /// Two nodes at each of two places, 200 ms apart, with so many users of application 1 each.
    fn wide(desk: &mut Desk, users: [f32; 4]) {
        for (users, index) in users.into_iter().zip(0..) {
            let x_us = if index < 2 { 0 } else { 200_000 };
            let offer = Offer {
                slots: Slots(2),
                place: Place::at(Position([x_us, 0, 0], 100, 10)),
                demand: Few(vec![Demand {
                    app: 1,
                    slots: users,
                }]),
                ..Offer::default()
            };
            desk.on_offer(NodeId::from_index(index), &offer);
        }
    }

    #[test]
    fn in_a_wide_cell_slots_are_where_users_are_and_follow_them() {
        let mut desk = Desk::default();
        wide(&mut desk, [2.0, 0.0, 0.1, 0.0]);
        let book = BTreeMap::from([(pair(1), 2), (pair(2), 2)]);
        desk.seat(&BTreeMap::from([(pair(1), 2)]), HERE);
        assert_eq!(seated(&desk), [1, 1, 0, 0]);
        desk.seat(&book, HERE);
        for _ in 0..=CALM {
            assert!(desk.draw_near(HERE).is_empty(), "all is well");
        }
        wide(&mut desk, [0.1, 0.0, 2.0, 0.0]);
        // One slot moves at a time.
        for left in [1, 0] {
            assert_eq!(desk.draw_near(HERE).len(), 2);
            let has = desk.nodes.values().map(|node| node.has(pair(1)));
            assert_eq!(has.take(2).sum::<u32>(), left);
            assert_eq!(desk.book(), book);
        }
        assert!(desk.draw_near(HERE).is_empty());
    }

    #[test]
    fn slots_that_nobody_would_miss_go_first_and_users_who_part_part_slots() {
        let mut desk = Desk::default();
        wide(&mut desk, [2.0, 0.0, 0.0, 0.0]);
        desk.seat(&BTreeMap::from([(pair(1), 4)]), HERE);
        assert_eq!(seated(&desk), [2, 2, 0, 0]);
        wide(&mut desk, [1.0, 0.0, 1.0, 0.0]);
        for _ in 0..=CALM + 4 {
            desk.draw_near(HERE);
        }
        let sides = |desk: &Desk| {
            seated(desk)
                .chunks(2)
                .map(|side| side.iter().sum())
                .collect()
        };
        let both: Vec<u32> = sides(&desk);
        assert_eq!(both, [2, 2]);
        wide(&mut desk, [2.0, 0.0, 0.0, 0.0]);
        desk.seat(&BTreeMap::from([(pair(1), 2)]), HERE);
        let both: Vec<u32> = sides(&desk);
        assert_eq!(both, [2, 0]);
    }
}
