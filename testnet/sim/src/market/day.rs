//! Simulates a day on complete nodes, with diurnal demand, flash crowds and site failures.
//!
//! At regular intervals, the utility of the running slots is compared with the optimum for the
//! current demand. No node knows that optimum.

use opus_core::{Rng, Seed, Time};
use opus_net::{
    Regions,
    regions::{REGIONS, SIDE_MS},
};
use opus_stack::MarketNode;
use serde::{Deserialize, Serialize};

use super::{
    RunTotals,
    deployment::{self, Deployment, Observer, demand_commands, register_apps},
    optimum::Evaluator,
    outcome::Outcome,
};
use crate::{
    driver::Driver,
    kind::{ScenarioError, below_one, ensure, within},
    rounding::to_count,
    threads::Threads,
};

/// Time at which demand starts. The hierarchy has formed by then.
const FORMED_S: u64 = 60;
/// Time at which measurement starts. The initial allotment is complete by then.
const WARM_S: u64 = 120;
/// Relative change of demand at which a node's demand is updated.
const DEMAND_CHANGE_MIN: f64 = 0.05;
/// Fraction of the optimum that counts as recovered.
const RECOVERED_FRACTION: f64 = 0.99;
/// Maximum number of crises.
const CRISES_MAX: usize = 64;

/// Settings of the day trial.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Day {
    /// Number of nodes.
    pub nodes: usize,
    /// Slots per node.
    pub slots: u32,
    /// Applications.
    pub apps: usize,
    /// Mean demand as a fraction of all slots.
    pub load: f64,
    /// Duration after the warm-up.
    pub seconds: u64,
    /// Interval between samples.
    pub look_s: u64,
    /// Length of a simulated day. The demand peak travels around the world once per period.
    pub period_s: u64,
    /// Amplitude of the daily demand cycle, as a fraction of the mean.
    pub swing: f64,
    /// Number of applications that must stay up regardless of what others bid.
    #[serde(default)]
    pub tactical: usize,
    /// Minimum slots for each of these applications.
    #[serde(default)]
    pub floor: u32,
    /// Flash crowds and site failures.
    #[serde(default)]
    pub crises: Vec<Crisis>,
}

/// A flash crowd or failure in one region.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Crisis {
    /// Start time.
    pub at_s: u64,
    /// Index of the region centre.
    pub place: usize,
    /// Fraction of all nodes affected, taken by distance from the centre.
    pub share: f64,
    /// Demand multiplier for these nodes.
    pub times: Option<f64>,
    /// Duration of the extra demand. The default is the rest of the run.
    pub lasts_s: Option<u64>,
    /// Whether these nodes crash.
    #[serde(default)]
    pub dead: bool,
}

/// The users at one node.
struct Users {
    /// Mean demand per application.
    mean: Vec<(usize, f64)>,
    /// Time of day at second 0, from 0 to 1.
    phase: f64,
    /// The demand multiplier that was last sent to the node.
    multiplier: f64,
}

