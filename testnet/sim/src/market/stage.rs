//! Agents trade under constant input, and who sees all of them checks what they do.
//!
//! Every trade is replayed by [`Replay`], which knows nothing of the protocol; books are looked at
//! ten times a round; the optimum is that of `opus_model`.

use opus_market::{Money, exchange::Config};
use opus_optimum::{
    allocate::{Market, Row},
    instance::Instance,
};

use super::outcome::Outcome;
use crate::market::{
    exchange::{Counts, Network, Weather},
    replay::{Deed, Fault, Replay, Scene, bound},
};

/// Looks at the books in a round.
const LOOKS: u32 = 10;

/// Of messages, in the order of `opus_market::exchange::wire::Body`.
const KINDS: [&str; 10] = [
    "exits", "bid", "prepare", "give", "renew", "vote", "commit", "done", "abort", "outcome",
];

/// Who has what, and what was asked for a slot of each cell when it came to that.
#[derive(Clone, Debug, Default)]
pub(super) struct Held {
    pub(super) rows: Vec<Row>,
    pub(super) prices: Vec<Money>,
}

/// The best allotment of `instance`, and its prices. Panics if it is not lawful: ours are drawn.
pub(super) fn best(instance: &Instance) -> (Held, i128) {
    let mut market = Market::new(instance.clone()).expect("a drawn market is lawful");
    market.solve();
    let held = Held {
        rows: market.rows(),
        prices: market.prices().into_iter().map(Money).collect(),
    };
    (held, market.utility())
}

/// Agents under constant input, from an allotment on.
#[derive(Debug)]
pub(super) struct Stage {
    pub(super) scene: Scene,
    pub(super) network: Network,
    /// What the best allotment is worth.
    pub(super) top: i128,
    regions: usize,
}

/// What came of the trades of a stage.
#[derive(Clone, Debug, Default)]
pub(super) struct Course {
    /// What the allotment is worth, at first and after each round.
    pub(super) utility: Vec<i128>,
    /// Slots that were placed, taken or moved, by round.
    pub(super) moves: Vec<u64>,
    /// Applications whose floor was short, after each round.
    pub(super) short: Vec<u64>,
    /// As decided, with what each gained.
    pub(super) deeds: Vec<Deed>,
    pub(super) counts: Counts,
    pub(super) drops: u64,
    pub(super) negative: u64,
    pub(super) oversold: u64,
    pub(super) certificates: Vec<(i128, i128)>,
    pub(super) certificates_wrong: u64,
    /// Slots that a region pays for and no cell charges, or the reverse, in the end.
    pub(super) unbalanced: u64,
    /// Of the first trade that was wrong.
    pub(super) fault: Option<String>,
}

impl Stage {
    /// Agents that find `instance` as `held` says, and have heard the prices of then.
    pub(super) fn new(
        instance: &Instance,
        held: &Held,
        top: i128,
        config: &Config,
        weather: Weather,
    ) -> Self {
        let scene = Scene::new(instance, &held.rows);
        let config = Config {
            cells_max: scene.cells.len(),
            pairs_max: scene.pairs.len(),
            ..config.clone()
        };
        Self {
            network: Network::new(&scene, &held.prices, &config, weather),
            regions: instance.regions.len(),
            scene,
            top,
        }
    }

    /// Lets all trade for so many rounds, and then end what they began.
    pub(super) fn run(&mut self, rounds: u32) -> Course {
        let mut course = Course::default();
        for _ in 0..rounds {
            course.oversold += self.round(|_| {});
        }
        let (end, counts) = (self.network.now(), self.network.counts());
        self.network.finish();
        course.counts = counts;
        self.replay(rounds, self.network.deeds(end), &mut course);
        self.certify(rounds, &mut course);
        course.unbalanced = differing(&self.network);
        course
    }

    /// One round; `look` is called at each look at the books. Counts the cells that had more
    /// tenants than slots.
    pub(super) fn round(&mut self, mut look: impl FnMut(&Network)) -> u64 {
        let mut oversold = 0;
        for _ in 0..LOOKS {
            let round = Config::default().round;
            self.network.run_until(self.network.now() + round / LOOKS);
            let mut used = vec![0; self.scene.cells.len()];
            for (_, cell, slots) in self.network.books() {
                used[cell] += slots;
            }
            let cells = used.iter().zip(&self.scene.cells);
            oversold += cells.filter(|(used, (slots, _))| *used > slots).count() as u64;
            look(&self.network);
        }
        oversold
    }

