//! Rules without which a market stalled while the protocol was designed.

use std::time::Duration;

use opus_market::{Money, exchange::Config};
use opus_sim::market::{
    exchange::{Network, Weather},
    replay::{Demand, Replay, Scene},
};

const RESERVE: Money = Money(1_000);

/// A pair of region `home` with these marginals; a slot in the cell at home costs nothing, and one
/// in each other cell `away`.
fn pair(home: usize, cells: usize, marginals: &[i64], away: i64) -> Demand {
    let cost = |cell| Money(if cell == home { 0 } else { away });
    Demand {
        app: u32::try_from(marginals.len()).expect("few slots"),
        region: 0,
        home,
        marginals: marginals.into(),
        floor: 0,
        raise: Money::ZERO,
        toll: Money::ZERO,
        costs: (0..cells).map(|cell| (cell, cost(cell))).collect(),
    }
}

fn scene(cells: &[u32], pairs: Vec<Demand>, held: &[(usize, usize, u32)]) -> Scene {
    Scene {
        cells: cells.iter().map(|&slots| (slots, RESERVE)).collect(),
        pairs,
        held: held.to_vec(),
    }
}

fn begin(scene: &Scene, config: &Config) -> Network {
    let prices = vec![RESERVE; scene.cells.len()];
    Network::new(scene, &prices, config, Weather::default())
}

/// What the allotment is worth after each round.
fn utilities(network: &Network, scene: &Scene, rounds: usize) -> Vec<i128> {
    let mut replay = Replay::new(scene).expect("the scene is possible");
    let mut utilities = vec![replay.utility(); rounds];
    for mut deed in network.deeds(network.now()) {
        replay.apply(&mut deed).expect("no trade loses");
        let from = (deed.round as usize - 1).min(rounds);
        utilities[from..].fill(replay.utility());
    }
    utilities
}

#[test]
fn full_cells_whose_prices_lean_on_each_other_ask_at_once_what_a_slot_is_worth() {
    // Everybody would rather move than give up; but there is nowhere to move to.
    let pairs = (0..4)
        .map(|home| pair(home, 4, &[900_000; 8], 10_000))
        .collect();
    let held: Vec<_> = (0..4).map(|at| (at, at, 8)).collect();
    let scene = scene(&[8; 4], pairs, &held);
    let mut network = begin(&scene, &Config::default());
    network.run(3);
    for ask in network.asks() {
        assert!(ask >= Money(900_000), "{ask:?}");
    }
}

#[test]
fn two_pairs_in_each_others_cell_change_places_though_no_slot_is_free() {
    let pairs = vec![
        pair(0, 2, &[900_000; 4], 200_000),
        pair(1, 2, &[900_000; 4], 200_000),
    ];
    let scene = scene(&[4; 2], pairs, &[(0, 1, 4), (1, 0, 4)]);
    let mut network = begin(&scene, &Config::default());
    network.run(4);
    network.finish();
    assert_eq!(network.held(), [(0, 0, 4), (1, 1, 4)]);
    assert_eq!(network.held(), network.books());
}

#[test]
fn who_holds_all_of_two_cells_cannot_starve_a_buyer_by_moving_between_them() {
    let marginals: Vec<_> = (1..=16).map(|nth| 500_000 - nth * 10_000).collect();
    let pairs = vec![
        pair(0, 3, &marginals, 1_000),
        pair(2, 3, &[2_000_000; 5], 50_000),
    ];
    let scene = scene(&[8, 8, 0], pairs, &[(0, 0, 8), (0, 1, 8)]);
    let mut network = begin(&scene, &Config::default());
    network.run(2);
    network.finish();
    let bought: u32 = network
        .held()
        .iter()
        .filter(|row| row.0 == 1)
        .map(|row| row.2)
        .sum();
    assert_eq!(bought, 5);
}

#[test]
fn one_bid_and_one_holder_at_a_time_leave_more_behind() {
    let rich = |home| pair(home, 6, &[3_000_000; 24], 20_000);
    let poor = |home| {
        let marginals: Vec<_> = (1..=12).map(|nth| 600_000 / nth).collect();
        pair(home, 6, &marginals, 20_000)
    };
    let mut pairs: Vec<_> = (0..6).map(poor).collect();
    pairs.push(rich(0));
    let held: Vec<_> = (0..6).map(|at| (at, at, 8)).collect();
    let scene = scene(&[8; 6], pairs, &held);
    let one = Config {
        bids_open_max: 1,
        candidates_max: 1,
        batch: 1,
        ..Config::default()
    };
    let after = |config: &Config| {
        let mut network = begin(&scene, config);
        network.run(1);
        network.finish();
        utilities(&network, &scene, 1)[0]
    };
    assert!(after(&Config::default()) > after(&one));
}

