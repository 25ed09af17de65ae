//! The greedy search: builds a tree, adds bridges, and removes unneeded links.

use super::{
    evaluator::{Evaluator, Trial, plan},
    sinks::{MulticastPlan, SinkForecast},
    ways::{allowed, bridge, bridges},
};

/// Sends examined before the search stops with its best result: about 0.4 s.
const WORK_MAX: usize = 150_000_000;
/// Removing links gets an extra `WORK_MAX / SHRINK` of work.
const SHRINK: usize = 4;
/// Prices for building initial trees: the cost, in sends, of a path that uses the whole miss
/// budget.
const TREES: [f64; 2] = [0.1, 1.0];
/// A plan is replaced only if its objective falls to this fraction. A change costs every node a
/// message, and frames in flight lose their acknowledgements.
const WORTH: f64 = 0.95;
/// Minimum fraction of a sink's misses that a bridge must remove.
const GAIN_MIN: f64 = 0.02;
/// Fraction by which removing links may increase the misses of a sink that is over its budget.
const LOSS_MAX: f64 = 0.01;
/// Minimum cost assumed for a bridge, so that nearly free ones do not dominate.
const COST_MIN: f64 = 0.05;

#[derive(Debug)]
pub(super) struct MulticastSearch<'a> {
    evaluator: Evaluator<'a>,
    work_max: usize,
}

/// Links that might be added.
#[derive(Debug)]
struct Offer {
    links: Vec<usize>,
    /// Misses removed per send, in multiples of the budget.
    score: f64,
    /// The number of bridges at the time of scoring.
    stamp: usize,
}

impl<'a> MulticastSearch<'a> {
    pub(super) const fn new(evaluator: Evaluator<'a>) -> Self {
        Self {
            evaluator,
            work_max: WORK_MAX,
        }
    }

    /// The best plan found from `tree` or from a new tree.
    pub(super) fn best(&mut self, tree: &[usize]) -> Trial {
        let mut best: Option<Trial> = None;
        let own = TREES.iter().map(|&price| (&[][..], price));
        let given = (!tree.is_empty()).then_some((tree, TREES[0]));
        for (tree, price) in given.into_iter().chain(own) {
            if self.is_exhausted() {
                break;
            }
            let hot = self.join(tree, price);
            let next = self.complete(&hot);
            if best
                .as_ref()
                .is_none_or(|best| self.value(&next) < self.value(best))
            {
                best = Some(next);
            }
        }
        best.expect("there are several trees")
    }

    /// Adapts `hot` by adding and removing links. Keeps it if the improvement is too small.
    pub(super) fn revised(&mut self, hot: &[usize]) -> Trial {
        let old = self
            .evaluator
            .evaluate(&allowed(self.evaluator.network, hot));
        let hot = self.join(hot, TREES[0]);
        let new = self.complete(&hot);
        if self.value(&new) > WORTH * self.value(&old) {
            old
        } else {
            new
        }
    }

    pub(super) fn finish(&mut self, found: &Trial) -> MulticastPlan {
        let attainable = self.evaluator.attainable();
        let Evaluator { network, goal, .. } = self.evaluator;
        let sinks = self
            .evaluator
            .reaches
            .iter()
            .zip(&found.low)
            .zip(attainable);
        MulticastPlan {
            plan: plan(network, &self.evaluator.ordered(&found.hot), goal.recovery),
            sinks: sinks
                .map(|((reach, &low), attainable)| {
                    SinkForecast::new(reach.flow.destination, low, attainable, goal)
                })
                .collect(),
        }
    }

    /// Extends `tree` with a path to each sink that it does not reach in time.
    fn join(&self, tree: &[usize], price: f64) -> Vec<usize> {
        let mut hot = allowed(self.evaluator.network, tree);
        let mut order: Vec<usize> = (0..self.evaluator.reaches.len()).collect();
        let direct_ms = |sink: &usize| {
            let reach = &self.evaluator.reaches[*sink];
            reach.remaining_ms[reach.flow.source]
        };
        order.sort_by(|a, b| direct_ms(a).total_cmp(&direct_ms(b)));
        for sink in order {
            let since_ms = self.evaluator.since_ms(&hot);
            if !self.evaluator.is_late(&since_ms, sink) {
                continue;
            }
            let way = bridge(
                &self.evaluator,
                &hot,
                sink,
                price,
                &self.evaluator.risk[sink],
            );
            hot.extend(way.into_iter().flatten());
        }
        hot
    }

    fn complete(&mut self, hot: &[usize]) -> Trial {
        let tree = self.evaluator.evaluate(hot);
        let grown = self.grow(tree);
        let work_max = self.work_max;
        self.work_max = self.work_max.max(self.evaluator.work()) + WORK_MAX / SHRINK;
        let less = self.shrink(grown);
        self.work_max = work_max;
        less
    }

