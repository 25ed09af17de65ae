//! Compares the solver with brute force, and checks its optimality certificate.

use opus_model::{
    money::{Micro, micro},
    terms::Table,
};
use opus_optimum::{
    allocate::{AllotmentRow, Market},
    instance::{App, Cell, Instance, Region},
};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

use crate::instance::app;

/// A random instance with one region per cell. Some cells are down, and some are unreachable from
/// some regions.
fn instance(rng: &mut Rng, apps: usize, cells: usize, slots: u64) -> Instance {
    let delay_cost = |rng: &mut Rng| f64::from(rng.random_range(0..3_u8)) * 0.01;
    let apps: Vec<App> = (0..apps).map(|name| app(rng, name, delay_cost)).collect();
    let mut region = |home: usize| {
        let demand = apps.iter().map(|_| f64::from(rng.random_range(0..4_u8)));
        Region {
            name: home.to_string(),
            home,
            demand: demand.collect(),
        }
    };
    let regions = (0..cells).map(&mut region).collect();
    let mut delay_ms = |at: usize| match rng.random_range(0..10) {
        _ if at / cells == at % cells => 0.0,
        0 => f64::INFINITY,
        steps => f64::from(steps) * 10.0,
    };
    let delay_ms = (0..cells * cells).map(&mut delay_ms).collect();
    let mut cell = |name: usize| Cell {
        name: name.to_string(),
        slots: rng.random_range(0..=slots),
        reserve: f64::from(rng.random_range(0..3_u8)) * 0.05,
    };
    let cells = (0..cells).map(&mut cell).collect();
    Instance {
        apps,
        regions,
        cells,
        delay_ms,
    }
}

fn solved(instance: Instance) -> Market {
    let mut market = Market::new(instance).unwrap();
    market.solve();
    market
}

/// Checks that no cell is oversold and that the reported utility matches the rows.
fn check_consistency(market: &Market) {
    let instance = market.instance();
    let mut free: Vec<u64> = instance.cells.iter().map(|cell| cell.slots).collect();
    let mut had = vec![0; instance.apps.len() * instance.regions.len()];
    let mut utility = 0;
    for row in market.rows() {
        let pair = row.app * instance.regions.len() + row.region;
        free[row.cell] = free[row.cell].checked_sub(u64::from(row.slots)).unwrap();
        let delay = instance.delay_cost(row.app, row.region, row.cell).unwrap();
        for _ in 0..row.slots {
            let worth = market.table(row.app, row.region).unwrap().worth()[had[pair]];
            utility += i128::from(worth - delay - micro(instance.cells[row.cell].reserve));
            had[pair] += 1;
        }
    }
    assert_eq!(utility, market.utility());
}

/// The optimum of a small instance, found by trying every assignment of its slots.
fn brute_force(market: &Market) -> i128 {
    fn best(market: &Market, slots: &[usize], had: &mut [usize]) -> i128 {
        let Some((&cell, rest)) = slots.split_first() else {
            return 0;
        };
        let instance = market.instance();
        let mut maximum = best(market, rest, had);
        for app in 0..instance.apps.len() {
            for region in 0..instance.regions.len() {
                let pair = region * instance.apps.len() + app;
                let delay = instance.delay_cost(app, region, cell);
                let table = market.table(app, region);
                let worth = table.and_then(|table| table.worth().get(had[pair]));
                if let (Some(delay), Some(worth)) = (delay, worth) {
                    had[pair] += 1;
                    let gain = worth - delay - micro(instance.cells[cell].reserve);
                    maximum = maximum.max(i128::from(gain) + best(market, rest, had));
                    had[pair] -= 1;
                }
            }
        }
        maximum
    }
    let instance = market.instance();
    let slots = instance.cells.iter().enumerate();
    let slots: Vec<usize> = slots
        .flat_map(|(cell, of)| (0..of.slots).map(move |_| cell))
        .collect();
    let pairs = instance.apps.len() * instance.regions.len();
    best(market, &slots, &mut vec![0; pairs])
}