#[test]
fn two_trades_at_once_do_not_both_count_on_the_last_slot_of_a_pair() {
    // Whoever is first takes a slot of 0.1; then the other has to pay for one of 0.9. Whatever is
    // decided first, `utilities` panics if a trade loses.
    for (other, utility) in [
        (500_000, 1_388_000),
        (950_000, 1_838_000),
        (2_000_000, 2_888_000),
    ] {
        let mut poor = pair(2, 3, &[900_000, 100_000], 10_000);
        poor.app = 99;
        let mut pairs = vec![poor, pair(0, 3, &[500_000], 0), pair(1, 3, &[other], 0)];
        pairs[1].costs = vec![(0, Money::ZERO)];
        pairs[2].costs = vec![(1, Money::ZERO)];
        let scene = scene(&[1, 1, 0], pairs, &[(0, 0, 1), (0, 1, 1)]);
        let config = Config {
            jitter: Duration::ZERO,
            ..Config::default()
        };
        let mut network = begin(&scene, &config);
        network.run(8);
        network.finish();
        assert_eq!(utilities(&network, &scene, 8)[7], utility);
    }
}

#[test]
fn the_pairs_of_one_agent_do_not_run_for_the_same_slot() {
    let mut pairs = vec![pair(0, 2, &[500_000], 10_000); 12];
    for (app, pair) in (0..).zip(&mut pairs) {
        pair.app = app;
    }
    let scene = scene(&[0, 1], pairs, &[]);
    let mut network = begin(&scene, &Config::default());
    network.run(20);
    network.finish();
    assert_eq!(network.held().len(), 1);
    let bids = network.counts().kinds[1];
    assert!(bids <= 3, "{bids} bids for one slot");
}

#[test]
fn a_market_in_equilibrium_is_calm() {
    let marginals: Vec<_> = (1..=12).map(|nth| 900_000 / nth).collect();
    let pairs = (0..6)
        .map(|home| pair(home, 6, &marginals, 5_000))
        .collect();
    let scene = scene(&[5, 6, 7, 8, 9, 10], pairs, &[]);
    let mut network = begin(&scene, &Config::default());
    network.run(40);
    let (trades, before) = (network.deeds(network.now()).len(), network.counts());
    network.run(100);
    let after = network.counts();
    assert_eq!(
        network.deeds(network.now()).len(),
        trades,
        "no trade in a hundred rounds"
    );
    let a_round = (after.trades - before.trades) / 100;
    assert!(a_round <= 12, "{a_round} messages a round among 6 agents");
    assert_eq!((after.mended, after.silent), (0, 0));
}

#[test]
fn a_floor_is_met_before_others_are_served_and_a_toll_keeps_slots_where_they_are() {
    let mut floor = pair(0, 1, &[100_000; 4], 0);
    (floor.floor, floor.raise) = (3, Money(1_000_000_000));
    let mut calm = pair(0, 1, &[500_000; 8], 0);
    (calm.app, calm.toll) = (99, Money(600_000));
    let eager = pair(0, 1, &[900_000; 6], 0);
    let scene = scene(&[8], vec![floor, calm, eager], &[(1, 0, 8)]);
    let mut network = begin(&scene, &Config::default());
    network.run(4);
    network.finish();
    assert_eq!(
        network.held(),
        [(0, 0, 3), (1, 0, 5)],
        "0.9 is not 0.5 and the toll of 0.6"
    );
}

#[test]
fn a_pair_is_told_what_a_slot_more_would_take_and_who_would_lose_it() {
    let pairs = vec![
        pair(0, 3, &[900_000, 400_000, 300_000], 10_000),
        pair(1, 3, &[700_000, 350_000], 10_000),
    ];
    let scene = scene(&[1, 2, 0], pairs, &[(0, 0, 1), (0, 1, 1), (1, 1, 1)]);
    let mut network = begin(&scene, &Config::default());
    network.run(6);
    network.finish();
    let why = network.explain(&scene, 0).expect("it is known");
    assert_eq!((why.slots, why.next), (2, Money(300_000)));
    let rows = why.offers.iter();
    let rows: Vec<_> = rows
        .map(|row| (row.cell.0, row.held, row.delay, row.value, row.silent))
        .collect();
    let row = |cell, held, delay| (cell, held, Money(delay), Money(300_000 - delay), false);
    assert_eq!(rows, [row(0, 1, 0), row(1, 1, 10_000)], "no dead cell");
    // In cell 1 the pair itself would leave for less than the other: 0.39, not 0.7.
    let away = why.offers[1];
    assert_eq!(away.ask, Money(390_000));
    assert_eq!(away.displaced.map(|pair| pair.region.cell.0), Some(0));
    let other = network.explain(&scene, 1).expect("it is known");
    assert_eq!(other.offers[1].displaced, away.displaced);
    assert!(other.offers.iter().all(|row| row.value < row.ask));
}
