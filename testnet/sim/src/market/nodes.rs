//! The market on whole nodes: probe, dicast and trader, with the hierarchy that these form.
//!
//! Prices travel through real hubs, slots are leased by real nodes, and nobody is told of a cell
//! but by its agent. What nodes lease is held against the best allotment among the cells that
//! formed, by the true delays.

use opus_core::{Seed, Time};
use opus_market::cell::Verdict;
use opus_net::{RegionParameters, Regions};
use opus_stack::MarketNode;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{
    Ran,
    best::Best,
    outcome::Outcome,
    town::{self, Look, Town, tell, want},
};
use crate::driver::Driver;

/// How long the hierarchy and the first allotment take.
const WARM_S: u64 = 120;

/// Nodes that form a hierarchy, and a crowd in one place.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nodes {
    /// How many.
    pub nodes: usize,
    /// Slots of each.
    pub slots: u32,
    /// Applications.
    pub apps: usize,
    /// Of all slots, those that users could use at first.
    pub load: f64,
    /// How many times the demand, at the twentieth of the nodes that is nearest to one place.
    pub crowd_times: f64,
    /// Rounds after the crowd has come.
    pub rounds: u32,
    /// Share of the nodes that die then.
    #[serde(default)]
    pub dead: f64,
}

impl Nodes {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let checks = [
            (
                (2..=20_000).contains(&self.nodes),
                "nodes",
                "is not within 2 and 20,000",
            ),
            (
                (1..=64).contains(&self.slots),
                "slots",
                "is not within 1 and 64",
            ),
            (
                (1..=1_000).contains(&self.apps),
                "apps",
                "is not within 1 and 1,000",
            ),
            (
                (0.0..=10.0).contains(&self.load),
                "load",
                "is not within 0 and 10",
            ),
            (
                (0.0..=1e3).contains(&self.crowd_times),
                "crowd_times",
                "is not within 0 and 1,000",
            ),
            (
                (1..=3_600).contains(&self.rounds),
                "rounds",
                "is not within 1 and 3,600",
            ),
            (
                (0.0..1.0).contains(&self.dead),
                "dead",
                "is not a share below 1",
            ),
        ];
        let wrong = checks.into_iter().find(|(holds, ..)| !holds);
        wrong.map_or(Ok(()), |(_, field, problem)| Err((field, problem)))
    }

    pub(super) fn run(&self, seed: Seed, out: &mut Outcome) -> Ran {
        let regions = RegionParameters::default();
        let regions = Regions::new(&regions, self.nodes, seed.derive("regions", 0));
        let regions = regions.expect("checked: enough nodes");
        let mut rng = seed.derive("town", 0).rng();
        let size = (self.apps, self.slots, self.load);
        let mut town = Town::new(&regions, size, &mut rng);
        let mut driver = town::start(&town, self.slots, seed, &mut rng);
        for (node, demand) in town.demand.iter().enumerate() {
            tell(&mut driver, node, &town.apps, demand);
        }
        let (mut look, mut best) = (Look::default(), Best::new(&town));
        driver.run_until(Time::from_secs(WARM_S));
        look.hear(&mut driver, self.slots);
        let before = best.share(look.see(&driver, &town, self.slots));
        self.crowd(&mut driver, &mut town, &regions);
        for node in 1..self.nodes {
            if rng.random_bool(self.dead) {
                driver.crash(node, true);
            }
        }
        let mut shares = Vec::new();
        let (mut cells, mut slots) = (0, 0);
        for round in 1..=u64::from(self.rounds) {
            driver.run_until(Time::from_secs(WARM_S + round));
            look.hear(&mut driver, self.slots);
            let leased = look.see(&driver, &town, self.slots);
            (cells, slots) = leased.size();
            shares.push(best.share(leased));
        }
        let reached = |aim: f64| {
            // For good: what is reached and lost again does not count.
            let below = shares.iter().rposition(|&share| share < aim);
            let at = below.map_or(0, |at| at + 1);
            (at < shares.len()).then(|| u32::try_from(at + 1).unwrap_or(u32::MAX))
        };
        out.start = Some(before);
        out.rounds_to_99 = reached(0.99);
        out.rounds_to_999 = reached(0.999);
        out.end = shares.last().copied();
        out.oversold = Some(look.oversold);
        out.notice_short = Some(look.short);
        out.ledger_error = Some(look.ledgers.errors());
        out.moves = Some(look.moves);
        let verdicts = driver
            .hosts()
            .filter_map(|(_, host)| host.trader().verdict());
        let newest = verdicts.max_by_key(|verdict| verdict.epoch);
        out.cert_gap = newest.and_then(Verdict::gap);
        let mut ran = Ran {
            rounds: WARM_S + u64::from(self.rounds),
            cells,
            apps: self.apps,
            slots,
            messages: driver.counts().messages,
            ..Ran::default()
        };
        ran.hasher.update(driver.trace.hash().as_bytes());
        ran
    }

    /// The nodes around the first want more than before, all at once.
    fn crowd(&self, driver: &mut Driver<MarketNode>, town: &mut Town, regions: &Regions) {
        let near = regions.by_distance(0);
        for node in near.into_iter().take(self.nodes.div_ceil(20)) {
            for (_, slots) in &mut town.demand[node] {
                *slots *= self.crowd_times;
            }
            want(driver, node, &town.demand[node]);
        }
    }
}