impl Day {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("nodes", self.nodes, 20..=20_000)?;
        within("slots", self.slots, 1..=64)?;
        within("apps", self.apps, 1..=1_000)?;
        within("tactical", self.tactical, 0..=self.apps)?;
        within("load", self.load, 0.0..=10.0)?;
        within("swing", self.swing, 0.0..=1.0)?;
        within("seconds", self.seconds, 1..=86_400)?;
        within("look_s", self.look_s, 1..=self.seconds)?;
        for crisis in &self.crises {
            within("crises.place", crisis.place, 0..=REGIONS - 1)?;
            below_one("crises.share", crisis.share)?;
            within("crises.times", crisis.times.unwrap_or(1.0), 0.0..=1e3)?;
        }
        within("crises", self.crises.len(), 0..=CRISES_MAX)?;
        ensure(self.period_s > 0, "period_s", "must be positive")
    }

    pub(super) fn run(&self, seed: Seed, threads: Threads, out: &mut Outcome) -> RunTotals {
        let regions = Regions::new(self.nodes, seed.derive("regions", 0));
        let regions = regions.expect("checked: enough nodes");
        let mut rng = seed.derive("town", 0).rng();
        let mut setup = self.deployment(&regions, &mut rng);
        let mut users = users(&setup, &regions, SIDE_MS);
        let mut driver = deployment::start(&setup, self.slots, seed, threads, &mut rng);
        driver.run_until(Time::from_secs(FORMED_S));
        self.update_demand(0, &regions, &mut users, &mut setup, &mut driver);
        register_apps(&mut driver, &setup);
        driver.run_until(Time::from_secs(WARM_S));
        let (mut observer, mut evaluator) = (Observer::default(), Evaluator::new(threads));
        observer.drain_events(&mut driver, self.slots);
        // Moves during the initial allotment are not counted.
        observer.moves = 0;
        let mut samples = DaySamples::default();
        for second in 1..=self.seconds {
            self.fail(second, &regions, &mut users, &mut driver);
            self.update_demand(second, &regions, &mut users, &mut setup, &mut driver);
            driver.run_until(Time::from_secs(WARM_S + second));
            if second % self.look_s == 0 {
                let before = observer.moves;
                observer.drain_events(&mut driver, self.slots);
                let moved = observer.moves - before;
                let leased = observer.snapshot(&driver, &setup, self.slots);
                (samples.cells, samples.slots) = leased.size();
                evaluator.submit(&setup, leased);
                samples.times.push(second);
                samples.moves.push(moved);
                samples.floors += self.floor_misses(second, &driver);
            }
        }
        samples.shares = samples
            .times
            .iter()
            .copied()
            .zip(evaluator.shares())
            .collect();
        self.write_outcome(&samples, &mut observer, threads, out);
        let mut totals = RunTotals {
            rounds: WARM_S + self.seconds,
            cells: samples.cells,
            apps: self.apps,
            slots: samples.slots,
            messages: driver.counts().messages,
            ..RunTotals::default()
        };
        totals.hasher.update(driver.trace.hash().as_bytes());
        totals
    }

    fn deployment(&self, regions: &Regions, rng: &mut Rng) -> Deployment {
        let mut setup = Deployment::new(regions, (self.apps, self.slots, self.load), rng);
        for terms in setup.apps.iter_mut().take(self.tactical) {
            terms.terms.tier = 0;
            terms.terms.floor = self.floor.into();
        }
        setup
    }

    /// Updates each node's demand for the time of day and the active flash crowds.
    fn update_demand(
        &self,
        second: u64,
        regions: &Regions,
        users: &mut [Users],
        setup: &mut Deployment,
        driver: &mut Driver<MarketNode>,
    ) {
        let mut times = vec![1.0; self.nodes];
        for crisis in &self.crises {
            let ends = crisis.lasts_s.map_or(u64::MAX, |lasts| crisis.at_s + lasts);
            if let Some(by) = crisis.times
                && (crisis.at_s..ends).contains(&second)
            {
                for node in self.affected_nodes(crisis, regions) {
                    times[node] *= by;
                }
            }
        }
        let mut commands = Vec::new();
        for (node, (of, times)) in users.iter_mut().zip(times).enumerate() {
            let hour = of.phase + second as f64 / self.period_s as f64;
            let sun = libm::sin(std::f64::consts::TAU * hour);
            let now = times * (1.0 + self.swing * sun);
            if (now - of.multiplier).abs() <= DEMAND_CHANGE_MIN * of.multiplier {
                continue;
            }
            of.multiplier = now;
            let wanted = of.mean.iter().map(|&(app, slots)| (app, slots * now));
            setup.demand[node] = wanted.collect();
            commands.extend(demand_commands(node, &setup.demand[node]));
        }
        driver.command_all(commands);
    }

    /// Crashes the sites that fail in this second and moves their users to the nearest live node.
    fn fail(
        &self,
        second: u64,
        regions: &Regions,
        users: &mut [Users],
        driver: &mut Driver<MarketNode>,
    ) {
        let due = self.crises.iter();
        for crisis in due.filter(|crisis| crisis.dead && crisis.at_s == second) {
            let dead: Vec<usize> = self.affected_nodes(crisis, regions).collect();
            for &node in &dead {
                driver.crash(node, true);
            }
            for node in dead {
                let living = (0..self.nodes).filter(|&other| driver.is_running(other));
                let nearest = living.min_by_key(|&other| regions.one_way_us(node, other));
                let wanted = std::mem::take(&mut users[node].mean);
                if let Some(nearest) = nearest {
                    users[nearest].mean.extend(wanted);
                    // Force an update of the node's demand.
                    users[nearest].multiplier = 0.0;
                }
                users[node].multiplier = 0.0;
            }
        }
    }

    fn affected_nodes(
        &self,
        crisis: &Crisis,
        regions: &Regions,
    ) -> impl Iterator<Item = usize> + use<> {
        let count = to_count(self.nodes as f64 * crisis.share);
        regions.by_distance(crisis.place).into_iter().take(count)
    }

    /// Counts the tactical applications below their floor, except within 15 s of a change.
    fn floor_misses(&self, second: u64, driver: &Driver<MarketNode>) -> u64 {
        let changes = self.changes();
        if changes.iter().any(|&at| (at..at + 15).contains(&second)) {
            return 0;
        }
        let mut has = vec![0; self.tactical];
        for (_, host) in driver.hosts() {
            for (pair, slots) in host.trader().running() {
                let app = usize::try_from(pair.app.0 - 1).unwrap_or(usize::MAX);
                if let Some(has) = has.get_mut(app) {
                    *has += slots;
                }
            }
        }
        has.iter().filter(|&&has| has < self.floor).count() as u64
    }

    /// Returns the start and end times of all crises in ascending order.
    fn changes(&self) -> Vec<u64> {
        let crises = self.crises.iter();
        let all = crises.flat_map(|it| [Some(it.at_s), it.lasts_s.map(|lasts| it.at_s + lasts)]);
        let mut changes: Vec<u64> = all.flatten().filter(|&at| at <= self.seconds).collect();
        changes.sort_unstable();
        changes.dedup();
        changes
    }

    fn write_outcome(
        &self,
        samples: &DaySamples,
        observer: &mut Observer,
        threads: Threads,
        out: &mut Outcome,
    ) {
        let shares: Vec<f64> = samples.shares.iter().map(|(_, share)| *share).collect();
        (out.start, out.end) = (shares.first().copied(), shares.last().copied());
        out.mean = Some(shares.iter().sum::<f64>() / shares.len().max(1) as f64);
        out.shares = Some(shares);
        let changes = self.changes();
        let next = changes.iter().skip(1).copied().chain([self.seconds + 1]);
        let times: Option<Vec<u64>> = changes
            .iter()
            .zip(next)
            .map(|(&from, to)| samples.recovered(from, to))
            .collect();
        out.recovery_s = times.and_then(|all| all.into_iter().max());
        out.oversold = Some(observer.oversold);
        out.notice_short = Some(observer.late_notices);
        out.ledger_error = Some(observer.ledgers.errors(threads));
        out.moves = Some(observer.moves);
        out.moves_per_step = samples.moves.iter().copied().max();
        out.floor_misses = (self.tactical > 0).then_some(samples.floors);
    }
}

