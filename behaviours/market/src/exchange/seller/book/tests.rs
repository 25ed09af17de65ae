//! Tests of holdings, prices and the choice of holders for a bid.

use opus_core::pack::Few;
use proptest::prelude::*;

use super::*;
use crate::{Slots, id::bidder};

fn exit(app: u64, price: i64, liked: &[(Cell, Money)]) -> ReleaseOffer {
    ReleaseOffer {
        bidder: bidder(app),
        release_prices: HopPrices([Money(price + 5), Money(price), Money(price)]),
        liked: Few(liked.to_vec()),
    }
}

/// Five slots: two of bidder 1 and three of bidder 2.
fn full() -> Book {
    let mut book = Book::default();
    book.resize(5);
    book.reserve = Money(10);
    book.add(bidder(1), 2);
    book.add(bidder(2), 3);
    book.on_release_prices(&exit(1, 40, &[]), 1);
    book.on_release_prices(&exit(2, 30, &[(Cell(7), Money(20))]), 1);
    book
}

#[test]
fn ask_is_reserve_if_free_else_lowest_release_price() {
    let mut book = full();
    assert_eq!(book.asks(), HopPrices([Money(35), Money(30), Money(30)]));
    book.lock(bidder(2), 3);
    assert_eq!(
        book.asks(),
        HopPrices([Money(45), Money(40), Money(40)]),
        "a locked holder sets no price"
    );
    book.unlock(bidder(2), 3);
    book.take(bidder(2), 1);
    assert_eq!(book.asks(), HopPrices([Money(10); PRICES]));
    book.reserve_free(1);
    assert_eq!(book.asks(), HopPrices([Money(35), Money(30), Money(30)]));
    book.resize(0);
    assert_eq!(book.asks(), HopPrices::NEVER);
}

#[test]
fn ask_falls_gradually_when_slot_becomes_free() {
    let mut book = full();
    book.fade();
    book.take(bidder(2), 1);
    let asks = [(); 3].map(|()| {
        let ask = book.asks();
        book.fade();
        ask.last()
    });
    assert_eq!(
        asks,
        [Money(30), Money(10), Money(10)],
        "not below the reserve"
    );
    book.add(bidder(1), 1);
    assert_eq!(
        book.asks().last(),
        Money(30),
        "back at the lowest release price"
    );
    // The ask also falls gradually when a holder lowers its release price.
    book.fade();
    book.on_release_prices(&exit(2, 12, &[]), 2);
    assert_eq!(book.asks().last(), Money(30));
    book.fade();
    assert_eq!(book.asks().last(), Money(12));
}

#[test]
fn failed_bid_raises_ask_temporarily() {
    let mut book = full();
    let asks = |book: &Book| book.asks().0.map(|ask| ask.0);
    book.on_refused(0, Money(1_000));
    assert_eq!(
        asks(&book),
        [39, 30, 30],
        "only the price without further moves rises"
    );
    for _ in 0..99 {
        book.on_refused(0, Money(1_000));
    }
    assert_eq!(
        asks(&book),
        [70, 30, 30],
        "capped at twice the release price"
    );
    book.on_refused(1, Money(32));
    assert_eq!(asks(&book), [70, 32, 30], "capped at the refused bid");
    assert_eq!(
        book.lowest_prices().last(),
        Money(30),
        "certificates use the release price"
    );
    for _ in 0..6 {
        book.fade();
    }
    assert_eq!(asks(&book), [35, 30, 30]);
    book.on_refused(1, Money::FLOORS);
    book.on_refused(1, Money(30));
    assert_eq!(
        asks(&book),
        [35, 30, 30],
        "floor bids and low bids raise no price"
    );
    book.on_refused(1, Money(1_000));
    book.take(bidder(2), 1);
    assert_eq!(
        asks(&book),
        [30; PRICES],
        "with a free slot, only the falling ask applies"
    );
}

#[test]
fn ignores_outdated_release_prices() {
    let mut book = full();
    book.on_release_prices(&exit(2, 90, &[]), 3);
    book.on_release_prices(&exit(2, 20, &[]), 2);
    assert_eq!(book.asks(), HopPrices([Money(45), Money(40), Money(40)]));
}

