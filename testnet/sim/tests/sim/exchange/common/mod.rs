//! Generated markets and their optimal allotments.

use opus_market::{Money, exchange::Config};
use opus_sim::market::{
    exchange::{ExchangeConditions, ExchangeNetwork},
    replay::{Demand, Replay, Scene},
};
use rand::RngExt;

pub(crate) mod cycles;

/// Cells on a plane with as many regions, and applications whose marginals fall like 1 / n.
pub(crate) fn scene(seed: u64, cells: usize, apps: usize) -> Scene {
    let mut rng = opus_core::Seed::new(seed).derive("scene", 0).rng();
    let places: Vec<(i64, i64)> = (0..cells)
        .map(|_| (rng.random_range(0..1_000), rng.random_range(0..1_000)))
        .collect();
    let far = |a: usize, b: usize| {
        let ((ax, ay), (bx, by)) = (places[a], places[b]);
        (ax - bx).abs() + (ay - by).abs()
    };
    let mut pairs = Vec::new();
    for home in 0..cells {
        for app in 0..apps {
            let worth = rng.random_range(500_000..3_000_000_i64);
            let delay_cost = rng.random_range(10..300_i64);
            let marginals = (1..=40)
                .map(|nth| worth / nth)
                .filter(|&worth| worth > 50_000);
            pairs.push(Demand {
                app: u32::try_from(app).expect("few apps"),
                region: 0,
                home,
                marginals: marginals.collect(),
                floor: 0,
                raise: Money::ZERO,
                toll: Money(0),
                costs: (0..cells)
                    .map(|cell| (cell, Money(delay_cost * far(home, cell))))
                    .collect(),
            });
        }
    }
    Scene {
        cells: vec![(8, Money(50_000)); cells],
        pairs,
        held: Vec::new(),
    }
}

/// Agents with default settings, whose prices start at the cells' reserves.
pub(crate) fn agents(scene: &Scene, conditions: ExchangeConditions) -> ExchangeNetwork {
    let prices: Vec<_> = scene.cells.iter().map(|&(_, reserve)| reserve).collect();
    ExchangeNetwork::new(scene, &prices, &Config::default(), conditions)
}

/// The utility of an allotment, in millionths.
pub(crate) fn worth(scene: &Scene, held: &[(usize, usize, u32)]) -> i128 {
    let mut scene = scene.clone();
    scene.held = held.to_vec();
    let replay = Replay::new(&scene).expect("the allotment is feasible");
    replay.utility()
}

/// The utility of the optimal allotment. The search starts from `held`.
pub(crate) fn best(scene: &Scene, held: &[(usize, usize, u32)]) -> i128 {
    worth(scene, &cycles::optimum(scene, held))
}

/// The rows that are only in `one`, and the rows that are only in `other`.
pub(crate) fn difference(
    one: &[(usize, usize, u32)],
    other: &[(usize, usize, u32)],
) -> [Vec<(usize, usize, u32)>; 2] {
    let without = |these: &[(usize, usize, u32)], those: &[(usize, usize, u32)]| {
        let rest = these.iter().filter(|row| !those.contains(row));
        rest.copied().collect()
    };
    [without(one, other), without(other, one)]
}
