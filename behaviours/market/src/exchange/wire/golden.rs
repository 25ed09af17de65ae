//! The golden bytes of the messages between agents.

use opus_core::{OverlayId, testing::Golden};

use super::*;
use crate::Region;

const PRICES_SAMPLE: HopPrices = HopPrices([Money(10), Money(2_000), Money::NEVER]);

fn bidder(app: u64) -> Bidder {
    Bidder {
        region: Region {
            cell: Cell(1),
            part: 2,
        },
        app: OverlayId(app),
    }
}

fn bid() -> Bid {
    Bid {
        trade: Trade {
            cell: Cell(3),
            serial: 4,
        },
        bidder: bidder(5),
        values: Few(vec![Money(700), Money(600)]),
        stop: Money(800),
        hops: 1,
        path: Few(vec![bidder(9)]),
        origin: Some(Origin {
            cell: Cell(10),
            reserve: Money(11),
        }),
    }
}

fn vote() -> Vote {
    let quote = Quote {
        version: 3,
        reserve: Money(4),
        asks: PRICES_SAMPLE,
        free: Slots(5),
        leaves: Some(bidder(6)),
        liked: [(Cell(7), Money(8_000))].into_iter().collect(),
    };
    Vote {
        costs: Few(vec![Money(100), Money(200)]),
        why: VoteReason::Busy,
        quote: Some(quote),
        release_prices: Some(PRICES_SAMPLE),
        swaps: true,
    }
}

fn payloads() -> [Payload; 10] {
    let offer = ReleaseOffer {
        bidder: bidder(3),
        release_prices: PRICES_SAMPLE,
        liked: Few(vec![(Cell(4), Money(5))]),
    };
    let renew = Renew {
        version: 3,
        after: Some(bidder(4)),
        last: true,
        counts: Few(vec![(
            bidder(5),
            SlotRange {
                min: Slots(6),
                max: Slots(7),
            },
        )]),
    };

    [
        Payload::ReleaseReport(ReleaseReport {
            unserved_bid: Money(6),
            offers: Few(vec![offer]),
        }),
        Payload::Bid(bid().into()),
        Payload::Prepare(Box::new(Prepare {
            bid: bid(),
            holder: bidder(12),
        })),
        Payload::Give(Give {
            bidder: bidder(3),
            to: Some(bidder(4)),
            slots: Slots(5),
        }),
        Payload::Renew(renew),
        Payload::Vote(vote().into()),
        Payload::Commit(Commit {
            slots: Slots(3),
            release_prices: PRICES_SAMPLE,
        }),
        Payload::Abort,
        Payload::Done(Few(vec![(bidder(3), Slots(4))])),
        Payload::Outcome,
    ]
}

#[test]
fn messages_keep_their_golden_bytes() {
    let message = Message {
        cell: Cell(1),
        serial: 300,
        floor: 2,
        version: 3,
        body: Payload::Abort,
    };

    Golden::new("exchange")
        .value("Message", &message)
        .kinds(&payloads())
        .kinds(&[
            VoteReason::Short,
            VoteReason::Busy,
            VoteReason::Gone,
            VoteReason::Epoch,
            VoteReason::Unserved,
        ])
        .check();
}
