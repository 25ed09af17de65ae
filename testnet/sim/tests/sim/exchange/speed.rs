//! Convergence: the rounds that the market needs to approach the optimum after a flash crowd.

use crate::exchange::common::{best, cycles::optimum, difference, scene, worth};
use crate::exchange::crowd::flash;
use opus_market::{Money, exchange::Config};
use opus_sim::market::{
    exchange::{ExchangeConditions, ExchangeNetwork},
    replay::{Replay, bound},
};

/// The result of one flash crowd.
struct Run {
    /// Rounds until 99 and 99.9 % of the optimum.
    rounds: [usize; 2],
    messages: u64,
    /// Slots that changed their owner or their cell.
    moved: u64,
    /// The gap of the last certificate, as a fraction of its bound.
    gap: f64,
}

/// Starts from the equilibrium before the crowd. Each region may use its `reach` nearest cells.
/// Panics if a trade loses value or a certificate is wrong.
fn run(cells: usize, reach: usize, seed: u64) -> Run {
    let mut calm = scene(seed, cells, 5);
    for demand in &mut calm.pairs {
        demand
            .costs
            .sort_unstable_by_key(|&(cell, cost)| (cost, cell));
        demand.costs.truncate(reach);
        demand.costs.sort_unstable();
    }
    calm.held = optimum(&calm, &[]);
    let reserves: Vec<_> = calm.cells.iter().map(|&(_, reserve)| reserve).collect();
    let config = Config::default();
    let mut before = ExchangeNetwork::new(&calm, &reserves, &config, ExchangeConditions::default());
    before.run(5);
    before.finish();
    let prices = before.asks();
    let mut scene = flash(&calm);
    scene.held = before.held();
    let conditions = ExchangeConditions {
        seed,
        staleness: u32::try_from(seed % 9).expect("below 9"),
        ..ExchangeConditions::default()
    };
    let mut network = ExchangeNetwork::new(&scene, &prices, &config, conditions);
    network.run(30);
    network.finish();
    let top = best(&scene, &network.held());
    let mut replay = Replay::new(&scene).expect("the scene is feasible");
    let (mut most, mut nearly, mut moved) = (usize::MAX, usize::MAX, 0);
    for mut trade in network.trades(network.now()) {
        replay.apply(&mut trade).expect("no trade loses");
        assert!(trade.gain > 0, "utility never drops");
        let round = trade.round as usize;
        moved += trade.moves.iter().map(|row| u64::from(row.3)).sum::<u64>();
        if replay.utility() * 100 >= top * 99 {
            most = most.min(round);
        }
        if replay.utility() * 1_000 >= top * 999 {
            nearly = nearly.min(round);
        }
    }
    assert_eq!(replay.utility(), worth(&scene, &network.held()));
    let differ = difference(&network.held(), &network.books());
    assert_eq!(differ, [Vec::new(), Vec::new()], "regions and cells agree");
    let certificates = network.certificates();
    assert!(
        certificates.len() >= 3,
        "three certificates cover all agents"
    );
    let last = certificates.last();
    let gap = last.map_or(1.0, |&(_, utility, above, _)| {
        1.0 - utility as f64 / above as f64
    });
    for (epoch, utility, above, prices) in certificates {
        assert!(
            utility <= top && top <= above,
            "epoch {epoch}: {utility} {top} {above}"
        );
        assert!(
            above >= bound(&scene, &prices),
            "no agent assumed a higher price than the cell fixed"
        );
        assert!(prices.iter().all(|&price| price >= Money::ZERO));
    }
    Run {
        rounds: [most, nearly],
        messages: network.counts().trades,
        moved,
        gap,
    }
}

/// `docs/reference/performance.md` uses `OPUS_MARKET_SEEDS=20 OPUS_MARKET_CELLS=100`.
#[test]
#[ignore = "slow"]
fn flash_crowd_converges_within_a_few_rounds() {
    let number = |name: &str, default: u64| {
        let text = std::env::var(name).ok();
        text.and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let cells = usize::try_from(number("OPUS_MARKET_CELLS", 24)).expect("few cells");
    let reach = usize::try_from(number("OPUS_MARKET_REACH", 16)).expect("few cells");
    let seeds = 0..number("OPUS_MARKET_SEEDS", 5);
    let runs: Vec<_> = seeds.map(|seed| run(cells, reach, seed)).collect();
    let (mut most, mut nearly): (Vec<_>, Vec<_>) = runs
        .iter()
        .map(|run| (run.rounds[0], run.rounds[1]))
        .unzip();
    most.sort_unstable();
    nearly.sort_unstable();
    println!("rounds to 99 %: {most:?}, to 99.9 %: {nearly:?}");
    for run in &runs {
        let each = run.messages as f64 / run.moved as f64;
        println!("{each:.1} messages per moved slot, gap {:.5}", run.gap);
        assert!(each <= 16.0, "{each} messages per moved slot");
    }
    assert!(most[most.len() / 2] <= 3, "99 %: {most:?}");
    assert!(nearly[nearly.len() / 2] <= 7, "99.9 %: {nearly:?}");
    assert!(nearly.last() <= Some(&12), "99.9 %: {nearly:?}");
}
