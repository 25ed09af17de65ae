//! Tests of supply and of the placement of tenants.

use opus_core::pack::Few;

use super::{super::wire::Demand, *};
pub(super) use crate::id::bidder;

/// Creates nodes with the given slots, all from a cell of `size` nodes.
fn placement(slots: &[u32], size: u32) -> Placement {
    let mut placement = Placement::default();
    for (&slots, index) in slots.iter().zip(0..) {
        let offer = MemberOffer {
            cell: Some((Cell(7), size)),
            slots: Slots(slots),
            place: OptionalPosition::default(),
            reserve: Money::ZERO,
            choice: AppFilter::default(),
            demand: Few(vec![Demand { app: 1, slots: 1.5 }]),
            tenants: Few::default(),
        };
        placement.on_offer(NodeId::from_index(index), &offer);
    }
    placement
}

/// All tenants are local and sensitive to distance.
pub(super) const HERE: Distances<'_> = Distances {
    is_on_demand: &|_| false,
    home: Some(Cell(0)),
    cost: &|_| 1.0,
};

pub(super) fn placed(placement: &Placement) -> Vec<u32> {
    placement.nodes.values().map(MemberNode::used).collect()
}

#[test]
fn spreads_tenant_and_keeps_its_nodes() {
    let mut placement = placement(&[4, 4, 4], 3);
    placement.place(&BTreeMap::from([(bidder(1), 6)]), HERE);
    assert_eq!(placed(&placement), [2, 2, 2]);
    let changed = placement.place(&BTreeMap::from([(bidder(1), 6), (bidder(2), 1)]), HERE);
    assert_eq!(changed.len(), 1);
    placement.place(&BTreeMap::from([(bidder(1), 3), (bidder(2), 1)]), HERE);
    assert_eq!(
        placement.book(),
        BTreeMap::from([(bidder(1), 3), (bidder(2), 1)])
    );
    let lost: u32 = placement.remove(NodeId::from_index(0)).0.values().sum();
    assert_eq!(placement.book().values().sum::<u32>(), 4 - lost);
}

#[test]
fn reduced_supply_moves_tenants() {
    let mut placement = placement(&[4, 4], 2);
    let book = BTreeMap::from([(bidder(1), 6)]);
    placement.place(&book, HERE);
    let less = MemberOffer {
        slots: Slots(2),
        ..MemberOffer::default()
    };
    placement.on_offer(NodeId::from_index(0), &less);
    placement.place(&book, HERE);
    assert_eq!(placed(&placement), [2, 4]);
}

#[test]
fn cell_id_stays_with_two_thirds_of_nodes() {
    assert_eq!(placement(&[1, 1], 3).inherited_id(None), Some(Cell(7)));
    assert_eq!(placement(&[1, 1, 1], 5).inherited_id(None), None);
    assert_eq!(Placement::default().inherited_id(None), None);
}

#[test]
fn reports_slots_that_do_not_fit() {
    let mut placement = placement(&[2, 2], 2);
    let book = BTreeMap::from([(bidder(1), 3), (bidder(2), 3)]);
    placement.place(&book, HERE);
    assert_eq!(placement.unplaced(&book), [(bidder(2), 2)]);
}

#[test]
fn moving_node_transfers_local_slots_to_new_region() {
    let mut placement = placement(&[1, 1], 2);
    let elsewhere = bidder(2).moved(Cell(9));
    let offer = MemberOffer {
        cell: Some((Cell(5), 20)),
        slots: Slots(4),
        tenants: Few(vec![
            (bidder(1).moved(Cell(5)), Slots(2)),
            (bidder(1).moved(Cell(7)), Slots(1)),
            (elsewhere, Slots(1)),
        ]),
        ..MemberOffer::default()
    };
    placement.on_offer(NodeId::from_index(2), &offer);
    placement.adopt(NodeId::from_index(2), Cell(7));
    let of_app = bidder(1).moved(Cell(7));
    assert_eq!(
        placement.book(),
        BTreeMap::from([(of_app, 3), (elsewhere, 1)])
    );
    placement.invalidate_id();
    assert_eq!(placement.inherited_id(None), None);
    placement.adopt_all(Cell(8));
    let of_app = bidder(1).moved(Cell(8));
    assert_eq!(
        placement.book(),
        BTreeMap::from([(of_app, 3), (elsewhere, 1)])
    );
}

/// Creates nodes with the reserve prices 0, 10, 20 and so on.
fn priced(slots: &[u32]) -> Placement {
    let mut placement = placement(slots, 3);
    for (node, index) in placement.nodes.values_mut().zip(0..) {
        node.reserve = Money(index * 10);
    }
    placement
}

#[test]
fn large_expensive_node_neither_sets_the_reserve_nor_gets_tenants() {
    let mut placement = priced(&[4, 4, 256]);
    let cheap = placement.supply(Money(0));
    assert_eq!((cheap.slots, cheap.reserve), (8, Money(10)));
    placement.place(&BTreeMap::from([(bidder(1), 8)]), HERE);
    assert_eq!(placed(&placement), [4, 4, 0]);
}

#[test]
fn expensive_nodes_sell_once_price_reaches_their_reserve() {
    let placement = priced(&[4, 4, 4]);
    let cheap = placement.supply(Money(0));
    assert_eq!((cheap.slots, cheap.reserve), (8, Money(10)));
    assert_eq!(placement.supply(Money(20)).slots, 12);
    assert_eq!(placement.demand(), BTreeMap::from([(1, 4.5)]));
}
