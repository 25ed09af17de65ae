//! Nodes that serve some applications alone: their operators say so, or their programs are missing.
//!
//! The market sells slots of a cell as if all were alike. So it hears how many of them each
//! application can have, and who has those that it could have. Tenants who could sit anywhere make
//! room for those who cannot.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{NodeId, OverlayId};

use super::{Desk, Desked};
use crate::{Pair, exchange::Limit};

impl Desk {
    /// What each of `apps` can have here, if some nodes do not serve it.
    pub(in crate::cell) fn limits<'a>(
        &self,
        apps: impl Iterator<Item = &'a OverlayId>,
    ) -> BTreeMap<OverlayId, Limit> {
        if self.serve_all() {
            return BTreeMap::new();
        }
        let apps = apps.filter(|&&app| self.nodes.values().any(|node| !node.choice.lets(app)));
        apps.map(|&app| (app, self.limit(app))).collect()
    }

    fn serve_all(&self) -> bool {
        self.nodes.values().all(|node| node.choice.is_any())
    }

    fn limit(&self, app: OverlayId) -> Limit {
        let serving = |node: &&Desked| node.choice.lets(app);
        let nodes = self.nodes.values();
        let (inside, outside): (Vec<_>, Vec<_>) = nodes.partition(serving);
        let tenants = || inside.iter().flat_map(|node| &node.tenants);
        let ours = tenants().filter(|(pair, _)| pair.app == app);
        let has: u32 = ours.map(|(_, slots)| slots).sum();
        let free: u32 = inside.iter().map(|node| node.free()).sum();
        // Who could as well sit outside makes room.
        let outside: Vec<_> = outside.into_iter().filter(|it| it.free() > 0).collect();
        let others = tenants().filter(|(pair, _)| pair.app != app && !outside.is_empty());
        let leave = others.map(|(&pair, &slots)| {
            let open = outside.iter().filter(|node| node.takes(pair));
            slots.min(open.map(|node| node.free()).sum())
        });
        let elsewhere: u32 = outside.iter().map(|node| node.free()).sum();
        Limit {
            slots: has + free + leave.sum::<u32>().min(elsewhere),
            rivals: tenants().map(|(pair, _)| pair.app).collect(),
            served: !inside.is_empty(),
        }
    }

    /// Tenants leave nodes that do not serve them.
    pub(super) fn clear_refused(&mut self, changed: &mut BTreeSet<NodeId>) {
        for (&id, node) in &mut self.nodes {
            let (before, choice) = (node.tenants.len(), &node.choice);
            node.tenants.retain(|pair, _| choice.lets(pair.app));
            if node.tenants.len() < before {
                changed.insert(id);
            }
        }
    }

    /// Where all nodes that serve `pair` are full, somebody there moves to one that does not:
    /// *never back*, so that this ends. `false`: nobody can.
    pub(super) fn make_room(&mut self, pair: Pair, changed: &mut BTreeSet<NodeId>) -> bool {
        if self.serve_all() {
            return false;
        }
        let nodes = self.nodes.iter();
        let (inside, mut outside): (Vec<_>, Vec<_>) =
            nodes.partition(|(_, node)| node.choice.lets(pair.app));
        outside.retain(|(_, node)| node.free() > 0);
        if outside.is_empty() {
            return false;
        }
        let way = inside.iter().find_map(|(from, node)| {
            let mut others = node.tenants.keys().filter(|it| it.app != pair.app);
            others.find_map(|&tenant| {
                let to = outside.iter().find(|(_, node)| node.takes(tenant))?.0;
                Some((**from, *to, tenant))
            })
        });
        let Some((from, to, tenant)) = way else {
            return false;
        };
        if let Some(node) = self.nodes.get_mut(&from) {
            node.drop_some(tenant, 1);
        }
        if let Some(node) = self.nodes.get_mut(&to) {
            *node.tenants.entry(tenant).or_default() += 1;
        }
        changed.extend([from, to]);
        true
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::Few;

    use super::{
        super::tests::{HERE, pair, seated},
        *,
    };
    use crate::{
        cell::wire::{Choice, Offer, TENANTS_MAX},
        exchange::wire::Slots,
    };

    /// Two nodes of two slots; only the first one serves applications 1 and 3.
    fn choosy() -> Desk {
        let mut desk = Desk::default();
        for (index, serves) in [(0, true), (1, false)] {
            let known = [1, 3].map(|app| (OverlayId(app), serves));
            let offer = Offer {
                slots: Slots(2),
                choice: Choice::new(&known.into(), false),
                ..Offer::default()
            };
            desk.on_offer(NodeId::from_index(index), &offer);
        }
        desk
    }

    fn slots(desk: &Desk, app: u64) -> Option<(u32, Vec<u64>)> {
        let mut limits = desk.limits([OverlayId(app)].iter());
        let limit = limits.remove(&OverlayId(app))?;
        Some((limit.slots, limit.rivals.iter().map(|app| app.0).collect()))
    }

    #[test]
    fn who_can_sit_anywhere_makes_room_for_who_cannot() {
        let mut desk = choosy();
        desk.seat(&BTreeMap::from([(pair(2), 2)]), HERE);
        assert_eq!(seated(&desk), [1, 1]);
        assert_eq!(slots(&desk, 1), Some((2, vec![2])));
        let book = BTreeMap::from([(pair(1), 2), (pair(2), 2)]);
        desk.seat(&book, HERE);
        assert_eq!(desk.tenants(NodeId::from_index(0)), [(pair(1), Slots(2))]);
        assert_eq!(desk.unseated(&book), []);
        let more = BTreeMap::from([(pair(1), 3)]);
        desk.seat(&more, HERE);
        assert_eq!(desk.unseated(&more), [(pair(1), 1)]);
    }

    #[test]
    fn the_market_hears_what_is_left_for_whom_and_who_has_the_rest() {
        let mut desk = choosy();
        assert_eq!(
            (slots(&desk, 1), slots(&desk, 2)),
            (Some((2, vec![])), None)
        );
        desk.seat(&BTreeMap::from([(pair(1), 2)]), HERE);
        assert_eq!(slots(&desk, 1), Some((2, vec![1])));
        assert_eq!(
            slots(&desk, 3),
            Some((0, vec![1])),
            "two are free, not there"
        );
        assert_eq!(
            Desk::default().limits([OverlayId(1)].iter()),
            BTreeMap::new()
        );
    }

    #[test]
    fn a_node_with_as_many_tenants_as_it_may_have_takes_no_other() {
        let mut desk = Desk::default();
        let tenants = (0..TENANTS_MAX as u64).map(|app| (pair(app), Slots(1)));
        let offer = Offer {
            slots: Slots(100),
            tenants: Few(tenants.collect()),
            ..Offer::default()
        };
        desk.on_offer(NodeId::from_index(0), &offer);
        let mut book = desk.book();
        book.insert(pair(99), 1);
        desk.seat(&book, HERE);
        assert_eq!(desk.unseated(&book), [(pair(99), 1)]);
    }
}
