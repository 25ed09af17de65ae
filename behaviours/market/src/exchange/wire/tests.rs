//! Tests of message encoding and of invalid input.

use opus_core::{
    OverlayId,
    codec::{Limits, decode_wire, encode},
    pack,
};
use proptest::prelude::*;

use super::*;
use crate::Region;

impl Quote {
    /// One free slot at a reserve of 1, with the same `ask` at any number of hops.
    pub(crate) fn flat(version: u64, ask: i64) -> Self {
        Self {
            version,
            reserve: Money(1),
            asks: HopPrices([Money(ask); PRICES]),
            free: Slots(1),
            leaves: None,
            liked: Savings::default(),
        }
    }
}

fn bidder(app: u64) -> Bidder {
    let cell = Cell(u64::MAX - app);
    let region = Region {
        cell,
        part: u32::MAX,
    };
    Bidder {
        region,
        app: OverlayId(u64::MAX - app),
    }
}

fn bid(values: Vec<Money>, hops: u8) -> Bid {
    Bid {
        trade: Trade {
            cell: Cell(1),
            serial: 2,
        },
        bidder: bidder(1),
        values: Few(values),
        stop: Money::NEVER,
        hops,
        path: Few((0..(PATH_MAX - ASKED_MAX) as u64).map(bidder).collect()),
        origin: Some(Origin {
            cell: Cell(3),
            reserve: Money(4),
        }),
    }
}

fn message(body: Payload) -> Message {
    Message {
        cell: Cell(u64::MAX),
        serial: u64::MAX,
        floor: u64::MAX,
        version: u64::MAX,
        body,
    }
}

/// The longest message of each kind.
fn longest() -> Vec<Message> {
    let all = Few(vec![Money::MOST; SLOTS_MAX]);
    let prices = HopPrices::NEVER;
    let quote = Quote {
        version: u64::MAX,
        reserve: Money::MOST,
        asks: prices,
        free: Slots(COUNT_MAX),
        leaves: Some(bidder(u64::MAX)),
        liked: savings(SAVINGS_MAX as u64),
    };
    let exit = |app| ReleaseOffer {
        bidder: bidder(app),
        release_prices: prices,
        liked: Few(vec![(Cell(u64::MAX), Money::MOST); LIKED_MAX]),
    };
    let many = BIDDERS_MAX as u64;
    let offers = (0..RELEASE_OFFERS_MAX as u64).map(exit).collect();
    let slots = Slots(COUNT_MAX);
    let range = SlotRange {
        min: slots,
        max: slots,
    };
    let bodies = [
        Payload::ReleaseReport(ReleaseReport {
            unserved_bid: Money::NEVER,
            offers: Few(offers),
        }),
        Payload::Bid(Box::new(bid(all.0.clone(), 0))),
        Payload::Prepare(Box::new(Prepare {
            bid: bid(all.0.clone(), 0),
            holder: bidder(9),
        })),
        Payload::Give(Give {
            bidder: bidder(1),
            to: Some(bidder(2)),
            slots,
        }),
        Payload::Renew(Renew {
            version: u64::MAX,
            after: Some(bidder(0)),
            last: false,
            counts: Few((0..many).map(|app| (bidder(app), range)).collect()),
        }),
        Payload::Vote(Box::new(Vote {
            costs: all,
            why: VoteReason::Epoch,
            quote: Some(quote),
            release_prices: Some(prices),
            swaps: false,
        })),
        Payload::Commit(Commit {
            slots,
            release_prices: prices,
        }),
        Payload::Done(Few(vec![(bidder(3), slots); SLOTS_MAX])),
        Payload::Abort,
        Payload::Outcome,
    ];
    bodies.map(message).to_vec()
}

#[test]
fn longest_messages_round_trip_within_size_limit() {
    for message in longest() {
        let bytes = encode(&message);
        assert!(
            bytes.len() <= Limits::STRICT.bytes,
            "{}",
            message.body.kind()
        );
        assert_eq!(decode_wire::<Message>(&bytes).unwrap(), message);
    }
}

