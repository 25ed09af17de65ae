//! The golden bytes of the messages between traders.

use opus_core::{OverlayId, testing::Golden};
use opus_model::Position;

use super::*;
use crate::{
    Region,
    exchange::{
        self,
        wire::{Payload, Quote},
    },
    ledger::{Hash, Signer},
};

const DEMAND: Demand = Demand {
    app: 20,
    slots: 1.5,
};
const RANGE: DemandRange = DemandRange {
    before: 1.0,
    end: 2.5,
    total: 8.0,
};
const GAP: OptimalityGap = OptimalityGap {
    epoch: 21,
    utility: 22.5,
    bound: 23.5,
    cells: 24,
    of: 25,
};
const BIDDER: Bidder = Bidder {
    region: Region {
        cell: Cell(26),
        part: 27,
    },
    app: OverlayId(28),
};

fn place() -> OptionalPosition {
    OptionalPosition::at(Position([-3, 70_000, 5], 900, 40))
}

fn price() -> Price {
    Price {
        cell: Cell(30),
        agent: NodeId([31; 32]),
        epoch: 32,
        fixed: [Money(33), Money(34), Money::NEVER],
        quote: Quote::flat(35, 36),
    }
}

fn listed() -> ListedCell {
    ListedCell {
        price: price(),
        place: place(),
        near: true,
        slots: Slots(37),
        silent: 38,
    }
}

fn offer() -> MemberOffer {
    MemberOffer {
        cell: Some((Cell(1), 2)),
        slots: Slots(3),
        place: place(),
        reserve: Money(4),
        choice: AppFilter::new(&[(OverlayId(5), true)].into(), true),
        demand: Few(vec![DEMAND]),
        tenants: Few(vec![(BIDDER, Slots(6))]),
    }
}

fn tenants() -> Tenants {
    Tenants {
        cell: Cell(1),
        size: 2,
        free: Slots(3),
        price: Money(4),
        assigned: Few(vec![(BIDDER, Slots(5))]),
        verdict: Some(GAP),
        clock_ms: 6,
    }
}

fn report() -> ClusterReport {
    ClusterReport {
        level: 2,
        is_new: true,
        cells: Few(vec![listed()]),
        sums: Some(CertificateSums {
            epoch: 3,
            utility: 4.5,
            bounds: [5.0, 6.0, 7.0],
            cells: 8,
            of: 9,
        }),
        demand: Few(vec![DEMAND]),
        spent: Few(vec![Spent {
            app: 10,
            slots: 11.0,
            cost: 12.5,
        }]),
    }
}

fn board() -> Board {
    Board {
        level: 2,
        fresh: true,
        cells: Few(vec![listed()]),
        gone: Few(vec![Cell(3)]),
        ended: Few(vec![NodeId([4; 32])]),
        verdict: Some(GAP),
        demand: Few(vec![(5, RANGE)]),
        affordable: Few(vec![(6, Slots(7))]),
        replicas: Few(vec![(8, Few(vec![Cell(9)]))]),
        clock_ms: 10,
    }
}

fn offers() -> Offers {
    let quote = CellQuote {
        cell: Cell(6),
        held: Slots(7),
        delay_us: Some(8),
        ask: Money(9),
        displaced: Some(10),
        barred: true,
    };
    Offers {
        cell: Cell(1),
        slots: Slots(2),
        next: Money(3),
        demand: 4.5,
        demand_range: Some(RANGE),
        affordable: Some(Slots(5)),
        cells: Few(vec![quote]),
    }
}

#[test]
fn messages_keep_their_golden_bytes() {
    let trade = exchange::Message {
        cell: Cell(1),
        serial: 3,
        floor: 2,
        version: 4,
        body: Payload::Abort,
    };
    let head = Head {
        records: 2,
        hash: Hash([3; 32]),
    };
    let seal = Signer::new(&[4; 32], "main").seal(&NodeId([5; 32]), 1, head);
    let merge = CellMerge {
        cell: Cell(1),
        into: Cell(2),
    };

    Golden::new("trader")
        .value("Message", &Message::Gather)
        .kinds(&[
            Message::Trade(trade),
            Message::Introduce(price()),
            Message::Offer(offer().into()),
            Message::Tenants(tenants().into()),
            Message::Gather,
            Message::Report(report().into()),
            Message::Board(board().into()),
            Message::Close { epoch: 1, head },
            Message::Sealed(seal.into()),
            Message::Merge(merge),
            Message::Ask { id: 1, app: 2 },
            Message::AskReply {
                id: 1,
                offers: Some(offers().into()),
            },
            Message::AskReply {
                id: 1,
                offers: None,
            },
        ])
        .check();
}
