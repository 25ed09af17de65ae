//! Agent crashes and partitions during trades: no slot is sold twice, and the market recovers.

use std::time::Duration;

use crate::exchange::common::{agents, best, difference, scene, worth};
use opus_core::OverlayId;
use opus_market::{
    Bidder, Cell, Region,
    exchange::{Command, Config, Lead},
};
use opus_sim::market::{
    exchange::{ExchangeConditions, ExchangeNetwork},
    replay::Scene,
};

fn network(scene: &Scene, seed: u64) -> ExchangeNetwork {
    let conditions = ExchangeConditions {
        seed,
        loss: 0.02,
        ..ExchangeConditions::default()
    };
    agents(scene, conditions)
}

/// Runs the network and checks ten times per second that no cell is oversold.
fn run(network: &mut ExchangeNetwork, scene: &Scene, rounds: u32) {
    for _ in 0..rounds * 10 {
        network.run_until(network.now() + Duration::from_millis(100));
        let mut used = vec![0; scene.cells.len()];
        for (_, cell, slots) in network.books() {
            used[cell] += slots;
        }
        let over = used
            .iter()
            .zip(&scene.cells)
            .position(|(used, (slots, _))| used > slots);
        assert_eq!(over, None, "oversold at {:?}", network.now());
    }
}

/// Asserts that regions and cells agree on a nearly optimal allotment.
fn agrees(network: &mut ExchangeNetwork, scene: &Scene) {
    network.finish();
    let differ = difference(&network.held(), &network.books());
    assert_eq!(differ, [Vec::new(), Vec::new()], "regions and cells agree");
    let (held, top) = (worth(scene, &network.held()), best(scene, &network.held()));
    assert!(held * 1_000 >= top * 998, "{held} of {top}");
}

#[test]
#[ignore = "slow"]
fn agent_crash_during_trades_neither_loses_nor_oversells_slots() {
    for seed in 0..8 {
        let scene = scene(seed, 10, 4);
        let mut network = network(&scene, seed);
        // Trades are in progress, since the first round began at 0 to 300 ms.
        network.run_until(network.now() + Duration::from_millis(350 + 25 * seed));
        let dead = [1, 5];
        for at in dead {
            network.crash(at);
        }
        run(&mut network, &scene, 3);
        for at in dead {
            network.replace_agent(at, &scene);
        }
        // After a change of agent, cells report their counts each round.
        run(&mut network, &scene, 10);
        network.finish();
        let differ = difference(&network.held(), &network.books());
        assert_eq!(differ, [Vec::new(), Vec::new()], "an epoch is enough");
        for at in 0..scene.cells.len() {
            network.command(at, Command::Pause(false));
        }
        run(&mut network, &scene, 10);
        agrees(&mut network, &scene);
    }
}

#[test]
fn partitioned_market_keeps_trading_and_merges_again() {
    let scene = scene(3, 10, 4);
    let mut network = network(&scene, 3);
    run(&mut network, &scene, 8);
    let before = worth(&scene, &network.held());
    network.partition((0..10).map(|at| u8::from(at % 5 < 2)).collect());
    run(&mut network, &scene, 50);
    assert!(
        network.counts().silent > 0,
        "cells on the other side time out"
    );
    network.partition(vec![0; 10]);
    run(&mut network, &scene, 40);
    agrees(&mut network, &scene);
    assert!(worth(&scene, &network.held()) * 100 >= before * 99);
}