#[test]
fn rejects_ascending_values_and_descending_costs() {
    let rising = bid(vec![Money(1), Money(2)], 0);
    let deep = bid(vec![Money(1)], 2);
    let falling = Vote {
        costs: Few(vec![Money(2), Money(1)]),
        why: VoteReason::Short,
        quote: None,
        release_prices: None,
        swaps: false,
    };
    for body in [
        Payload::Bid(Box::new(rising)),
        Payload::Bid(Box::new(deep)),
        Payload::Vote(Box::new(falling)),
    ] {
        let bytes = encode(&message(body));
        assert!(decode_wire::<Message>(&bytes).is_err());
    }
}

proptest! {
    #[test]
    fn corrupt_bytes_decode_to_a_valid_message_or_fail(
        which in 0..10_usize,
        at in any::<prop::sample::Index>(),
        byte: u8,
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = pack::to_bytes(&longest()[which]);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        let cut = if byte.is_multiple_of(4) { cut.index(bytes.len()) } else { bytes.len() };
        bytes.truncate(cut);
        let bytes = encode(&serde_bytes::Bytes::new(&bytes));
        if let Ok(message) = decode_wire::<Message>(&bytes) {
            let again = encode(&message);
            prop_assert_eq!(decode_wire::<Message>(&again).unwrap(), message);
        }
    }
}

#[test]
fn rejects_path_without_room_for_next_holders() {
    let moving = bid(vec![Money(1)], 1);
    assert!(message(Payload::Bid(Box::new(moving))).check().is_err());
    let mut bid = bid(vec![Money(1)], 0);
    assert!(message(Payload::Bid(Box::new(bid.clone()))).check().is_ok());
    bid.path.0.push(bidder(99));
    let mut offered = message(Payload::Bid(Box::new(bid.clone())));
    assert!(offered.check().is_err());
    let holder = bidder(1);
    for (hops, valid) in [(1, false), (0, true)] {
        bid.hops = hops;
        let prepare = Prepare {
            bid: bid.clone(),
            holder,
        };
        let mut asked = message(Payload::Prepare(Box::new(prepare)));
        assert_eq!(asked.check().is_ok(), valid, "{hops}");
    }
}

/// Maximum savings in `cells` different cells.
fn savings(cells: u64) -> Savings {
    (0..cells).map(|cell| (Cell(cell), Money::MOST)).collect()
}

#[test]
fn savings_overestimate_by_at_most_an_eighth() {
    let here = Cell(7);
    for saved in [
        1,
        99,
        100,
        101,
        1_000,
        1_601,
        54_321,
        7_000_000,
        123_456_789_012,
    ] {
        let others = [saved, 1, 0].map(|saved| (here, Money(saved)));
        let savings: Savings = others.into_iter().collect();
        let most = savings.max_in(here).unwrap().0;
        assert!(
            (saved..=saved.max(100) * 9 / 8 + 1).contains(&most),
            "{saved}: {most}"
        );
        assert_eq!(savings.max_in(Cell(8)), None);
    }
    let savings: Savings = [(here, Money::MOST), (Cell(8), Money(-5))]
        .into_iter()
        .collect();
    assert_eq!(savings.max_in(here), Some(Money::MOST));
    assert_eq!(savings.max_in(Cell(8)), None);
}

#[test]
fn keeps_only_the_largest_savings() {
    let all = (0..3 * SAVINGS_MAX as u64).zip((1..).map(|saved: i64| Money(saved << 20)));
    let all: Vec<_> = all.map(|(cell, saved)| (Cell(cell), saved)).collect();
    let savings: Savings = all.iter().copied().collect();
    let named = all.iter().map(|&(cell, _)| savings.max_in(cell).is_some());
    let named: Vec<bool> = named.collect();
    assert_eq!(named.iter().filter(|&&named| named).count(), SAVINGS_MAX);
    // Savings in the same step are equal, so some cells of the middle third may be listed.
    assert!(!named[..SAVINGS_MAX].contains(&true), "{named:?}");
}

#[test]
fn rejects_too_many_savings() {
    let bytes = pack::to_bytes(&savings(SAVINGS_MAX as u64));
    assert_eq!(bytes.len(), 3 * SAVINGS_MAX + 1);
    assert_eq!(pack::from_bytes(&bytes), Ok(savings(SAVINGS_MAX as u64)));
    let more = [&[255, 0, 1], bytes.as_slice()].concat();
    assert!(pack::from_bytes::<Savings>(&more).is_err());
    assert_eq!(pack::from_bytes(&[0]), Ok(Savings::default()));
}
