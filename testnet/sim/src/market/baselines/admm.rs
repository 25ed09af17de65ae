//! Slot allocation by ADMM: bidders and cells alternately solve local problems until they agree.
//!
//! Each bidder requests an amount from each cell, each cell grants what its capacity allows, and a
//! dual price accumulates the difference. The parties either iterate on stale replies or wait for
//! fresh ones and iterate less often. The allotment at any time is what the cells grant, and it may
//! be fractional.

use std::collections::VecDeque;

use crate::market::replay::{Demand, Scene};

/// Penalty parameters to try. The best result is reported. Values are about 1 per slot.
const PENALTIES: [f64; 4] = [0.03, 0.1, 0.3, 1.0];
/// Iterations used to converge before the flash crowd.
const SETTLE_TURNS: usize = 100;
/// Bisection steps in a price search.
const BISECTION_STEPS: usize = 40;
const MICROS: f64 = 1e6;

/// The staleness of replies and the iteration rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Iterations until a reply arrives. At least 1.
    pub(super) age: usize,
    /// Rounds per iteration. At least 1.
    pub(super) turn: usize,
}

/// Returns the utility after each round in millionths, for the best penalty. The solver first
/// converges on `before`.
pub(super) fn best_of(before: &Scene, after: &Scene, pace: Pace, rounds: usize) -> Vec<i128> {
    // Stale replies need a smaller step, or the price oscillates.
    let step = 1.0 / pace.age as f64;
    let runs = PENALTIES.map(|penalty| {
        let mut solver = Solver::new(before, pace.age, penalty, step);
        for _ in 0..SETTLE_TURNS {
            solver.iterate(before);
        }
        let mut utility = vec![solver.worth(after)];
        for round in 1..=rounds {
            if round % pace.turn == 0 {
                solver.iterate(after);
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

/// One value per bidder and reachable cell, in the order of the bidder's `costs`.
type EdgeValues = Vec<Vec<f64>>;

struct Solver {
    penalty: f64,
    /// Step size of the dual update.
    step: f64,
    /// Requests and grants of the last `age` iterations, newest last.
    history: VecDeque<(EdgeValues, EdgeValues)>,
    /// Scaled dual variables: the accumulated differences between requests and grants.
    duals: EdgeValues,
}

impl Solver {
    fn new(scene: &Scene, age: usize, penalty: f64, step: f64) -> Self {
        let pairs = scene.pairs.iter();
        let zero: EdgeValues = pairs.map(|pair| vec![0.0; pair.costs.len()]).collect();
        Self {
            penalty,
            step,
            history: vec![(zero.clone(), zero.clone()); age].into(),
            duals: zero,
        }
    }

    /// Runs one iteration. Bidders update their requests from grants that are `age` iterations old,
    /// and then cells update their grants.
    fn iterate(&mut self, scene: &Scene) {
        let (wanted, given) = self
            .history
            .pop_front()
            .expect("the history holds at least one iteration");
        let (mut wants, mut asks) = (Vec::new(), Vec::new());
        for (at, pair) in scene.pairs.iter().enumerate() {
            let duals = &mut self.duals[at];
            let differs = wanted[at].iter().zip(&given[at]);
            for (dual, (wanted, given)) in duals.iter_mut().zip(differs) {
                *dual += self.step * (wanted - given);
            }
            let aims = given[at].iter().zip(&*duals);
            let aims: Vec<f64> = aims.map(|(given, dual)| given - dual).collect();
            let want = want(scene, pair, &aims, self.penalty);
            asks.push(
                want.iter()
                    .zip(&*duals)
                    .map(|(want, dual)| want + dual)
                    .collect(),
            );
            wants.push(want);
        }
        self.history.push_back((wants, give(scene, asks)));
    }

    fn worth(&self, scene: &Scene) -> i128 {
        let (_, given) = self
            .history
            .back()
            .expect("the history holds at least one iteration");
        let worth = scene.pairs.iter().zip(given).map(|(pair, given)| {
            let mut slots: f64 = given.iter().sum();
            let costs = pair.costs.iter().zip(given);
            let costs: f64 = costs.map(|(&edge, given)| cost(scene, edge) * given).sum();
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

/// Returns the delay cost plus the reserve price of one slot.
fn cost(scene: &Scene, (cell, delay): (usize, opus_market::Money)) -> f64 {
    (delay + scene.cells[cell].1).0 as f64 / MICROS
}

/// Solves a bidder's subproblem: maximum utility with a quadratic penalty on the distance from
/// `aims`.
fn want(scene: &Scene, pair: &Demand, aims: &[f64], penalty: f64) -> Vec<f64> {
    let costs: Vec<f64> = pair.costs.iter().map(|&edge| cost(scene, edge)).collect();
    let at = |price: f64| {
        let edges = aims.iter().zip(&costs);
        edges.map(move |(aim, cost)| (aim + (price - cost) / penalty).max(0.0))
    };
    // A higher price means more slots and so a lower marginal value. Bisect for the crossing.
    let next = |slots: f64| {
        let marginals = pair.marginals.iter().enumerate();
        let mut open = marginals.skip_while(|&(nth, _)| (nth + 1) as f64 <= slots);
        open.next().map_or(0.0, |(_, &worth)| worth as f64 / MICROS)
    };
    let (mut low, mut high) = (0.0, next(0.0));
    for _ in 0..BISECTION_STEPS {
        let price = f64::midpoint(low, high);
        if price < next(at(price).sum()) {
            low = price;
        } else {
            high = price;
        }
    }
    at(low).collect()
}

/// Solves the cells' subproblems. An oversubscribed cell reduces all requests by the same amount.
fn give(scene: &Scene, mut wanted: EdgeValues) -> EdgeValues {
    let mut of_cell = vec![Vec::new(); scene.cells.len()];
    for (pair, (demand, wanted)) in scene.pairs.iter().zip(&wanted).enumerate() {
        for (edge, (&(cell, _), &wants)) in demand.costs.iter().zip(wanted).enumerate() {
            if wants > 0.0 {
                of_cell[cell].push((pair, edge, wants));
            }
        }
    }
    for edges in &mut wanted {
        edges.fill(0.0);
    }
    for (asked, &(slots, _)) in of_cell.iter().zip(&scene.cells) {
        let sum = |less: f64| -> f64 {
            asked
                .iter()
                .map(|&(.., wants)| (wants - less).max(0.0))
                .sum()
        };
        let max = asked.iter().map(|&(.., wants)| wants).fold(0.0, f64::max);
        let (mut low, mut high) = (0.0, max);
        if sum(0.0) <= f64::from(slots) {
            high = 0.0;
        }
        for _ in 0..BISECTION_STEPS {
            let less = f64::midpoint(low, high);
            if sum(less) > f64::from(slots) {
                low = less;
            } else {
                high = less;
            }
        }
        for &(pair, edge, wants) in asked {
            wanted[pair][edge] = (wants - high).max(0.0);
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;
    use crate::market::{MarketWorld, phase::solve};

    #[test]
    fn converges_near_the_optimum_with_fresh_replies() {
        let world = MarketWorld {
            nodes: 120,
            apps: 8,
            load: 1.0,
            reach: None,
        };
        let instance = world.draw(Seed::new(3));
        let (_, top) = solve(&instance);
        let scene = Scene::new(&instance, &[]);
        let fresh = Pace { age: 1, turn: 1 };
        let utility = best_of(&scene, &scene, fresh, 100);
        let end = utility[100] as f64 / top as f64;
        assert!((0.98..1.02).contains(&end), "{end}");
    }
}