    /// Adds the bridge with the best gain per send until all sinks meet the target.
    fn grow(&mut self, mut at: Trial) -> Trial {
        let mut offers: Vec<Offer> = Vec::new();
        let mut stamp = 0;
        let mut is_new = vec![true; at.low.len()];
        while !self.is_exhausted() {
            let lacking = (0..at.low.len()).filter(|&sink| is_new[sink] && self.lacks(&at, sink));
            for sink in lacking.collect::<Vec<_>>() {
                for links in bridges(&mut self.evaluator, &at, sink) {
                    if offers.iter().all(|offer| offer.links != links) {
                        let score = self.score(&at, &links);
                        offers.push(Offer {
                            links,
                            score,
                            stamp,
                        });
                    }
                }
            }
            let Some(links) = self.take(&at, &mut offers, stamp) else {
                break;
            };
            let hot: Vec<usize> = at.hot.iter().chain(&links).copied().collect();
            let next = self.evaluator.evaluate(&hot);
            for (sink, is_new) in is_new.iter_mut().enumerate() {
                *is_new = next.low[sink] > at.low[sink];
            }
            at = next;
            stamp += 1;
        }
        at
    }

    /// Takes the best offer by lazy greedy evaluation: an outdated score can only have decreased.
    fn take(&mut self, at: &Trial, offers: &mut Vec<Offer>, stamp: usize) -> Option<Vec<usize>> {
        loop {
            let best =
                (0..offers.len()).max_by(|&a, &b| offers[a].score.total_cmp(&offers[b].score))?;
            if offers[best].score <= 0.0 {
                return None;
            }
            if offers[best].stamp == stamp {
                return Some(offers.swap_remove(best).links);
            }
            let mut links = std::mem::take(&mut offers[best].links);
            links.retain(|link| !at.hot.contains(link));
            offers[best].score = self.score(at, &links);
            offers[best].stamp = stamp;
            offers[best].links = links;
        }
    }

    /// The reduction of the sinks' total shortfall per send, if `links` are added.
    fn score(&mut self, at: &Trial, links: &[usize]) -> f64 {
        let hot: Vec<usize> = at.hot.iter().chain(links).copied().collect();
        let since_ms = self.evaluator.since_ms(&hot);
        let mut gain = 0.0;
        for sink in 0..at.low.len() {
            if !self.lacks(at, sink) {
                continue;
            }
            let ways = self.evaluator.ways(&hot, &since_ms, sink);
            if !ways.iter().any(|link| links.contains(link)) {
                continue;
            }
            let more = self.evaluator.low(sink, &ways) - at.low[sink];
            if more >= GAIN_MIN * (1.0 - at.low[sink]) {
                gain += more.min(1.0 - self.evaluator.budget - at.low[sink]);
            }
        }
        gain / self.evaluator.budget / self.evaluator.cost(links).max(COST_MIN)
    }

    /// Removes links that no sink needs, most expensive and least reliable first.
    ///
    /// One pass suffices, because a needed link stays needed when others are removed.
    fn shrink(&mut self, mut at: Trial) -> Trial {
        let floor: Vec<f64> = at.low.iter().map(|&low| self.floor(low)).collect();
        let links = self.evaluator.network.links();
        let mut order = at.hot.clone();
        order.sort_by(|&a, &b| {
            let dearer = links[b].cost.total_cmp(&links[a].cost);
            dearer.then(self.evaluator.miss[b].total_cmp(&self.evaluator.miss[a]))
        });
        for link in order {
            if self.is_exhausted() {
                break;
            }
            if let Some(less) = self.without(&at, link, &floor) {
                at = less;
            }
        }
        at
    }

    /// `at` without `link`, if each sink still reaches its `floor`.
    fn without(&mut self, at: &Trial, link: usize, floor: &[f64]) -> Option<Trial> {
        if !at.hot.contains(&link) {
            return None;
        }
        let rest: Vec<usize> = at.hot.iter().copied().filter(|&at| at != link).collect();
        let since_ms = self.evaluator.since_ms(&rest);
        let mut low = Vec::with_capacity(floor.len());
        let mut hot = Vec::new();
        for (sink, &floor) in floor.iter().enumerate() {
            let ways = self.evaluator.ways(&rest, &since_ms, sink);
            hot.extend(&ways);
            low.push(self.evaluator.low(sink, &ways));
            if low[sink] < floor {
                return None;
            }
        }
        hot.sort_unstable();
        hot.dedup();
        Some(Trial { hot, low })
    }

    /// The minimum delivery that a sink at `low` must keep.
    fn floor(&self, low: f64) -> f64 {
        let enough = 1.0 - self.evaluator.budget;
        if low >= enough {
            return enough;
        }
        let floor = low - LOSS_MAX * (1.0 - low);
        if low >= self.evaluator.goal.target {
            floor.max(self.evaluator.goal.target)
        } else {
            floor
        }
    }

    fn lacks(&self, at: &Trial, sink: usize) -> bool {
        at.low[sink] < 1.0 - self.evaluator.budget
    }

    /// The objective to minimise: link cost plus the sinks' shortfall in miss budgets.
    fn value(&self, trial: &Trial) -> f64 {
        let enough = 1.0 - self.evaluator.budget;
        let lack = trial.low.iter().map(|low| (enough - low).max(0.0));
        self.evaluator.cost(&trial.hot) + lack.sum::<f64>() / self.evaluator.budget
    }

    fn is_exhausted(&self) -> bool {
        self.evaluator.work() > self.work_max
    }
}
