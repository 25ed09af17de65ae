//! One phase of a market trial: agents trade under constant input while their actions are checked.
//!
//! [`Replay`] checks every trade independently of the protocol. The cells' books are sampled ten
//! times per round, and the exact solver provides the optimum.

use opus_market::{Money, exchange::Config};
use opus_optimum::{
    allocate::{AllotmentRow, Market},
    instance::Instance,
};

use super::outcome::Outcome;
use crate::market::{
    exchange::{ExchangeConditions, ExchangeCounts, ExchangeNetwork},
    replay::{Replay, ReplayError, Scene, TradeRecord, bound},
};

/// Samples of the books per round.
const SAMPLES_PER_ROUND: u32 = 10;

/// Message names, in the order of the wire format's variants.
const KINDS: [&str; 10] = [
    "exits", "bid", "prepare", "give", "renew", "vote", "commit", "done", "abort", "outcome",
];

/// An allotment and the ask price of each cell at that allotment.
#[derive(Clone, Debug, Default)]
pub(super) struct Allotment {
    pub(super) rows: Vec<AllotmentRow>,
    pub(super) prices: Vec<Money>,
}

/// Returns the optimal allotment with its prices, and its utility. Panics if `instance` is invalid.
pub(super) fn solve(instance: &Instance) -> (Allotment, i128) {
    let mut market = Market::new(instance.clone()).expect("a generated market is valid");
    market.solve();
    let held = Allotment {
        rows: market.rows(),
        prices: market.prices().into_iter().map(Money).collect(),
    };
    (held, market.utility())
}

/// Agents that trade under constant input, starting from a given allotment.
#[derive(Debug)]
pub(super) struct TradingPhase {
    pub(super) scene: Scene,
    pub(super) network: ExchangeNetwork,
    /// Utility of the optimal allotment.
    pub(super) top: i128,
    regions: usize,
}

/// The result of a phase.
#[derive(Clone, Debug, Default)]
pub(super) struct PhaseResult {
    /// Utility at the start and after each round.
    pub(super) utility: Vec<i128>,
    /// Slots that were placed, taken or moved, by round.
    pub(super) moves: Vec<u64>,
    /// Applications below their floor after each round.
    pub(super) short: Vec<u64>,
    /// Trades in decision order, with their true gains.
    pub(super) trades: Vec<TradeRecord>,
    pub(super) counts: ExchangeCounts,
    pub(super) drops: u64,
    pub(super) negative: u64,
    pub(super) oversold: u64,
    pub(super) certificates: Vec<(i128, i128)>,
    pub(super) certificates_wrong: u64,
    /// Slots that at the end are paid for but not charged, or the reverse.
    pub(super) unbalanced: u64,
    /// Description of the first invalid trade.
    pub(super) fault: Option<String>,
}

impl TradingPhase {
    /// Creates agents for `instance` that start with the holdings and prices in `held`.
    pub(super) fn new(
        instance: &Instance,
        held: &Allotment,
        top: i128,
        config: &Config,
        conditions: ExchangeConditions,
    ) -> Self {
        let scene = Scene::new(instance, &held.rows);
        let config = Config {
            cells_max: scene.cells.len(),
            bidders_max: scene.pairs.len(),
            ..config.clone()
        };
        Self {
            network: ExchangeNetwork::new(&scene, &held.prices, &config, conditions),
            regions: instance.regions.len(),
            scene,
            top,
        }
    }

    /// Runs for `rounds` rounds and lets the trades in progress finish.
    pub(super) fn run(&mut self, rounds: u32) -> PhaseResult {
        let mut result = PhaseResult::default();
        for _ in 0..rounds {
            result.oversold += self.round();
        }
        let (end, counts) = (self.network.now(), self.network.counts());
        self.network.finish();
        result.counts = counts;
        self.replay(rounds, self.network.trades(end), &mut result);
        self.certify(rounds, &mut result);
        result.unbalanced = disputed_slots(&self.network);
        result
    }

    /// Runs one round. Returns the number of oversold cells in its samples of the books.
    pub(super) fn round(&mut self) -> u64 {
        let mut oversold = 0;
        for _ in 0..SAMPLES_PER_ROUND {
            let round = Config::default().round;
            self.network
                .run_until(self.network.now() + round / SAMPLES_PER_ROUND);
            let mut used = vec![0; self.scene.cells.len()];
            for (_, cell, slots) in self.network.books() {
                used[cell] += slots;
            }
            let cells = used.iter().zip(&self.scene.cells);
            oversold += cells.filter(|(used, (slots, _))| *used > slots).count() as u64;
        }
        oversold
    }

    /// Returns the agents' current holdings and prices.
    pub(super) fn held(&mut self) -> Allotment {
        let held = self.network.held().into_iter();
        let rows = held.map(|(pair, cell, slots)| AllotmentRow {
            app: pair / self.regions,
            region: pair % self.regions,
            cell,
            slots,
        });
        Allotment {
            rows: rows.collect(),
            prices: self.network.asks(),
        }
    }

    /// Returns the utility of `held`, or zero if it oversells a cell. This overwrites the initial
    /// holdings, so the phase cannot be replayed afterwards.
    pub(super) fn worth(&mut self, held: Vec<(usize, usize, u32)>) -> i128 {
        self.scene.held = held;
        Replay::new(&self.scene).map_or(0, |replay| replay.utility())
    }

