//! The allotment by ADMM: pairs and cells solve small problems in turns, and agree in the end.
//!
//! Each pair says what it wants of each cell, each cell what it can give to whom, and a price grows
//! on what differs. Either all go on with what the other side said some rounds before, or they wait
//! for fresh answers, and have fewer turns. An allotment is what the cells would give at that
//! moment; slots may be cut in pieces.

use std::collections::VecDeque;

use crate::market::replay::{Demand, Scene};

/// Penalties on what differs, of which the best is told; values are about 1 a slot.
const PENALTIES: [f64; 4] = [0.03, 0.1, 0.3, 1.0];
/// Turns until the market before the crowd is settled.
const SETTLE_TURNS: usize = 100;
/// Halvings of an interval in which a price is looked for.
const HALVINGS: usize = 40;
const MICROS: f64 = 1e6;

/// How old news are.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Turns until an answer is heard; at least 1.
    pub(super) age: usize,
    /// Rounds that a turn takes; at least 1.
    pub(super) turn: usize,
}

/// The worth after each round with the best of all penalties, from what the market `before` came
/// to; millionths.
pub(super) fn best_of(before: &Scene, after: &Scene, pace: Pace, rounds: usize) -> Vec<i128> {
    // Where answers are old the price must go in smaller steps, or it swings.
    let step = 1.0 / pace.age as f64;
    let runs = PENALTIES.map(|penalty| {
        let mut solver = Solver::new(before, pace.age, penalty, step);
        for _ in 0..SETTLE_TURNS {
            solver.turn(before);
        }
        let mut utility = vec![solver.worth(after)];
        for round in 1..=rounds {
            if round % pace.turn == 0 {
                solver.turn(after);
            }
            utility.push(solver.worth(after));
        }
        utility
    });
    let best = runs
        .into_iter()
        .max_by_key(|utility| utility.iter().sum::<i128>());
    best.unwrap_or_default()
}

/// One number for each way from a pair to a cell, in the order of `Demand::costs`.
type Ways = Vec<Vec<f64>>;

struct Solver {
    penalty: f64,
    /// Share of a difference that the price goes.
    step: f64,
    /// What pairs wanted and cells would give, of as many rounds as news are old; the newest last.
    said: VecDeque<(Ways, Ways)>,
    /// Sums of what differed.
    debts: Ways,
}

impl Solver {
    fn new(scene: &Scene, age: usize, penalty: f64, step: f64) -> Self {
        let pairs = scene.pairs.iter();
        let zero: Ways = pairs.map(|pair| vec![0.0; pair.costs.len()]).collect();
        Self {
            penalty,
            step,
            said: vec![(zero.clone(), zero.clone()); age].into(),
            debts: zero,
        }
    }

    /// All pairs say what they want, by what cells said `age` rounds before; then cells answer.
    fn turn(&mut self, scene: &Scene) {
        let (wanted, given) = self
            .said
            .pop_front()
            .expect("news are a round old at least");
        let (mut wants, mut asks) = (Vec::new(), Vec::new());
        for (at, pair) in scene.pairs.iter().enumerate() {
            let debts = &mut self.debts[at];
            let differs = wanted[at].iter().zip(&given[at]);
            for (debt, (wanted, given)) in debts.iter_mut().zip(differs) {
                *debt += self.step * (wanted - given);
            }
            let aims = given[at].iter().zip(&*debts);
            let aims: Vec<f64> = aims.map(|(given, debt)| given - debt).collect();
            let want = want(scene, pair, &aims, self.penalty);
            asks.push(
                want.iter()
                    .zip(&*debts)
                    .map(|(want, debt)| want + debt)
                    .collect(),
            );
            wants.push(want);
        }
        self.said.push_back((wants, give(scene, asks)));
    }

