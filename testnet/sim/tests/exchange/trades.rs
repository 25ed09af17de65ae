//! A market of many agents: all trades replayed by who knows nothing of the protocol.

use std::{collections::BTreeSet, time::Duration};

use crate::common::{best, cycles::optimum, difference, scene};
use crate::crowd::flash;
use opus_market::{Money, exchange::Config};
use opus_sim::market::{
    exchange::{Network, Weather},
    replay::{Replay, Scene},
};

/// Runs from what is held, and replays. Panics if a trade is not as it should be.
fn trade(scene: &Scene, weather: Weather) -> (i128, Network) {
    let prices: Vec<_> = scene.cells.iter().map(|&(_, reserve)| reserve).collect();
    let mut network = Network::new(scene, &prices, &Config::default(), weather);
    network.run(20);
    network.finish();
    let mut replay = Replay::new(scene).expect("the scene is possible");
    for mut deed in network.deeds(network.now()) {
        replay.apply(&mut deed).unwrap_or_else(|fault| {
            panic!("{fault}: {deed:?} with {weather:?}");
        });
        assert!(deed.verified > Money::ZERO, "nobody trades for nothing");
    }
    let same = [Vec::new(), Vec::new()];
    let (held, counts) = (network.held(), network.counts());
    let told = difference(&replay.held(), &held);
    assert_eq!(
        told, same,
        "regions know what they hold: {counts:?} {weather:?}"
    );
    assert_eq!(difference(&held, &network.books()), same, "and so do cells");
    assert_eq!((counts.mended, counts.silent), (0, 0), "nothing went wrong");
    (replay.utility(), network)
}

#[test]
fn no_trade_loses_and_no_slot_is_sold_twice_whatever_the_weather() {
    for seed in 0..6 {
        let scene = scene(seed, 12, 4);
        let still = Weather {
            seed,
            ..Weather::default()
        };
        let rough = Weather {
            staleness: u32::try_from(seed).unwrap() * 3,
            loss: 0.1,
            copies: 0.05,
            jitter: Duration::from_millis(150),
            ..still
        };
        for weather in [still, rough] {
            let (reached, network) = trade(&scene, weather);
            assert_eq!(network.counts().lost > 0, weather.loss > 0.0);
            let top = best(&scene, &network.held());
            assert!(
                reached * 1_000 >= top * 997,
                "{reached} of {top} with {weather:?}"
            );
        }
    }
}

#[test]
fn questions_do_not_keep_an_order_waiting_until_it_is_given_up() {
    // With these seeds a cell asked for a slot again and again that its holder had given away.
    for seed in [242, 306] {
        let calm = scene(seed, 6, 16);
        let mut crowded = flash(&calm);
        crowded.held = optimum(&calm, &[]);
        let weather = Weather {
            seed,
            staleness: 4,
            loss: 0.1,
            jitter: Duration::from_millis(150),
            ..Weather::default()
        };
        trade(&crowded, weather);
    }
}

#[test]
fn no_slot_arrives_in_a_cell_that_was_not_named_before() {
    // One application, so that no two pairs of an agent exchange cells at once.
    for seed in 0..4 {
        let scene = scene(seed, 10, 1);
        let prices: Vec<_> = scene.cells.iter().map(|&(_, reserve)| reserve).collect();
        let mut network = Network::new(&scene, &prices, &Config::default(), Weather::default());
        let away = |&(pair, cell, _): &(usize, usize, u32)| {
            (scene.pairs[pair].home != cell).then_some((pair, cell))
        };
        let mut known: BTreeSet<_> = network.held().iter().filter_map(away).collect();
        let mut arrived = 0;
        for _ in 0..500 {
            known.extend(network.coming());
            // Sooner than any answer.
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