#[test]
fn optimum_matches_brute_force() {
    let mut rng = Rng::seed_from_u64(2);
    for case in 0..1_000 {
        let cells = rng.random_range(1..3);
        let apps = rng.random_range(1..3);
        let market = solved(instance(&mut rng, apps, cells, 3));
        check_consistency(&market);
        assert_eq!(market.utility(), brute_force(&market), "case {case}");
    }
}

/// The optimum of a single cell by dynamic programming, which does not rely on concave tables.
fn best_of_one_cell(market: &Market) -> i128 {
    let instance = market.instance();
    let slots = usize::try_from(instance.cells[0].slots).unwrap();
    let reserve = micro(instance.cells[0].reserve);
    let mut best = vec![0_i128; slots + 1];
    for app in 0..instance.apps.len() {
        let delay = instance.delay_cost(app, 0, 0).unwrap();
        let worth = market.table(app, 0).map_or(&[][..], Table::worth);
        let mut sums = vec![0];
        for worth in worth {
            sums.push(sums[sums.len() - 1] + i128::from(worth - delay - reserve));
        }
        best = (0..=slots)
            .map(|all| {
                let maximum = sums.len().min(all + 1);
                (0..maximum)
                    .map(|own| sums[own] + best[all - own])
                    .max()
                    .unwrap()
            })
            .collect();
    }
    best[slots]
}

#[test]
#[ignore = "slow"]
fn incremental_solution_of_one_cell_is_optimal() {
    let mut rng = Rng::seed_from_u64(3);
    let mut cases = 0;
    while cases < 100_000 {
        let apps = rng.random_range(1..5);
        let mut market = solved(instance(&mut rng, apps, 1, 8));
        for _ in 0..20 {
            let demand = f64::from(rng.random_range(0..50_u8)) / 10.0;
            market.demand(rng.random_range(0..apps), 0, demand);
            market.solve();
            assert_eq!(market.utility(), best_of_one_cell(&market), "case {cases}");
            let fresh = solved(market.instance().clone());
            assert_eq!(market.utility(), fresh.utility(), "case {cases}");
            cases += 1;
        }
    }
}

#[test]
fn bound_equals_utility_on_random_instances() {
    let mut rng = Rng::seed_from_u64(1);
    for case in 0..3_000 {
        let (apps, cells) = (rng.random_range(1..5), rng.random_range(1..7));
        let mut market = Market::new(instance(&mut rng, apps, cells, 6)).unwrap();
        market.solve();
        let prices = market.prices();
        assert_eq!(market.bound(&prices), market.utility(), "case {case}");
    }
}

