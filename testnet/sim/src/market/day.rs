//! A day of whole nodes: users wake and sleep around the world, crowds come and go, sites fail.
//!
//! What runs in slots is worth something at each moment, and there is a best that it could be worth
//! by the demand of that moment, known to nobody. The share is looked at again and again.

use opus_core::{Rng, Seed, Time};
use opus_net::{RegionParameters, Regions};
use opus_stack::MarketNode;
use serde::{Deserialize, Serialize};

use super::{
    Beside, Ran,
    best::Best,
    outcome::Outcome,
    town::{self, Look, Town, tell, want},
};
use crate::driver::Driver;

/// When users come: the network has formed by then.
const FORMED_S: u64 = 60;
/// When the day begins: all have slots.
const WARM_S: u64 = 120;
/// Users of a node want something else when their demand has changed by this share.
const CHANGE: f64 = 0.05;
/// What counts as recovered.
const WELL: f64 = 0.99;
/// Most crises.
const CRISES_MAX: usize = 64;

/// See the module.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Day {
    /// How many nodes.
    pub nodes: usize,
    /// Slots of each.
    pub slots: u32,
    /// Applications.
    pub apps: usize,
    /// Of all slots, those that users could use in the mean.
    pub load: f64,
    /// How long it lasts, once all nodes are there.
    pub seconds: u64,
    /// Between two looks.
    pub look_s: u64,
    /// Between two mornings at the same place; it is morning everywhere once.
    pub period_s: u64,
    /// By how much demand is above and below its mean, as a share of it.
    pub swing: f64,
    /// The first so many applications have to stay up, whatever the others would pay.
    #[serde(default)]
    pub tactical: usize,
    /// Slots that each of these is to have at least.
    #[serde(default)]
    pub floor: u32,
    /// What happens besides.
    #[serde(default)]
    pub crises: Vec<Crisis>,
}

/// Something that happens at one place.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Crisis {
    /// When.
    pub at_s: u64,
    /// Around which centre of the world.
    pub place: usize,
    /// Which share of all nodes it concerns, the nearest.
    pub share: f64,
    /// How many times the demand there.
    #[serde(default)]
    pub times: Option<f64>,
    /// How long that lasts; without it, to the end.
    #[serde(default)]
    pub lasts_s: Option<u64>,
    /// These nodes die.
    #[serde(default)]
    pub dead: bool,
}

/// A place and its time of day.
struct Users {
    /// As wanted in the mean.
    mean: Vec<(usize, f64)>,
    /// Of the day, 0 to 1, at second 0.
    phase: f64,
    /// As told last, by what it was multiplied with.
    told: f64,
}

