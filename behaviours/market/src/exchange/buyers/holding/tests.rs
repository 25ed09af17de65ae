//! Tests of a bidder's values and release prices.

use opus_core::{NodeId, Time};
use proptest::prelude::*;

use super::*;
use crate::exchange::wire::{Price, Quote, Slots};

const HERE: Cell = Cell(1);
const THERE: Cell = Cell(2);

/// Two cells with the given `asks`. The delay cost of the second is 10 higher.
fn holding(marginals: &[i64], asks: [i64; 2]) -> (Holding, Views) {
    let mut views = Views::new(4);
    for (cell, ask) in [HERE, THERE].into_iter().zip(asks) {
        let quote = Quote::flat(1, ask);
        views.on_price(
            Time(1),
            &Price {
                cell,
                agent: NodeId::from_index(0),
                epoch: 0,
                fixed: [Money::ZERO; crate::exchange::wire::RATES],
                quote,
            },
        );
    }
    let costs = vec![(HERE, Money(5)), (THERE, Money(15))];
    let table = MarginalValues {
        marginals: marginals.into(),
        floor: 0,
        raise: Money::ZERO,
    };
    (Holding::new(table, costs), views)
}

#[test]
fn release_price_is_last_value_or_cost_of_moving() {
    let (mut holding, views) = holding(&[100, 80, 60], [1, 20]);
    holding.buy(2);
    holding.arrive(HERE, 2);
    // The second slot is worth 80 less a delay of 5; a slot there costs 20 and 10 more delay.
    assert_eq!(
        holding.release_prices(HERE, &views),
        HopPrices([Money(75), Money(30), Money(30)])
    );
    holding.move_cost = Money(7);
    assert_eq!(
        holding.release_prices(HERE, &views),
        HopPrices([Money(82), Money(37), Money(37)])
    );
}

#[test]
fn pending_drop_prices_the_next_slot() {
    let (mut holding, views) = holding(&[100, 80], [1, 20]);
    holding.buy(2);
    holding.arrive(HERE, 2);
    holding.dropping = 1;
    assert_eq!(
        holding.release_prices(HERE, &views),
        HopPrices([Money(95), Money(30), Money(30)])
    );
    holding.bind(HERE, 2);
    assert_eq!(
        holding.release_prices(HERE, &views),
        HopPrices::NEVER,
        "all slots are reserved"
    );
}

#[test]
fn reports_release_price_again_after_a_refusal() {
    let (mut holding, views) = holding(&[100, 80], [1, 20]);
    let least = PriceThreshold::any();
    holding.buy(1);
    holding.arrive(HERE, 1);
    assert_eq!(holding.take_price_changes(&views, least).len(), 1);
    holding.bind(HERE, 1);
    holding.mark_sent(HERE, HopPrices::NEVER);
    assert_eq!(holding.take_price_changes(&views, least), []);
    holding.unbind(HERE, 1);
    assert_eq!(holding.take_price_changes(&views, least).len(), 1);
}

#[test]
fn bought_slots_count_immediately_but_move_only_after_handover() {
    let (mut holding, views) = holding(&[100, 80, 60], [1, 20]);
    holding.buy(2);
    assert_eq!(holding.slots(), 2);
    assert_eq!(holding.release_prices(HERE, &views), HopPrices::NEVER);
    holding.arrive(HERE, 1);
    holding.miss(1);
    assert_eq!((holding.slots(), holding.held_in(HERE)), (1, 1));
}

const fn range(min: u32, max: u32) -> SlotRange {
    SlotRange {
        min: Slots(min),
        max: Slots(max),
    }
}

#[test]
fn adopts_the_nearest_count_within_a_reported_range() {
    let (mut holding, _) = holding(&[100, 80, 60], [1, 20]);
    let counts = [(2, 5), (1, 3), (0, 1), (4, 4), (0, 0)].map(|(min, max)| {
        holding.adopt(HERE, range(min, max));
        (holding.held_in(HERE), holding.slots())
    });
    assert_eq!(counts, [(2, 2), (2, 2), (1, 1), (4, 4), (0, 0)]);
}

#[test]
fn promised_slots_count_until_they_are_confirmed_or_overdue() {
    let (mut holding, _) = holding(&[100, 80, 60], [1, 20]);
    holding.begin_round(10);
    holding.buy(4);
    holding.arrive(HERE, 2);
    holding.arrive_by_promise(HERE, 2);

    holding.begin_round(10 + PROMISE_ROUNDS);
    holding.adopt(HERE, range(1, 1));
    assert_eq!(holding.held_in(HERE), 3, "one of the others is lost");
    holding.begin_round(11 + PROMISE_ROUNDS);
    holding.adopt(HERE, range(1, 1));
    assert_eq!(holding.held_in(HERE), 1, "the transfer has failed");

    holding.buy(1);
    holding.arrive_by_promise(HERE, 1);
    holding.adopt(HERE, range(2, 2));
    holding.adopt(HERE, range(1, 1));
    assert_eq!(holding.held_in(HERE), 1, "it had arrived, and is lost");
}

#[test]
fn prefers_closer_cells_and_rejects_unreachable_ones() {
    let (holding, _) = holding(&[100], [1, 1]);
    assert_eq!(holding.liked(THERE), [(HERE, Money(10))]);
    assert!(holding.liked(HERE).is_empty());
    assert_eq!(holding.cost(Cell(9)), Money::MOST);
}

proptest! {
    #[test]
    fn utility_matches_the_sum_of_all_steps(
        mut marginals in proptest::collection::vec(0..1_000_000_i64, 1..20),
        steps in proptest::collection::vec((0..3_u8, any::<bool>()), 1..40),
    ) {
        marginals.sort_unstable_by(|a, b| b.cmp(a));
        let (mut holding, _) = holding(&marginals, [1, 1]);
        let reserve = |_| Money(3);
        let mut known = 0_i128;
        for (step, first) in steps {
            let cell = if first { HERE } else { THERE };
            let other = if first { THERE } else { HERE };
            let held = holding.held_in(cell);
            if step == 0 {
                known += i128::from((holding.marginal(holding.slots() + 1)
                    - holding.cost(cell) - Money(3)).0);
                holding.buy(1);
                holding.arrive(cell, 1);
            } else if held > 0 && step == 1 {
                known -= i128::from((holding.loss(cell, 0) - Money(3)).0);
                holding.drop_from(cell, 1);
            } else if held > 0 {
                known += i128::from((holding.cost(cell) - holding.cost(other)).0);
                holding.leave(cell, 1);
                holding.arrive(other, 1);
            }
            prop_assert_eq!(holding.utility(reserve, |_| 0), known);
        }
    }
}
