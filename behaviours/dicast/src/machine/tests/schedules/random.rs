//! Long random schedules with arbitrary message delays, which reach states beyond an exhaustive
//! walk.

use opus_core::{Machine, Rng, Seed};
use rand::{RngExt, seq::IndexedRandom};

use super::{
    recovery::{self, Recovery},
    scene::{self, Scene, Step},
    walk::Counterexample,
};

/// With more messages in flight, the next step is always a delivery.
const FLIGHTS_MAX: usize = 80;

/// Frequency of each kind of step, in thousandths.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultRates {
    pub(super) fire: u32,
    pub(super) lose: u32,
    pub(super) double: u32,
    pub(super) crash: u32,
    pub(super) restart: u32,
    pub(super) leave: u32,
    pub(super) travel: u32,
    pub(super) cut: u32,
    pub(super) heal: u32,
    /// Percentage of timers and deliveries that happen in their natural order.
    pub(super) order: u32,
    /// Minimum number of live nodes.
    pub(super) alive_min: usize,
}

/// Runs one schedule of `steps` steps and, with `check_recovery`, checks the recovery afterwards.
pub(super) fn run(
    start: &Scene,
    rates: FaultRates,
    (steps, check_recovery): (usize, bool),
    seed: u64,
) -> Result<Recovery, Counterexample> {
    let mut rng = Seed::new(seed).derive("schedule", 0).rng();
    let mut scene = start.clone();
    let mut schedule = Vec::with_capacity(steps);
    while schedule.len() < steps {
        let Some(step) = draw(&scene, rates, &mut rng) else {
            continue;
        };
        schedule.push(step);
        if let Err(violation) = scene.apply(step) {
            let in_recovery = false;
            return Err(Counterexample {
                schedule,
                violation,
                in_recovery,
            });
        }
    }
    if !check_recovery {
        return Ok(Recovery {
            moves: scene.moves,
            ..Recovery::default()
        });
    }
    let in_recovery = true;
    recovery::recovers(&scene).map_err(|violation| Counterexample {
        schedule,
        violation,
        in_recovery,
    })
}

fn draw(scene: &Scene, rates: FaultRates, rng: &mut Rng) -> Option<Step> {
    let mut at = rng.random_range(0..1_000_u32);
    let mut is = |share: u32| {
        let hit = at < share;
        at = at.wrapping_sub(share);
        hit
    };
    let alive: Vec<u8> = scene.alive().map(|(node, _)| node).collect();
    let dead: Vec<u8> = (0..scene.count())
        .filter(|&node| scene.node(node).is_none())
        .collect();
    if scene.flights.len() > FLIGHTS_MAX {
        return deliver(scene, rates, rng);
    }
    if is(rates.fire) {
        let slowest = || {
            let due = |node: &u8| scene.node(*node)?.machine.poll_timeout().map(|due| due.at);
            alive.iter().copied().min_by_key(due)
        };
        let ordered = rng.random_range(0..100) < rates.order;
        return if ordered {
            slowest()
        } else {
            alive.choose(rng).copied()
        }
        .map(Step::Fire);
    }
    if is(rates.lose) {
        return scene.flights.choose(rng).map(|it| Step::Lose(it.id));
    }
    if is(rates.double) {
        return scene.flights.choose(rng).map(|it| Step::Double(it.id));
    }
    if is(rates.crash) {
        let node = *alive
            .choose(rng)
            .filter(|_| alive.len() > rates.alive_min)?;
        return Some(Step::Crash(node));
    }
    if is(rates.restart) {
        let (node, seed) = (*dead.choose(rng)?, *alive.choose(rng)?);
        return Some(Step::Restart { node, seed });
    }
    if is(rates.leave) {
        let node = alive
            .choose(rng)
            .filter(|_| alive.len() > rates.alive_min)?;
        return Some(Step::Leave(*node));
    }
    if is(rates.travel) {
        let (node, group) = (*alive.choose(rng)?, rng.random_range(0..scene::GROUPS));
        return Some(Step::Travel { node, group });
    }
    if is(rates.cut) {
        let all = (1_u16 << scene.count()) - 1;
        let side = rng.random_range(1..all);
        return (scene.side == 0).then(|| Step::Cut(side.to_le_bytes()[0]));
    }
    if is(rates.heal) {
        return (scene.side != 0).then_some(Step::Heal);
    }
    deliver(scene, rates, rng)
}

fn deliver(scene: &Scene, rates: FaultRates, rng: &mut Rng) -> Option<Step> {
    let ordered = rng.random_range(0..100) < rates.order;
    let flight = if ordered {
        scene.flights.first()
    } else {
        scene.flights.choose(rng)
    };
    flight.map(|it| Step::Deliver(it.id))
}
