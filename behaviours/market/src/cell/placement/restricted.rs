//! Placement on nodes that serve only some applications, by the operator's choice or because a
//! program is missing.
//!
//! The exchange treats all slots of a cell as equal. It therefore receives a [`Limit`] for each
//! restricted application: the slots open to it, and the applications that occupy them.
//! Unrestricted tenants move to make room for restricted ones.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{NodeId, OverlayId};

use super::{MemberNode, Placement};
use crate::{Bidder, exchange::Limit};

impl Placement {
    /// Returns the limit of each of `apps` that some nodes do not serve.
    pub(in crate::cell) fn limits<'a>(
        &self,
        apps: impl Iterator<Item = &'a OverlayId>,
    ) -> BTreeMap<OverlayId, Limit> {
        if self.serve_all() {
            return BTreeMap::new();
        }
        let apps = apps.filter(|&&app| self.nodes.values().any(|node| !node.choice.allows(app)));
        apps.map(|&app| (app, self.limit(app))).collect()
    }

    /// Returns whether any node offers slots to `app`.
    pub(in crate::cell) fn serves(&self, app: OverlayId) -> bool {
        (self.nodes.values()).any(|node| node.slots > 0 && node.choice.allows(app))
    }

    fn serve_all(&self) -> bool {
        self.nodes.values().all(|node| node.choice.is_any())
    }

    fn limit(&self, app: OverlayId) -> Limit {
        let serving = |node: &&MemberNode| node.choice.allows(app);
        let nodes = self.nodes.values();
        let (inside, outside): (Vec<_>, Vec<_>) = nodes.partition(serving);
        let tenants = || inside.iter().flat_map(|node| &node.tenants);
        let of_app = tenants().filter(|(bidder, _)| bidder.app == app);
        let has: u32 = of_app.map(|(_, slots)| slots).sum();
        let free: u32 = inside.iter().map(|node| node.free()).sum();
        // Count the slots that other tenants could free by moving to the remaining nodes.
        let outside: Vec<_> = outside.into_iter().filter(|it| it.free() > 0).collect();
        let others = tenants().filter(|(bidder, _)| bidder.app != app && !outside.is_empty());
        let leave = others.map(|(&bidder, &slots)| {
            let open = outside.iter().filter(|node| node.has_room_for(bidder));
            slots.min(open.map(|node| node.free()).sum())
        });
        let elsewhere: u32 = outside.iter().map(|node| node.free()).sum();
        Limit {
            slots: has + free + leave.sum::<u32>().min(elsewhere),
            rivals: tenants().map(|(bidder, _)| bidder.app).collect(),
            served: inside.iter().any(|node| node.slots > 0),
        }
    }

    /// Evicts tenants from nodes that do not serve them.
    pub(super) fn evict_rejected(&mut self, changed: &mut BTreeSet<NodeId>) {
        for (&id, node) in &mut self.nodes {
            let (before, choice) = (node.tenants.len(), &node.choice);
            node.tenants.retain(|bidder, _| choice.allows(bidder.app));
            if node.tenants.len() < before {
                changed.insert(id);
            }
        }
    }

    /// Frees a slot for `bidder` by moving another tenant to a node that does not serve `bidder`.
    /// Moves go in this direction only, so repeated calls terminate. Returns `false` if no tenant
    /// can move.
    pub(super) fn make_room(&mut self, bidder: Bidder, changed: &mut BTreeSet<NodeId>) -> bool {
        if self.serve_all() {
            return false;
        }
        let nodes = self.nodes.iter();
        let (inside, mut outside): (Vec<_>, Vec<_>) =
            nodes.partition(|(_, node)| node.choice.allows(bidder.app));
        outside.retain(|(_, node)| node.free() > 0);
        if outside.is_empty() {
            return false;
        }
        let candidate = inside.iter().find_map(|(from, node)| {
            let mut others = node.tenants.keys().filter(|it| it.app != bidder.app);
            others.find_map(|&tenant| {
                let to = outside
                    .iter()
                    .find(|(_, node)| node.has_room_for(tenant))?
                    .0;
                Some((**from, *to, tenant))
            })
        });
        let Some((from, to, tenant)) = candidate else {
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
        super::tests::{HERE, bidder, placed},
        *,
    };
    use crate::{
        cell::wire::{AppFilter, MemberOffer, TENANTS_MAX},
        exchange::wire::Slots,
    };

    /// Two nodes with two slots each. Only the first serves applications 1 and 3.
    fn restricted() -> Placement {
        let mut placement = Placement::default();
        for (index, serves) in [(0, true), (1, false)] {
            let known = [1, 3].map(|app| (OverlayId(app), serves));
            let offer = MemberOffer {
                slots: Slots(2),
                choice: AppFilter::new(&known.into(), false),
                ..MemberOffer::default()
            };
            placement.on_offer(NodeId::from_index(index), &offer);
        }
        placement
    }

    fn slots(placement: &Placement, app: u64) -> Option<(u32, Vec<u64>)> {
        let mut limits = placement.limits([OverlayId(app)].iter());
        let limit = limits.remove(&OverlayId(app))?;
        Some((limit.slots, limit.rivals.iter().map(|app| app.0).collect()))
    }

    #[test]
    fn unrestricted_tenant_makes_room_for_restricted_one() {
        let mut placement = restricted();
        placement.place(&BTreeMap::from([(bidder(2), 2)]), HERE);
        assert_eq!(placed(&placement), [1, 1]);
        assert_eq!(slots(&placement, 1), Some((2, vec![2])));
        let book = BTreeMap::from([(bidder(1), 2), (bidder(2), 2)]);
        placement.place(&book, HERE);
        assert_eq!(
            placement.tenants(NodeId::from_index(0)),
            [(bidder(1), Slots(2))]
        );
        assert_eq!(placement.unplaced(&book), []);
        let more = BTreeMap::from([(bidder(1), 3)]);
        placement.place(&more, HERE);
        assert_eq!(placement.unplaced(&more), [(bidder(1), 1)]);
    }

    #[test]
    fn limits_list_available_slots_and_rivals() {
        let mut placement = restricted();
        assert_eq!(
            (slots(&placement, 1), slots(&placement, 2)),
            (Some((2, vec![])), None)
        );
        placement.place(&BTreeMap::from([(bidder(1), 2)]), HERE);
        assert_eq!(slots(&placement, 1), Some((2, vec![1])));
        assert_eq!(
            slots(&placement, 3),
            Some((0, vec![1])),
            "the two free slots are on the other node"
        );
        assert_eq!(
            Placement::default().limits([OverlayId(1)].iter()),
            BTreeMap::new()
        );
    }

    #[test]
    fn node_at_tenant_limit_takes_no_new_tenant() {
        let mut placement = Placement::default();
        let tenants = (0..TENANTS_MAX as u64).map(|app| (bidder(app), Slots(1)));
        let offer = MemberOffer {
            slots: Slots(100),
            tenants: Few(tenants.collect()),
            ..MemberOffer::default()
        };
        placement.on_offer(NodeId::from_index(0), &offer);
        let mut book = placement.book();
        book.insert(bidder(99), 1);
        placement.place(&book, HERE);
        assert_eq!(placement.unplaced(&book), [(bidder(99), 1)]);
    }
}