#[test]
fn any_prices_bound_the_optimum() {
    let mut rng = Rng::seed_from_u64(4);
    for case in 0..500 {
        let market = solved(instance(&mut rng, 3, 4, 5));
        for _ in 0..10 {
            let cells = market.instance().cells.iter();
            let prices: Vec<Micro> = cells
                .map(|cell| micro(cell.reserve) + rng.random_range(0..2_000_000))
                .collect();
            assert!(market.bound(&prices) >= market.utility(), "case {case}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn incremental_solution_matches_fresh_solution() {
    let mut rng = Rng::seed_from_u64(5);
    for case in 0..300 {
        let mut market = solved(instance(&mut rng, 4, 6, 6));
        for _ in 0..8 {
            for _ in 0..3 {
                let (app, region) = (rng.random_range(0..4), rng.random_range(0..6));
                market.demand(app, region, f64::from(rng.random_range(0..60_u8)) / 10.0);
            }
            market.solve();
            check_consistency(&market);
            let mut fresh = solved(market.instance().clone());
            assert_eq!(market.utility(), fresh.utility(), "case {case}");
            assert_eq!(market.prices(), fresh.prices(), "case {case}");
        }
    }
}

#[test]
fn price_equals_marginal_value_of_an_extra_slot() {
    let mut rng = Rng::seed_from_u64(6);
    for case in 0..500 {
        let mut market = solved(instance(&mut rng, 3, 4, 5));
        let prices = market.prices();
        for (cell, price) in prices.iter().enumerate() {
            let mut more = market.instance().clone();
            if more.cells[cell].slots > 0 {
                more.cells[cell].slots += 1;
                let reserve = micro(more.cells[cell].reserve);
                let gain = solved(more).utility() - market.utility();
                assert_eq!(
                    i128::from(price - reserve),
                    gain,
                    "case {case}, cell {cell}"
                );
            }
        }
    }
}

#[test]
fn restored_allotment_is_stable_and_fees_reduce_moves() {
    let mut rng = Rng::seed_from_u64(7);
    let (mut moved, mut moved_if_charged) = (0, 0);
    for case in 0..300 {
        let mut market = solved(instance(&mut rng, 3, 5, 6));
        let (rows, prices) = (market.rows(), market.prices());
        let mut changed = market.instance().clone();
        for region in &mut changed.regions {
            region.demand[0] *= 1.1;
        }
        for eps in [0, 50_000] {
            let restored = |instance: Instance| {
                let mut market = Market::new(instance).unwrap();
                market.restore(&rows, &prices, eps);
                market.solve();
                check_consistency(&market);
                market
            };
            assert_eq!(
                restored(market.instance().clone()).rows(),
                rows,
                "case {case}"
            );
            let after = restored(changed.clone());
            let best = solved(changed.clone()).utility();
            let loss_max = i128::from(eps) * after.rows().iter().map(total).sum::<i128>();
            assert!(
                (best - loss_max..=best).contains(&after.utility()),
                "case {case}"
            );
            let count = after
                .rows()
                .iter()
                .filter(|row| !rows.contains(row))
                .count();
            *(if eps == 0 {
                &mut moved
            } else {
                &mut moved_if_charged
            }) += count;
        }
    }
    assert!(
        2 * moved_if_charged < moved,
        "{moved_if_charged} of {moved}"
    );
}

#[test]
fn move_fees_bound_the_loss_across_repeated_changes() {
    let mut rng = Rng::seed_from_u64(10);
    for case in 0..200 {
        let mut market = solved(instance(&mut rng, 3, 5, 6));
        for eps in [20_000, 20_000, 20_000, 0, 50_000] {
            market.charge_moves(eps);
            for _ in 0..2 {
                let (app, region) = (rng.random_range(0..3), rng.random_range(0..5));
                market.demand(app, region, f64::from(rng.random_range(0..60_u8)) / 10.0);
            }
            market.solve();
            check_consistency(&market);
            let best = solved(market.instance().clone());
            let loss_max = i128::from(eps) * best.rows().iter().map(total).sum::<i128>();
            let range = best.utility() - loss_max..=best.utility();
            assert!(range.contains(&market.utility()), "case {case}, {eps}");
        }
    }
}

fn total(row: &AllotmentRow) -> i128 {
    i128::from(row.slots)
}

#[test]
fn bound_is_tight_when_all_floors_are_met() {
    let mut rng = Rng::seed_from_u64(8);
    let mut met = 0;
    for case in 0..2_000 {
        let mut instance = instance(&mut rng, 3, 3, 6);
        for app in &mut instance.apps {
            app.terms.floor = rng.random_range(0..4);
            app.terms.tier = rng.random_range(0..4);
            // Delay then costs more than a slot is worth, so placement dominates.
            app.delay_cost *= 10.0;
        }
        let mut market = solved(instance);
        check_consistency(&market);
        let prices = market.prices();
        if market.floors().iter().all(|floor| floor.met == floor.asked) {
            assert_eq!(market.bound(&prices), market.utility(), "case {case}");
            met += 1;
        }
    }
    assert!(met > 500, "{met}");
}

#[test]
fn solves_instances_with_identical_cells() {
    let mut rng = Rng::seed_from_u64(9);
    for far_ms in [0.0, 10.0] {
        let mut instance = instance(&mut rng, 8, 60, 12);
        for (at, delay_ms) in instance.delay_ms.iter_mut().enumerate() {
            *delay_ms = if at / 60 == at % 60 { 0.0 } else { far_ms };
        }
        let mut market = solved(instance);
        check_consistency(&market);
        let prices = market.prices();
        assert_eq!(market.bound(&prices), market.utility());
    }
}