    fn replay(&self, rounds: u32, trades: Vec<TradeRecord>, result: &mut PhaseResult) {
        let mut replay = Replay::new(&self.scene).expect("the initial holdings are feasible");
        let mut trades = trades.into_iter().peekable();
        let mut bids = self.bids(&replay);
        result.utility.push(replay.utility());
        for round in 1..=rounds {
            let mut moves = 0;
            while let Some(mut trade) = trades.next_if(|trade| trade.round <= round) {
                if let Err(fault) = replay.apply(&mut trade) {
                    let describe = || format!("round {round}: {fault}, moves {:?}", trade.moves);
                    result.fault.get_or_insert_with(describe);
                    match fault {
                        ReplayError::Worse { .. } => result.negative += 1,
                        ReplayError::Oversold(_) | ReplayError::NotHeld { .. } => {
                            result.oversold += 1;
                        }
                    }
                }
                moves += trade.moves.iter().map(|to| u64::from(to.3)).sum::<u64>();
                result.trades.push(trade);
            }
            let before = std::mem::replace(&mut bids, self.bids(&replay));
            result.drops += u64::from(bids.0 < before.0);
            result.moves.push(moves);
            result.short.push(bids.1);
            result.utility.push(replay.utility());
        }
    }

    /// Returns the utility including floor premiums, and the number of applications below their
    /// floor.
    fn bids(&self, replay: &Replay<'_>) -> (i128, u64) {
        let mut slots = vec![0; self.scene.pairs.len()];
        for (pair, _, held) in replay.held() {
            slots[pair] += held;
        }
        let (mut raised, mut short) = (0, 0);
        for (pairs, slots) in
            (self.scene.pairs.chunks(self.regions)).zip(slots.chunks(self.regions))
        {
            let met = pairs.iter().zip(slots);
            raised += met
                .map(|(pair, &slots)| i128::from(slots.min(pair.floor)) * i128::from(pair.raise.0))
                .sum::<i128>();
            let mut pairs = pairs.iter().zip(slots);
            short += u64::from(pairs.any(|(pair, &slots)| slots < pair.floor));
        }
        (replay.utility() + raised, short)
    }

    fn certify(&self, rounds: u32, result: &mut PhaseResult) {
        let epochs = u64::from(rounds) / Config::default().epoch_rounds;
        for (epoch, utility, above, prices) in self.network.certificates() {
            if epoch > epochs {
                continue;
            }
            let holds = utility <= self.top && self.top <= above;
            let honest = above >= bound(&self.scene, &prices);
            result.certificates_wrong += u64::from(!holds || !honest);
            result.certificates.push((utility, above));
        }
    }
}

impl PhaseResult {
    /// Writes the figures that all trials report.
    pub(super) fn write_to(&self, phase: &TradingPhase, out: &mut Outcome) {
        out.start = Some(fraction(self.utility[0], phase.top));
        out.end = self.utility.last().map(|&end| fraction(end, phase.top));
        out.rounds_to_99 = reached(&self.utility, phase.top, 0.99);
        out.rounds_to_999 = reached(&self.utility, phase.top, 0.999);
        out.drops = Some(self.drops);
        out.negative_trades = Some(self.negative);
        out.oversold = Some(self.oversold);
        out.cert_violations = Some(self.certificates_wrong);
        out.ledger_error = Some(self.unbalanced);
        let last = self.certificates.last();
        out.cert_gap = last.map(|&(utility, above)| 1.0 - fraction(utility, above));
        let rounds = self.moves.len() as f64;
        let moves: u64 = self.moves.iter().sum();
        let cells = phase.scene.cells.len() as f64;
        out.price_per_cell_round = Some(self.counts.prices as f64 / cells / rounds);
        out.trade_per_move = (moves > 0).then(|| self.counts.trades as f64 / moves as f64);
        out.moves = Some(moves);
        out.silent = Some(self.counts.silent);
        out.messages = Some(KINDS.into_iter().zip(self.counts.kinds).collect());
        if out.fault.is_none() {
            out.fault.clone_from(&self.fault);
        }
    }
}

/// Returns the first index at which `utility` reaches the fraction `share` of `top`.
pub(super) fn reached(utility: &[i128], top: i128, share: f64) -> Option<u32> {
    let at = utility.iter().position(|&now| fraction(now, top) >= share);
    at.and_then(|at| u32::try_from(at).ok())
}

/// Returns `one` as a fraction of `of`.
pub(super) fn fraction(one: i128, of: i128) -> f64 {
    one as f64 / of as f64
}

/// Counts the slots on which bidders and cells disagree.
pub(super) fn disputed_slots(network: &ExchangeNetwork) -> u64 {
    let mut slots = std::collections::BTreeMap::new();
    for (rows, sign) in [(network.held(), 1), (network.books(), -1)] {
        for (pair, cell, count) in rows {
            *slots.entry((pair, cell)).or_insert(0) += sign * i64::from(count);
        }
    }
    slots.values().map(|slots| slots.unsigned_abs()).sum()
}
