//! Exact values of marginal tables.

use proptest::prelude::*;

use super::*;
use crate::utility::Shape;

fn worth(shape: Shape, scale: f64) -> Worth {
    Worth {
        curve: Curve {
            shape,
            scale,
            cap: 1.0,
        },
        service: Service::Linear,
    }
}

fn table(worth: &Worth, terms: &Terms, demand: f64) -> Table {
    let part = terms.parts(&[demand])[0];
    Table::new(worth, terms, part, demand, 50_000)
}

#[test]
fn table_holds_marginal_values_above_the_lowest_reserve() {
    let linear = worth(Shape::Linear, 2.0);
    assert_eq!(
        table(&linear, &Terms::default(), 2.5).worth(),
        [2_000_000, 2_000_000, 1_000_000]
    );
    // 3 (ln(1 + 6 n / 3) / ln 7), until the share is 1.
    assert_eq!(
        table(&worth(Shape::Log(6.0), 1.0), &Terms::default(), 3.0).worth(),
        [1_693_725, 787_537, 518_738]
    );
    let points = Shape::Pwl(vec![(0.0, 0.0), (0.5, 0.98), (1.0, 1.0)]);
    assert_eq!(
        table(&worth(points, 1.0), &Terms::default(), 2.0).worth(),
        [1_960_000]
    );
    assert!(table(&linear, &Terms::default(), 0.0).is_empty());
}

#[test]
fn floor_extends_the_table_and_adds_a_premium() {
    let terms = Terms {
        floor: 3,
        tier: 3,
        ..Terms::default()
    };
    let table = table(&worth(Shape::Linear, 1.0), &terms, 1.0);
    assert_eq!(table.worth(), [1_000_000, 0, 0]);
    let bids: Vec<Micro> = table.bids().collect();
    assert_eq!(bids, [1_001_000_000, 1_000_000_000, 1_000_000_000]);
    assert_eq!((table.floor(), table.bid(3)), (3, None));
}

#[test]
fn a_ceiling_cuts_slots_and_prices_but_no_floor() {
    let mut terms = Terms {
        ceiling: Some(2),
        price_max: Some(700_000),
        ..Terms::default()
    };
    let linear = worth(Shape::Linear, 1.0);
    assert_eq!(table(&linear, &terms, 5.0).worth(), [700_000, 700_000]);
    terms.floor = 3;
    assert_eq!(table(&linear, &terms, 5.0).len(), 3);
}

#[test]
fn splits_by_largest_remainder() {
    assert_eq!(split(7, &[1.0, 2.0, 0.5]), [2, 4, 1]);
    assert_eq!(split(2, &[1.0, 1.0, 1.0]), [1, 1, 0]);
    assert_eq!(split(5, &[0.0, 3.0]), [0, 5]);
    assert_eq!(split(5, &[0.0, 0.0]), [0, 0]);
    assert_eq!(split(5, &[]), []);
}

proptest! {
    #[test]
    fn bids_never_increase_and_parts_add_up(
        a in 1e-3..1e3_f64,
        scale in 1e-3..1e6_f64,
        demand in proptest::collection::vec(0.0..1e4_f64, 1..5),
        floor in 0..500_u64,
        ceiling in proptest::option::of(0..500_u64),
    ) {
        let terms = Terms { floor, ceiling, ..Terms::default() };
        let parts = terms.parts(&demand);
        let wanted = demand.iter().any(|demand| *demand > 0.0);
        let sum = |slots: &dyn Fn(&Part) -> u64| parts.iter().map(slots).sum::<u64>();
        prop_assert_eq!(sum(&|part| part.floor), if wanted { floor } else { 0 });
        if let Some(ceiling) = ceiling {
            let split = sum(&|part| part.ceiling.unwrap_or(0));
            prop_assert_eq!(split, if wanted { ceiling } else { 0 });
        }
        for (part, &demand) in parts.into_iter().zip(&demand) {
            let table = Table::new(&worth(Shape::Log(a), scale), &terms, part, demand, 1_000);
            let bids: Vec<Micro> = table.bids().collect();
            prop_assert!(bids.is_sorted_by(|a, b| a >= b));
            prop_assert!(demand <= 0.0 || table.floor() as u64 == part.floor);
            for (slots, &next) in table.worth().iter().enumerate().skip(table.floor()) {
                let apart = worth(Shape::Log(a), scale).next(slots as u64, demand) - next;
                prop_assert!((0..=1).contains(&apart), "{} slots: {}", slots, apart);
            }
        }
    }
}