    /// What the agents have in the end.
    pub(super) fn held(&mut self) -> Held {
        let held = self.network.held().into_iter();
        let rows = held.map(|(pair, cell, slots)| Row {
            app: pair / self.regions,
            region: pair % self.regions,
            cell,
            slots,
        });
        Held {
            rows: rows.collect(),
            prices: self.network.asks(),
        }
    }

    /// What it is worth that pairs hold slots like this; a cell with too many tenants counts as
    /// nothing. For stages that are not replayed: what was held at first is forgotten.
    pub(super) fn worth(&mut self, held: Vec<(usize, usize, u32)>) -> i128 {
        self.scene.held = held;
        Replay::new(&self.scene).map_or(0, |replay| replay.utility())
    }

    fn replay(&self, rounds: u32, deeds: Vec<Deed>, course: &mut Course) {
        let mut replay = Replay::new(&self.scene).expect("a stage begins with what is possible");
        let mut deeds = deeds.into_iter().peekable();
        let mut bids = self.bids(&replay);
        course.utility.push(replay.utility());
        for round in 1..=rounds {
            let mut moves = 0;
            while let Some(mut deed) = deeds.next_if(|deed| deed.round <= round) {
                if let Err(fault) = replay.apply(&mut deed) {
                    let told = || format!("round {round}: {fault}, moves {:?}", deed.moves);
                    course.fault.get_or_insert_with(told);
                    match fault {
                        Fault::Worse { .. } => course.negative += 1,
                        Fault::Oversold(_) | Fault::NotHeld { .. } => course.oversold += 1,
                    }
                }
                moves += deed.moves.iter().map(|to| u64::from(to.3)).sum::<u64>();
                course.deeds.push(deed);
            }
            let before = std::mem::replace(&mut bids, self.bids(&replay));
            course.drops += u64::from(bids.0 < before.0);
            course.moves.push(moves);
            course.short.push(bids.1);
            course.utility.push(replay.utility());
        }
    }

    /// The utility with what is bid for floors, and how many applications have less than theirs.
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

    fn certify(&self, rounds: u32, course: &mut Course) {
        let epochs = u64::from(rounds) / Config::default().epoch_rounds;
        for (epoch, utility, above, prices) in self.network.certificates() {
            if epoch > epochs {
                continue;
            }
            let holds = utility <= self.top && self.top <= above;
            let honest = above >= bound(&self.scene, &prices);
            course.certificates_wrong += u64::from(!holds || !honest);
            course.certificates.push((utility, above));
        }
    }
}

impl Course {
    /// The first round after which the allotment is worth `share` of `top`.
    pub(super) fn reached(&self, top: i128, share: f64) -> Option<u32> {
        reached(&self.utility, top, share)
    }

    /// Writes down what all scenarios tell.
    pub(super) fn tell(&self, stage: &Stage, out: &mut Outcome) {
        out.start = Some(part(self.utility[0], stage.top));
        out.end = self.utility.last().map(|&end| part(end, stage.top));
        out.rounds_to_99 = self.reached(stage.top, 0.99);
        out.rounds_to_999 = self.reached(stage.top, 0.999);
        out.drops = Some(self.drops);
        out.negative_trades = Some(self.negative);
        out.oversold = Some(self.oversold);
        out.cert_violations = Some(self.certificates_wrong);
        out.ledger_error = Some(self.unbalanced);
        let last = self.certificates.last();
        out.cert_gap = last.map(|&(utility, above)| 1.0 - part(utility, above));
        let rounds = self.moves.len() as f64;
        let moves: u64 = self.moves.iter().sum();
        let cells = stage.scene.cells.len() as f64;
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

/// The first position in `utility` of at least `share` of `top`.
pub(super) fn reached(utility: &[i128], top: i128, share: f64) -> Option<u32> {
    let at = utility.iter().position(|&now| part(now, top) >= share);
    at.and_then(|at| u32::try_from(at).ok())
}

/// One over the other.
pub(super) fn part(one: i128, of: i128) -> f64 {
    one as f64 / of as f64
}

/// Slots of which regions and cells think differently.
pub(super) fn differing(network: &Network) -> u64 {
    let mut slots = std::collections::BTreeMap::new();
    for (rows, sign) in [(network.held(), 1), (network.books(), -1)] {
        for (pair, cell, count) in rows {
            *slots.entry((pair, cell)).or_insert(0) += sign * i64::from(count);
        }
    }
    slots.values().map(|slots| slots.unsigned_abs()).sum()
}