/// Derives each node's time of day from its longitude, so that demand travels around the world.
fn users(setup: &Deployment, regions: &Regions, side_ms: f64) -> Vec<Users> {
    let users = setup.demand.iter().enumerate();
    let of = |(node, mean): (usize, &Vec<(usize, f64)>)| Users {
        mean: mean.clone(),
        phase: f64::from(regions.place(node).x_us) / (side_ms * 1e3),
        multiplier: 0.0,
    };
    users.map(of).collect()
}

#[derive(Default)]
struct DaySamples {
    /// Sample times.
    times: Vec<u64>,
    shares: Vec<(u64, f64)>,
    moves: Vec<u64>,
    floors: u64,
    cells: usize,
    slots: u64,
}

impl DaySamples {
    /// Returns the seconds after `from` until utility stays recovered up to `to`, or `None` if it
    /// does not recover.
    fn recovered(&self, from: u64, to: u64) -> Option<u64> {
        let between = self.shares.iter().filter(|(at, _)| (from..to).contains(at));
        let degraded = between
            .clone()
            .filter(|(_, share)| *share < RECOVERED_FRACTION);
        let last = degraded.map(|(at, _)| *at).max();
        let recovered = between
            .map(|(at, _)| *at)
            .find(|&at| last.is_none_or(|last| at > last));
        recovered.map(|recovered| recovered - from)
    }
}
