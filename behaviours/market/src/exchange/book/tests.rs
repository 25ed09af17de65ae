//! Whose the slots are, what they cost, and whom a bid asks.

use opus_core::{OverlayId, pack::Few};
use proptest::prelude::*;

use super::*;
use crate::Region;

fn pair(app: u64) -> Pair {
    Pair {
        region: Region::default(),
        app: OverlayId(app),
    }
}

fn exit(app: u64, price: i64, liked: &[(Cell, Money)]) -> Exit {
    Exit {
        pair: pair(app),
        exits: Prices([Money(price + 5), Money(price), Money(price)]),
        liked: Few(liked.to_vec()),
    }
}

/// Five slots: two of pair 1, three of pair 2.
fn full() -> Book {
    let mut book = Book::default();
    book.resize(5);
    book.reserve = Money(10);
    book.add(pair(1), 2);
    book.add(pair(2), 3);
    book.on_exit(&exit(1, 40, &[]), 1);
    book.on_exit(&exit(2, 30, &[(Cell(7), Money(20))]), 1);
    book
}

#[test]
fn a_slot_costs_the_reserve_while_one_is_free_and_then_what_the_cheapest_leaves_for() {
    let mut book = full();
    assert_eq!(book.asks(), Prices([Money(35), Money(30), Money(30)]));
    book.ask(pair(2), 3);
    assert_eq!(
        book.asks(),
        Prices([Money(45), Money(40), Money(40)]),
        "nobody else may ask him"
    );
    book.unask(pair(2), 3);
    book.take(pair(2), 1);
    assert_eq!(book.asks(), Prices([Money(10); PRICES]));
    book.promise(1);
    assert_eq!(book.asks(), Prices([Money(35), Money(30), Money(30)]));
    book.resize(0);
    assert_eq!(book.asks(), Prices::NEVER);
}

#[test]
fn a_slot_that_becomes_free_is_offered_for_ever_less() {
    let mut book = full();
    book.fade();
    book.take(pair(2), 1);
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
    book.add(pair(1), 1);
    assert_eq!(
        book.asks().last(),
        Money(30),
        "again what the cheapest leaves for"
    );
    // The same holds if its holder needs it no more.
    book.fade();
    book.on_exit(&exit(2, 12, &[]), 2);
    assert_eq!(book.asks().last(), Money(30));
    book.fade();
    assert_eq!(book.asks().last(), Money(12));
}

#[test]
fn a_price_for_which_nobody_gave_a_slot_rises_by_an_eighth_for_a_while() {
    let mut book = full();
    let asks = |book: &Book| book.asks().0.map(|ask| ask.0);
    book.on_refused(0, Money(1_000));
    assert_eq!(asks(&book), [39, 30, 30], "of who moves nobody else");
    for _ in 0..99 {
        book.on_refused(0, Money(1_000));
    }
    assert_eq!(asks(&book), [70, 30, 30], "twice what one would leave for");
    book.on_refused(1, Money(32));
    assert_eq!(asks(&book), [70, 32, 30], "not more than was offered");
    assert_eq!(book.least().last(), Money(30), "certificates know better");
    for _ in 0..6 {
        book.fade();
    }
    assert_eq!(asks(&book), [35, 30, 30]);
    book.on_refused(1, Money::FLOORS);
    book.on_refused(1, Money(30));
    assert_eq!(asks(&book), [35, 30, 30], "a floor, and too little");
    book.on_refused(1, Money(1_000));
    book.take(pair(2), 1);
    assert_eq!(asks(&book), [30; PRICES], "one is free, and sinks");
}

#[test]
fn an_older_word_does_not_overwrite_a_newer_one() {
    let mut book = full();
    book.on_exit(&exit(2, 90, &[]), 3);
    book.on_exit(&exit(2, 20, &[]), 2);
    assert_eq!(book.asks(), Prices([Money(45), Money(40), Money(40)]));
}