    fn worth(&self, scene: &Scene) -> i128 {
        let (_, given) = self.said.back().expect("news are a round old at least");
        let worth = scene.pairs.iter().zip(given).map(|(pair, given)| {
            let mut slots: f64 = given.iter().sum();
            let costs = pair.costs.iter().zip(given);
            let costs: f64 = costs.map(|(&way, given)| cost(scene, way) * given).sum();
            let mut worth = -costs;
            for &marginal in pair.marginals.iter() {
                worth += marginal as f64 / MICROS * slots.clamp(0.0, 1.0);
                slots -= 1.0;
            }
            worth
        });
        #[expect(
            clippy::cast_possible_truncation,
            reason = "a sum of values far below 2^53"
        )]
        let worth = (worth.sum::<f64>() * MICROS) as i128;
        worth
    }
}

/// What a slot costs by delay and reserve.
fn cost(scene: &Scene, (cell, delay): (usize, opus_market::Money)) -> f64 {
    (delay + scene.cells[cell].1).0 as f64 / MICROS
}

/// What is best for a pair that should not go far from `aims`.
fn want(scene: &Scene, pair: &Demand, aims: &[f64], penalty: f64) -> Vec<f64> {
    let costs: Vec<f64> = pair.costs.iter().map(|&way| cost(scene, way)).collect();
    let at = |price: f64| {
        let ways = aims.iter().zip(&costs);
        ways.map(move |(aim, cost)| (aim + (price - cost) / penalty).max(0.0))
    };
    // The worth of the next piece of a slot falls with the price that one would pay for it.
    let next = |slots: f64| {
        let marginals = pair.marginals.iter().enumerate();
        let mut open = marginals.skip_while(|&(nth, _)| (nth + 1) as f64 <= slots);
        open.next().map_or(0.0, |(_, &worth)| worth as f64 / MICROS)
    };
    let (mut low, mut high) = (0.0, next(0.0));
    for _ in 0..HALVINGS {
        let price = f64::midpoint(low, high);
        if price < next(at(price).sum()) {
            low = price;
        } else {
            high = price;
        }
    }
    at(low).collect()
}

/// Cells give what is wanted, less the same for all where that is too much.
fn give(scene: &Scene, mut wanted: Ways) -> Ways {
    let mut of_cell = vec![Vec::new(); scene.cells.len()];
    for (pair, (demand, wanted)) in scene.pairs.iter().zip(&wanted).enumerate() {
        for (way, (&(cell, _), &wants)) in demand.costs.iter().zip(wanted).enumerate() {
            if wants > 0.0 {
                of_cell[cell].push((pair, way, wants));
            }
        }
    }
    for ways in &mut wanted {
        ways.fill(0.0);
    }
    for (asked, &(slots, _)) in of_cell.iter().zip(&scene.cells) {
        let sum = |less: f64| -> f64 {
            asked
                .iter()
                .map(|&(.., wants)| (wants - less).max(0.0))
                .sum()
        };
        let most = asked.iter().map(|&(.., wants)| wants).fold(0.0, f64::max);
        let (mut low, mut high) = (0.0, most);
        if sum(0.0) <= f64::from(slots) {
            high = 0.0;
        }
        for _ in 0..HALVINGS {
            let less = f64::midpoint(low, high);
            if sum(less) > f64::from(slots) {
                low = less;
            } else {
                high = less;
            }
        }
        for &(pair, way, wants) in asked {
            wanted[pair][way] = (wants - high).max(0.0);
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;
    use crate::market::{World, stage::best};

    #[test]
    fn with_fresh_news_it_comes_near_the_optimum() {
        let world = World {
            nodes: 120,
            apps: 8,
            load: 1.0,
            reach: None,
        };
        let instance = world.draw(Seed::new(3));
        let (_, top) = best(&instance);
        let scene = Scene::new(&instance, &[]);
        let fresh = Pace { age: 1, turn: 1 };
        let utility = best_of(&scene, &scene, fresh, 100);
        let end = utility[100] as f64 / top as f64;
        assert!((0.98..1.02).contains(&end), "{end}");
    }
}
