//! Runs the market on complete nodes, over the hierarchy that they form.
//!
//! Prices travel through real hubs, real nodes lease the slots, and nodes learn about a cell only
//! from its agent. The leases are compared with the optimal allotment for the resulting cells and
//! the true delays.

use opus_core::{Seed, Time};
use opus_market::cell::OptimalityGap;
use opus_net::Regions;
use opus_stack::MarketNode;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{
    RunTotals,
    deployment::{self, Deployment, Observer, demand_commands, register_apps},
    optimum::OptimumSolver,
    outcome::Outcome,
};
use crate::{
    driver::Driver,
    kind::{ScenarioError, below_one, within},
    threads::Threads,
};

/// Time allowed for forming the hierarchy and the initial allotment.
const WARM_S: u64 = 120;

/// Settings of the trial with complete nodes and one flash crowd.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nodes {
    /// Number of nodes.
    pub nodes: usize,
    /// Slots per node.
    pub slots: u32,
    /// Applications.
    pub apps: usize,
    /// Initial demand as a fraction of all slots.
    pub load: f64,
    /// Demand multiplier for the 5 % of nodes closest to one region.
    pub crowd_times: f64,
    /// Rounds to run after the crowd arrives.
    pub rounds: u32,
    /// Fraction of nodes that crash when the crowd arrives.
    #[serde(default)]
    pub dead: f64,
}

impl Nodes {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes, 2..=20_000)?;
        within("slots", self.slots, 1..=64)?;
        within("apps", self.apps, 1..=1_000)?;
        within("load", self.load, 0.0..=10.0)?;
        within("crowd_times", self.crowd_times, 0.0..=1e3)?;
        within("rounds", self.rounds, 1..=3_600)?;
        below_one("dead", self.dead)
    }

    pub(super) fn run(&self, seed: Seed, threads: Threads, out: &mut Outcome) -> RunTotals {
        let regions = Regions::new(self.nodes, seed.derive("regions", 0));
        let regions = regions.expect("checked: enough nodes");
        let mut rng = seed.derive("town", 0).rng();
        let size = (self.apps, self.slots, self.load);
        let mut deployment = Deployment::new(&regions, size, &mut rng);
        let mut driver = deployment::start(&deployment, self.slots, seed, threads, &mut rng);
        register_apps(&mut driver, &deployment);
        let (mut observer, mut best) = (Observer::default(), OptimumSolver::new(&deployment));
        driver.run_until(Time::from_secs(WARM_S));
        observer.drain_events(&mut driver, self.slots);
        let before = best.share(observer.snapshot(&driver, &deployment, self.slots));
        self.crowd(&mut driver, &mut deployment, &regions);
        for node in 1..self.nodes {
            if rng.random_bool(self.dead) {
                driver.crash(node, true);
            }
        }
        let mut shares = Vec::new();
        let (mut cells, mut slots) = (0, 0);
        for round in 1..=u64::from(self.rounds) {
            driver.run_until(Time::from_secs(WARM_S + round));
            observer.drain_events(&mut driver, self.slots);
            let leased = observer.snapshot(&driver, &deployment, self.slots);
            (cells, slots) = leased.size();
            shares.push(best.share(leased));
        }
        let reached = |target: f64| {
            // Count a level as reached only if utility stays there.
            let below = shares.iter().rposition(|&share| share < target);
            let at = below.map_or(0, |at| at + 1);
            (at < shares.len()).then(|| u32::try_from(at + 1).unwrap_or(u32::MAX))
        };
        out.start = Some(before);
        out.rounds_to_99 = reached(0.99);
        out.rounds_to_999 = reached(0.999);
        out.end = shares.last().copied();
        out.oversold = Some(observer.oversold);
        out.notice_short = Some(observer.late_notices);
        out.ledger_error = Some(observer.ledgers.errors(threads));
        out.moves = Some(observer.moves);
        let verdicts = driver
            .hosts()
            .filter_map(|(_, host)| host.trader().optimality_gap());
        let newest = verdicts.max_by_key(|verdict| verdict.epoch);
        out.cert_gap = newest.and_then(OptimalityGap::gap);
        let mut totals = RunTotals {
            rounds: WARM_S + u64::from(self.rounds),
            cells,
            apps: self.apps,
            slots,
            messages: driver.counts().messages,
            ..RunTotals::default()
        };
        totals.hasher.update(driver.trace.hash().as_bytes());
        totals
    }

    /// Multiplies the demand of the nodes closest to the first region centre.
    fn crowd(
        &self,
        driver: &mut Driver<MarketNode>,
        deployment: &mut Deployment,
        regions: &Regions,
    ) {
        let near = regions.by_distance(0);
        for node in near.into_iter().take(self.nodes.div_ceil(20)) {
            for (_, slots) in &mut deployment.demand[node] {
                *slots *= self.crowd_times;
            }
            driver.command_all(demand_commands(node, &deployment.demand[node]));
        }
    }
}