#[test]
fn who_likes_the_origin_of_a_move_is_asked_first_and_nobody_on_the_path() {
    let book = full();
    let origin = Some(Origin {
        cell: Cell(7),
        reserve: Money(10),
    });
    let asked = |path: &[Pair], origin| book.candidates(1, Money(100), path, origin, 4);
    assert_eq!(
        asked(&[], None),
        [(Money(30), pair(2)), (Money(40), pair(1))]
    );
    // He saves 20 there, and the slot is worth 10 if it idles.
    assert_eq!(
        asked(&[], origin),
        [(Money(-10), pair(2)), (Money(40), pair(1))]
    );
    assert_eq!(asked(&[pair(2)], origin), [(Money(40), pair(1))]);
    assert!(
        book.candidates(1, Money(30), &[], None, 4).is_empty(),
        "too dear"
    );
}

#[test]
fn who_gives_on_what_he_is_given_can_do_so_at_once_and_nobody_gives_what_he_has_not() {
    let give = |pair, to, slots| Give {
        pair,
        to,
        slots: Slots(slots),
    };
    let mut book = full();
    let on = give(pair(3), Some(pair(4)), 1);
    assert!(!book.give(&[on]), "he has nothing yet");
    assert!(book.give(&[on, give(pair(1), Some(pair(3)), 1)]));
    let held: Vec<_> = book.holders().collect();
    assert_eq!(held, [(pair(1), 1), (pair(2), 3), (pair(4), 1)]);
    book.ask(pair(1), 1);
    assert!(!book.give(&[give(pair(1), None, 1)]), "a trade asks for it");
    assert!(book.give(&[give(pair(2), None, 3)]));
    assert_eq!(book.free(), 3);
}

#[test]
fn a_slot_for_which_an_order_waits_is_asked_for_by_no_trade_and_has_no_price() {
    let mut book = full();
    book.ask(pair(2), 3);
    let order = Give {
        pair: pair(2),
        to: Some(pair(1)),
        slots: Slots(3),
    };
    assert!(!book.give(&[order]), "a trade asks for them");
    book.wait(std::iter::once(order));
    book.take_loosened();
    book.unask(pair(2), 3);
    assert!(book.take_loosened(), "now it can be carried out");
    assert_eq!(book.askable_of(pair(2)), 0);
    assert_eq!(book.asks(), Prices([Money(45), Money(40), Money(40)]));
    let origin = Some(Origin {
        cell: Cell(7),
        reserve: Money(10),
    });
    let asked = book.candidates(1, Money(100), &[], origin, 4);
    assert_eq!(asked, [(Money(40), pair(1))], "also not by who would swap");
    assert!(book.give(&[order]));
    book.wait(std::iter::empty());
    assert_eq!(book.askable_of(pair(1)), 5);
}

proptest! {
    #[test]
    fn slots_are_held_promised_or_free_and_never_two_of_it(
        steps in proptest::collection::vec((0..5_u8, 0..3_u64, 1..4_u32), 1..60),
    ) {
        let mut book = Book::default();
        book.resize(8);
        let mut promised = 0;
        for (step, app, slots) in steps {
            match step {
                0 => book.add(pair(app), slots.min(book.free())),
                1 => book.take(pair(app), slots.min(book.open_of(pair(app)))),
                2 if slots <= book.free() => {
                    book.promise(slots);
                    promised += slots;
                }
                3 => {
                    book.recall(slots.min(promised));
                    promised -= slots.min(promised);
                }
                _ => {
                    let open = book.open_of(pair(app));
                    book.ask(pair(app), slots.min(open));
                }
            }
            let held: u32 = book.holders().map(|(_, slots)| slots).sum();
            prop_assert_eq!(held + promised + book.free(), 8);
            prop_assert!(book.holders().all(|(pair, held)| book.open_of(pair) <= held));
        }
    }
}