#[test]
#[ignore = "slow"]
fn counts_agree_after_partition_at_any_trade_step() {
    for seed in 0..30 {
        let scene = scene(seed, 10, 4);
        let mut network = network(&scene, seed);
        run(&mut network, &scene, 2);
        network.run_until(network.now() + Duration::from_millis(37 * seed));
        network.partition((0..10).map(|at| u8::from(at % 3 == 0)).collect());
        run(&mut network, &scene, 8);
        network.partition(vec![0; 10]);
        run(&mut network, &scene, 24);
        network.finish();
        let differ = difference(&network.held(), &network.books());
        assert_eq!(differ, [Vec::new(), Vec::new()], "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn slots_of_permanently_failed_region_expire() {
    for seed in 0..30 {
        let scene = scene(seed, 10, 4);
        let mut network = network(&scene, seed);
        network.run_until(network.now() + Duration::from_millis(340 + 10 * seed));
        let dead = [1, 5];
        for at in dead {
            network.crash(at);
        }
        // Their slots lapse after seven rounds, unless a trade has locked them.
        run(&mut network, &scene, 20);
        let lives = |at: usize| !dead.contains(&at);
        let kept = network.books().into_iter();
        let kept: Vec<_> = kept
            .filter(|&(pair, cell, _)| lives(cell) && !lives(scene.pairs[pair].home))
            .collect();
        assert_eq!(kept, [], "seed {seed}");
    }
}

/// The ID of a bidder of the scene. Cell IDs are indices.
fn bidder_of(scene: &Scene, pair: usize) -> Bidder {
    let demand = &scene.pairs[pair];
    Bidder {
        region: Region {
            cell: Cell(demand.home as u64),
            part: demand.region,
        },
        app: OverlayId(demand.app.into()),
    }
}

#[test]
fn transfer_of_missing_slots_is_abandoned_quickly() {
    const GIVE: usize = 3;
    let mut scene = scene(2, 6, 3);
    let prices: Vec<_> = scene.cells.iter().map(|&(_, reserve)| reserve).collect();
    // The bidder has no demand, so its agent releases any slots that it believes it holds.
    scene.pairs[0].marginals = [].into();
    // A long silence timeout shows that the transfer is abandoned for another reason.
    let patient = Config {
        silent_rounds: 30,
        ..Config::default()
    };
    let mut network =
        ExchangeNetwork::new(&scene, &prices, &patient, ExchangeConditions::default());
    run(&mut network, &scene, 20);
    let home = scene.pairs[0].home;
    network.finish();
    let rows = |rows: Vec<(usize, usize, u32)>| {
        let rows = rows.into_iter();
        rows.map(|(pair, cell, slots)| (bidder_of(&scene, pair), Cell(cell as u64), slots))
    };
    let own = Cell(home as u64);
    let book = rows(network.books()).filter(|&(_, cell, _)| cell == own);
    let held = rows(network.held()).filter(|(bidder, ..)| bidder.home() == own);
    let missing = (bidder_of(&scene, 0), Cell((own.0 + 1) % 6), 3);
    let lead = Lead {
        cell: own,
        clock_ms: 24_000,
        book: book.map(|(bidder, _, slots)| (bidder, slots)).collect(),
        held: Some(held.chain([missing]).collect()),
    };
    network.command(home, Command::Lead(lead));
    network.value(&scene);
    for at in 0..scene.cells.len() {
        network.command(at, Command::Pause(false));
    }
    let before = network.counts().kinds[GIVE];
    run(&mut network, &scene, 15);
    let gives = network.counts().kinds[GIVE] - before;
    // Ten per second for two rounds, and once more if the cell's count arrives late.
    assert!((1..60).contains(&gives), "{gives}");
    agrees(&mut network, &scene);
}

#[test]
fn region_learns_of_lost_slots_immediately() {
    let scene = scene(2, 10, 4);
    let mut network = network(&scene, 2);
    run(&mut network, &scene, 20);
    network.finish();
    let rows = network.books().into_iter();
    let away = rows.filter(|&(pair, cell, _)| scene.pairs[pair].home != cell);
    let away: Vec<_> = away.collect();
    assert!(!away.is_empty(), "no bidder has remote slots");
    for &(at, cell, slots) in &away {
        let bidder = bidder_of(&scene, at);
        network.command(cell, Command::Lost { bidder, slots });
    }
    // Lost messages are repeated after 100 ms.
    run(&mut network, &scene, 1);
    let differ = difference(&network.held(), &network.books());
    assert_eq!(differ, [Vec::new(), Vec::new()]);
}

#[test]
fn cell_is_written_off_when_its_agent_changes_cells() {
    let scene = scene(4, 10, 4);
    let mut network = network(&scene, 4);
    run(&mut network, &scene, 20);
    let mut held = network.held().into_iter();
    let (_, renamed, _) = held
        .find(|&(pair, cell, _)| scene.pairs[pair].home != cell)
        .expect("some bidders have remote slots");
    let lead = Lead {
        cell: Cell(100),
        clock_ms: 20_000,
        book: Vec::new(),
        held: Some(Vec::new()),
    };
    network.command(renamed, Command::Lead(lead));
    // The scene has no bidders of the new cell, so only single bidders can be inspected.
    network.run(20);
    let others = (0..scene.pairs.len()).filter(|&pair| scene.pairs[pair].home != renamed);
    let mut offers = others.flat_map(|pair| {
        let explanation = network.explain(&scene, pair);
        explanation.expect("its agent is alive").offers
    });
    let counted = offers.any(|offer| offer.cell == Cell(renamed as u64) && offer.held > 0);
    assert!(!counted, "other regions still count slots in the old cell");
}