impl Day {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let crisis = |crisis: &Crisis| {
            let times = crisis.times.unwrap_or(1.0);
            crisis.place < RegionParameters::default().regions
                && (0.0..1.0).contains(&crisis.share)
                && (0.0..=1e3).contains(&times)
        };
        let checks = [
            (
                (20..=20_000).contains(&self.nodes),
                "nodes",
                "is not within 20 and 20,000",
            ),
            (
                (1..=64).contains(&self.slots),
                "slots",
                "is not within 1 and 64",
            ),
            (
                (1..=1_000).contains(&self.apps) && self.tactical <= self.apps,
                "apps",
                "is not within 1 and 1,000, or fewer than have to stay up",
            ),
            (
                (0.0..=10.0).contains(&self.load) && (0.0..=1.0).contains(&self.swing),
                "load or swing",
                "is not within 0 and 10, or 0 and 1",
            ),
            (
                (1..=86_400).contains(&self.seconds)
                    && (1..=self.seconds).contains(&self.look_s)
                    && self.period_s > 0,
                "seconds, look_s or period_s",
                "is not above 0, or beyond a day",
            ),
            (
                self.crises.len() <= CRISES_MAX && self.crises.iter().all(crisis),
                "crises",
                "are too many, or one names no place, or a share beyond 0 and 1",
            ),
        ];
        let wrong = checks.into_iter().find(|(holds, ..)| !holds);
        wrong.map_or(Ok(()), |(_, field, problem)| Err((field, problem)))
    }

    pub(super) fn run(&self, seed: Seed, judge: &Beside<'_>, out: &mut Outcome) -> Ran {
        let parameters = RegionParameters::default();
        let regions = Regions::new(&parameters, self.nodes, seed.derive("regions", 0));
        let regions = regions.expect("checked: enough nodes");
        let mut rng = seed.derive("town", 0).rng();
        let mut town = self.town(&regions, &mut rng);
        let mut users = users(&town, &regions, parameters.side_ms);
        let mut driver = town::start(&town, self.slots, seed, &mut rng);
        driver.run_until(Time::from_secs(FORMED_S));
        self.live(0, &regions, &mut users, &mut town, &mut driver);
        for node in 0..self.nodes {
            tell(&mut driver, node, &town.apps, &town.demand[node]);
        }
        driver.run_until(Time::from_secs(WARM_S));
        let (mut look, mut judge) = (Look::default(), judge(Best::new(&town)));
        look.hear(&mut driver, self.slots);
        // How all came to have slots at first is of no interest.
        look.moves = 0;
        let mut story = Seen::default();
        for second in 1..=self.seconds {
            self.fail(second, &regions, &mut users, &mut driver);
            self.live(second, &regions, &mut users, &mut town, &mut driver);
            driver.run_until(Time::from_secs(WARM_S + second));
            if second % self.look_s == 0 {
                let before = look.moves;
                look.hear(&mut driver, self.slots);
                let moved = look.moves - before;
                let leased = look.see(&driver, &town, self.slots);
                (story.cells, story.slots) = leased.size();
                judge.look(leased);
                story.looks.push(second);
                story.moves.push(moved);
                story.floors += self.missed(second, &driver);
            }
        }
        story.shares = story.looks.iter().copied().zip(judge.shares()).collect();
        self.tell(&story, &mut look, out);
        let mut ran = Ran {
            rounds: WARM_S + self.seconds,
            cells: story.cells,
            apps: self.apps,
            slots: story.slots,
            messages: driver.counts().messages,
            ..Ran::default()
        };
        ran.hasher.update(driver.trace.hash().as_bytes());
        ran
    }

    fn town(&self, regions: &Regions, rng: &mut Rng) -> Town {
        let mut town = Town::new(regions, (self.apps, self.slots, self.load), rng);
        for terms in town.apps.iter_mut().take(self.tactical) {
            terms.terms.tier = 0;
            terms.terms.floor = self.floor.into();
        }
        town
    }

    /// Users do what they do at this hour, and crowds come and go.
    fn live(
        &self,
        second: u64,
        regions: &Regions,
        users: &mut [Users],
        town: &mut Town,
        driver: &mut Driver<MarketNode>,
    ) {
        let mut times = vec![1.0; self.nodes];
        for crisis in &self.crises {
            let ends = crisis.lasts_s.map_or(u64::MAX, |lasts| crisis.at_s + lasts);
            if let Some(by) = crisis.times
                && (crisis.at_s..ends).contains(&second)
            {
                for node in self.struck(crisis, regions) {
                    times[node] *= by;
                }
            }
        }
        for (node, (of, times)) in users.iter_mut().zip(times).enumerate() {
            let hour = of.phase + second as f64 / self.period_s as f64;
            let sun = libm::sin(std::f64::consts::TAU * hour);
            let now = times * (1.0 + self.swing * sun);
            if (now - of.told).abs() <= CHANGE * of.told {
                continue;
            }
            of.told = now;
            let wanted = of.mean.iter().map(|&(app, slots)| (app, slots * now));
            town.demand[node] = wanted.collect();
            want(driver, node, &town.demand[node]);
        }
    }

    /// Sites fail, and their users come in at the nearest one that lives.
    fn fail(
        &self,
        second: u64,
        regions: &Regions,
        users: &mut [Users],
        driver: &mut Driver<MarketNode>,
    ) {
        let due = self.crises.iter();
        for crisis in due.filter(|crisis| crisis.dead && crisis.at_s == second) {
            let dead: Vec<usize> = self.struck(crisis, regions).collect();
            for &node in &dead {
                driver.crash(node, true);
            }
            for node in dead {
                let living = (0..self.nodes).filter(|&other| driver.is_running(other));
                let nearest = living.min_by_key(|&other| regions.one_way_us(node, other));
                let wanted = std::mem::take(&mut users[node].mean);
                if let Some(nearest) = nearest {
                    users[nearest].mean.extend(wanted);
                    // So that it is told.
                    users[nearest].told = 0.0;
                }
                users[node].told = 0.0;
            }
        }
    }

    fn struck(&self, crisis: &Crisis, regions: &Regions) -> impl Iterator<Item = usize> + use<> {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a share of the nodes"
        )]
        let count = (self.nodes as f64 * crisis.share) as usize;
        regions.by_distance(crisis.place).into_iter().take(count)
    }

    /// Applications that have to stay up and have less than they are to have; not within the
    /// fifteen seconds after something has happened.
    fn missed(&self, second: u64, driver: &Driver<MarketNode>) -> u64 {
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

    /// When something happens, or ends, rising.
    fn changes(&self) -> Vec<u64> {
        let crises = self.crises.iter();
        let all = crises.flat_map(|it| [Some(it.at_s), it.lasts_s.map(|lasts| it.at_s + lasts)]);
        let mut changes: Vec<u64> = all.flatten().filter(|&at| at <= self.seconds).collect();
        changes.sort_unstable();
        changes.dedup();
        changes
    }

    fn tell(&self, story: &Seen, look: &mut Look, out: &mut Outcome) {
        let shares: Vec<f64> = story.shares.iter().map(|(_, share)| *share).collect();
        (out.start, out.end) = (shares.first().copied(), shares.last().copied());
        out.mean = Some(shares.iter().sum::<f64>() / shares.len().max(1) as f64);
        out.shares = Some(shares);
        let changes = self.changes();
        let next = changes.iter().skip(1).copied().chain([self.seconds + 1]);
        let times: Option<Vec<u64>> = changes
            .iter()
            .zip(next)
            .map(|(&from, to)| story.recovered(from, to))
            .collect();
        out.recovery_s = times.and_then(|all| all.into_iter().max());
        out.oversold = Some(look.oversold);
        out.notice_short = Some(look.short);
        out.ledger_error = Some(look.ledgers.errors());
        out.moves = Some(look.moves);
        out.moves_per_step = story.moves.iter().copied().max();
        out.floor_misses = (self.tactical > 0).then_some(story.floors);
    }
}

/// Phases of the day go with the longitude of a node, so that demand wanders around the world.
fn users(town: &Town, regions: &Regions, side_ms: f64) -> Vec<Users> {
    let users = town.demand.iter().enumerate();
    let of = |(node, mean): (usize, &Vec<(usize, f64)>)| Users {
        mean: mean.clone(),
        phase: f64::from(regions.place(node).x_us) / (side_ms * 1e3),
        told: 0.0,
    };
    users.map(of).collect()
}

#[derive(Default)]
struct Seen {
    /// When somebody looked.
    looks: Vec<u64>,
    shares: Vec<(u64, f64)>,
    moves: Vec<u64>,
    floors: u64,
    cells: usize,
    slots: u64,
}

impl Seen {
    /// Seconds until all is well for good after something happened, or until the next thing does.
    /// None: it never was.
    fn recovered(&self, from: u64, to: u64) -> Option<u64> {
        let between = self.shares.iter().filter(|(at, _)| (from..to).contains(at));
        let ill = between.clone().filter(|(_, share)| *share < WELL);
        let last = ill.map(|(at, _)| *at).max();
        let well = between
            .map(|(at, _)| *at)
            .find(|&at| last.is_none_or(|last| at > last));
        well.map(|well| well - from)
    }
}
