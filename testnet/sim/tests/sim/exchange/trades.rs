//! Markets of many agents, checked by replaying all trades independently of the protocol.

use std::{collections::BTreeSet, time::Duration};

use crate::exchange::common::{agents, best, cycles::optimum, difference, scene};
use crate::exchange::crowd::flash;
use opus_market::Money;
use opus_sim::market::{
    exchange::{ExchangeConditions, ExchangeNetwork},
    replay::{Replay, Scene},
};

/// Runs from the scene's allotment and replays the trades. Panics on an invalid trade.
fn trade(scene: &Scene, conditions: ExchangeConditions) -> (i128, ExchangeNetwork) {
    let mut network = agents(scene, conditions);
    network.run(20);
    network.finish();
    let mut replay = Replay::new(scene).expect("the scene is feasible");
    for mut trade in network.trades(network.now()) {
        replay.apply(&mut trade).unwrap_or_else(|fault| {
            panic!("{fault}: {trade:?} with {conditions:?}");
        });
        assert!(trade.verified > Money::ZERO, "each trade has a gain");
    }
    let same = [Vec::new(), Vec::new()];
    let (held, counts) = (network.held(), network.counts());
    let differ = difference(&replay.held(), &held);
    assert_eq!(
        differ, same,
        "regions match the replay: {counts:?} {conditions:?}"
    );
    assert_eq!(
        difference(&held, &network.books()),
        same,
        "cells match regions"
    );
    assert_eq!(
        (counts.mended, counts.silent),
        (0, 0),
        "no count was corrected and no cell timed out"
    );
    (replay.utility(), network)
}

#[test]
#[ignore = "slow"]
fn trades_gain_and_never_oversell_on_a_lossy_network() {
    for seed in 0..6 {
        let scene = scene(seed, 12, 4);
        let still = ExchangeConditions {
            seed,
            ..ExchangeConditions::default()
        };
        let rough = ExchangeConditions {
            staleness: u32::try_from(seed).unwrap() * 3,
            loss: 0.1,
            copies: 0.05,
            jitter: Duration::from_millis(150),
            ..still
        };
        for conditions in [still, rough] {
            let (reached, network) = trade(&scene, conditions);
            assert_eq!(network.counts().lost > 0, conditions.loss > 0.0);
            let top = best(&scene, &network.held());
            assert!(
                reached * 1_000 >= top * 997,
                "{reached} of {top} with {conditions:?}"
            );
        }
    }
}

#[test]
fn sales_do_not_starve_a_pending_transfer() {
    // These seeds make a cell repeatedly request a slot that its holder has transferred.
    for seed in [242, 306] {
        let calm = scene(seed, 6, 16);
        let mut crowded = flash(&calm);
        crowded.held = optimum(&calm, &[]);
        let conditions = ExchangeConditions {
            seed,
            staleness: 4,
            loss: 0.1,
            jitter: Duration::from_millis(150),
            ..ExchangeConditions::default()
        };
        trade(&crowded, conditions);
    }
}

#[test]
fn slots_arrive_only_in_cells_announced_as_coming() {
    // With one application, no two bidders of an agent swap cells directly.
    for seed in 0..4 {
        let scene = scene(seed, 10, 1);
        let mut network = agents(&scene, ExchangeConditions::default());
        let away = |&(pair, cell, _): &(usize, usize, u32)| {
            (scene.pairs[pair].home != cell).then_some((pair, cell))
        };
        let mut known: BTreeSet<_> = network.held().iter().filter_map(away).collect();
        let mut arrived = 0;
        for _ in 0..500 {
            known.extend(network.coming());
            // Shorter than any round trip.
            network.run_until(network.now() + Duration::from_millis(5));
            let held = network.held();
            let new = held.iter().filter_map(away);
            let new: Vec<_> = new.filter(|way| !known.contains(way)).collect();
            assert_eq!(new, [], "seed {seed}, {:?}", network.now());
            arrived += network.coming().len();
            known = held.iter().filter_map(away).collect();
        }
        assert!(arrived > 0, "nothing was traded");
    }
}