#[test]
fn candidates_prefer_swaps_and_exclude_the_path() {
    let book = full();
    let origin = Some(Origin {
        cell: Cell(7),
        reserve: Money(10),
    });
    let asked = |path: &[Bidder], origin| book.candidates(1, Money(100), path, origin, 4);
    assert_eq!(
        asked(&[], None),
        [(Money(30), bidder(2)), (Money(40), bidder(1))]
    );
    // Bidder 2 saves 20 in the origin, where an idle slot is worth 10.
    assert_eq!(
        asked(&[], origin),
        [(Money(-10), bidder(2)), (Money(40), bidder(1))]
    );
    assert_eq!(asked(&[bidder(2)], origin), [(Money(40), bidder(1))]);
    assert!(
        book.candidates(1, Money(30), &[], None, 4).is_empty(),
        "too expensive"
    );
}

#[test]
fn chained_transfers_apply_atomically_and_need_unlocked_slots() {
    let give = |bidder, to, slots| Give {
        bidder,
        to,
        slots: Slots(slots),
    };
    let mut book = full();
    let on = give(bidder(3), Some(bidder(4)), 1);
    assert!(!book.give(&[on]), "bidder 3 has no slot yet");
    assert!(book.give(&[on, give(bidder(1), Some(bidder(3)), 1)]));
    let held: Vec<_> = book.holders().collect();
    assert_eq!(held, [(bidder(1), 1), (bidder(2), 3), (bidder(4), 1)]);
    book.lock(bidder(1), 1);
    assert!(
        !book.give(&[give(bidder(1), None, 1)]),
        "the slot is locked"
    );
    assert!(book.give(&[give(bidder(2), None, 3)]));
    assert_eq!(book.free(), 3);
}

#[test]
fn pending_transfer_hides_slots_from_trades() {
    let mut book = full();
    book.lock(bidder(2), 3);
    let transfer = Give {
        bidder: bidder(2),
        to: Some(bidder(1)),
        slots: Slots(3),
    };
    assert!(!book.give(&[transfer]), "the slots are locked");
    book.set_pending(std::iter::once(transfer));
    book.take_unblocked();
    book.unlock(bidder(2), 3);
    assert!(book.take_unblocked(), "the transfer is unblocked");
    assert_eq!(book.askable_of(bidder(2)), 0);
    assert_eq!(book.asks(), HopPrices([Money(45), Money(40), Money(40)]));
    let origin = Some(Origin {
        cell: Cell(7),
        reserve: Money(10),
    });
    let asked = book.candidates(1, Money(100), &[], origin, 4);
    assert_eq!(asked, [(Money(40), bidder(1))], "swaps skip the slots too");
    assert!(book.give(&[transfer]));
    book.set_pending(std::iter::empty());
    assert_eq!(book.askable_of(bidder(1)), 5);
}

proptest! {
    #[test]
    fn each_slot_is_held_reserved_or_free(
        steps in proptest::collection::vec((0..5_u8, 0..3_u64, 1..4_u32), 1..60),
    ) {
        let mut book = Book::default();
        book.resize(8);
        let mut promised = 0;
        for (step, app, slots) in steps {
            match step {
                0 => book.add(bidder(app), slots.min(book.free())),
                1 => book.take(bidder(app), slots.min(book.open_of(bidder(app)))),
                2 if slots <= book.free() => {
                    book.reserve_free(slots);
                    promised += slots;
                }
                3 => {
                    book.unreserve(slots.min(promised));
                    promised -= slots.min(promised);
                }
                _ => {
                    let open = book.open_of(bidder(app));
                    book.lock(bidder(app), slots.min(open));
                }
            }
            let held: u32 = book.holders().map(|(_, slots)| slots).sum();
            prop_assert_eq!(held + promised + book.free(), 8);
            prop_assert!(book.holders().all(|(bidder, held)| book.open_of(bidder) <= held));
        }
    }
}
