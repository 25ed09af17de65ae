//! Protocol rules that keep the market from stalling or losing value.

use std::time::Duration;

use opus_market::{
    Money,
    exchange::{BiddingConfig, Config},
};
use opus_sim::market::{
    exchange::{ExchangeConditions, ExchangeNetwork},
    replay::{Demand, Replay, Scene},
};

const RESERVE: Money = Money(1_000);

/// A bidder of region `home`. Its delay cost is zero in the home cell and `away` in all others.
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

fn begin(scene: &Scene, config: &Config) -> ExchangeNetwork {
    let prices = vec![RESERVE; scene.cells.len()];
    ExchangeNetwork::new(scene, &prices, config, ExchangeConditions::default())
}

/// Runs `rounds` rounds with default settings, and lets the trades in progress finish.
fn after_rounds(scene: &Scene, rounds: u32) -> ExchangeNetwork {
    let mut network = begin(scene, &Config::default());
    network.run(rounds);
    network.finish();
    network
}

/// The utility of the allotment after each round.
fn utilities(network: &ExchangeNetwork, scene: &Scene, rounds: usize) -> Vec<i128> {
    let mut replay = Replay::new(scene).expect("the scene is feasible");
    let mut utilities = vec![replay.utility(); rounds];
    for mut trade in network.trades(network.now()) {
        replay.apply(&mut trade).expect("no trade loses");
        let from = (trade.round as usize - 1).min(rounds);
        utilities[from..].fill(replay.utility());
    }
    utilities
}

#[test]
fn full_cells_reach_true_price_without_counting_to_infinity() {
    // All bidders prefer moving to giving up a slot, but no cell has room.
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
fn bidders_swap_cells_without_a_free_slot() {
    let pairs = vec![
        pair(0, 2, &[900_000; 4], 200_000),
        pair(1, 2, &[900_000; 4], 200_000),
    ];
    let scene = scene(&[4; 2], pairs, &[(0, 1, 4), (1, 0, 4)]);
    let network = after_rounds(&scene, 4);
    assert_eq!(network.held(), [(0, 0, 4), (1, 1, 4)]);
    assert_eq!(network.held(), network.books());
}

#[test]
fn holder_of_two_cells_cannot_starve_a_buyer() {
    let marginals: Vec<_> = (1..=16).map(|nth| 500_000 - nth * 10_000).collect();
    let pairs = vec![
        pair(0, 3, &marginals, 1_000),
        pair(2, 3, &[2_000_000; 5], 50_000),
    ];
    let scene = scene(&[8, 8, 0], pairs, &[(0, 0, 8), (0, 1, 8)]);
    let network = after_rounds(&scene, 2);
    let bought: u32 = network
        .held()
        .iter()
        .filter(|row| row.0 == 1)
        .map(|row| row.2)
        .sum();
    assert_eq!(bought, 5);
}

#[test]
fn parallel_bids_converge_faster_than_sequential_ones() {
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
        bidding: BiddingConfig {
            bids_open_max: 1,
            batch: 1,
        },
        candidates_max: 1,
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
fn concurrent_trades_do_not_share_a_holders_last_slot() {
    // The first buyer takes a slot worth 0.1, and the second must pay for one worth 0.9. In either
    // order, `utilities` panics if a trade loses value.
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
fn local_bidders_do_not_compete_for_one_free_slot() {
    let mut pairs = vec![pair(0, 2, &[500_000], 10_000); 12];
    for (app, pair) in (0..).zip(&mut pairs) {
        pair.app = app;
    }
    let scene = scene(&[0, 1], pairs, &[]);
    let network = after_rounds(&scene, 20);
    assert_eq!(network.held().len(), 1);
    let bids = network.counts().kinds[1];
    assert!(bids <= 3, "{bids} bids for one slot");
}

#[test]
fn market_in_equilibrium_makes_no_trades() {
    let marginals: Vec<_> = (1..=12).map(|nth| 900_000 / nth).collect();
    let pairs = (0..6)
        .map(|home| pair(home, 6, &marginals, 5_000))
        .collect();
    let scene = scene(&[5, 6, 7, 8, 9, 10], pairs, &[]);
    let mut network = begin(&scene, &Config::default());
    network.run(40);
    let (trades, before) = (network.trades(network.now()).len(), network.counts());
    network.run(100);
    let after = network.counts();
    assert_eq!(
        network.trades(network.now()).len(),
        trades,
        "no trade in a hundred rounds"
    );
    let per_round = (after.trades - before.trades) / 100;
    assert!(
        per_round <= 12,
        "{per_round} messages per round among 6 agents"
    );
    assert_eq!((after.mended, after.silent), (0, 0));
}

#[test]
fn floor_takes_priority_and_move_cost_prevents_displacement() {
    let mut floor = pair(0, 1, &[100_000; 4], 0);
    (floor.floor, floor.raise) = (3, Money(1_000_000_000));
    let mut calm = pair(0, 1, &[500_000; 8], 0);
    (calm.app, calm.toll) = (99, Money(600_000));
    let eager = pair(0, 1, &[900_000; 6], 0);
    let scene = scene(&[8], vec![floor, calm, eager], &[(1, 0, 8)]);
    let network = after_rounds(&scene, 4);
    assert_eq!(
        network.held(),
        [(0, 0, 3), (1, 0, 5)],
        "a bid of 0.9 is below the value of 0.5 plus the move cost of 0.6"
    );
}

#[test]
fn explanation_lists_next_price_and_displaced_holder() {
    let pairs = vec![
        pair(0, 3, &[900_000, 400_000, 300_000], 10_000),
        pair(1, 3, &[700_000, 350_000], 10_000),
    ];
    let scene = scene(&[1, 2, 0], pairs, &[(0, 0, 1), (0, 1, 1), (1, 1, 1)]);
    let network = after_rounds(&scene, 6);
    let why = network.explain(&scene, 0).expect("the bidder is known");
    assert_eq!((why.slots, why.next), (2, Money(300_000)));
    let rows = why.offers.iter();
    let rows: Vec<_> = rows
        .map(|row| (row.cell.0, row.held, row.delay, row.value, row.silent))
        .collect();
    let row = |cell, held, delay| (cell, held, Money(delay), Money(300_000 - delay), false);
    assert_eq!(
        rows,
        [row(0, 1, 0), row(1, 1, 10_000)],
        "a cell without slots is not listed"
    );
    // In cell 1 the bidder itself has the lowest release price: 0.39 against 0.7.
    let away = why.offers[1];
    assert_eq!(away.ask, Money(390_000));
    assert_eq!(away.displaced.map(|pair| pair.region.cell.0), Some(0));
    let other = network.explain(&scene, 1).expect("the bidder is known");
    assert_eq!(other.offers[1].displaced, away.displaced);
    assert!(other.offers.iter().all(|row| row.value < row.ask));
}
