//! The greedy search: adds the paths with the best gain per send, and removes unneeded links.

use super::{
    candidates::{candidates, through_each_link},
    trials::{Trial, Trials},
};
use crate::flow::Plan;

/// Events evaluated before the search stops with its best result: about 30 ms. Plans with recovery
/// get the same amount again. A typical search needs a fifth.
const EVENTS_MAX: usize = 100_000;
/// Number of starting paths.
const STARTS: usize = 4;
/// Maximum rounds of adding each path and removing links again.
const ROUNDS: usize = 3;
/// Minimum sends assumed for a path, so that nearly free ones do not dominate.
const SENDS_MIN: f64 = 0.05;
/// Values closer than this are equal.
const EQUAL: f64 = 1e-9;

#[derive(Debug)]
pub(super) struct PlanSearch<'a> {
    pub(super) trials: Trials<'a>,
    /// Candidate paths, the cheapest first.
    paths: Vec<Vec<usize>>,
    /// Reliability of the best single path.
    pub(super) path: f64,
    events_max: usize,
}

impl<'a> PlanSearch<'a> {
    pub(super) const fn new(trials: Trials<'a>) -> Self {
        Self {
            trials,
            paths: Vec::new(),
            path: 0.0,
            events_max: EVENTS_MAX,
        }
    }

    /// The best set of links found, or `None` if no path is in time.
    ///
    /// With `recovers`, nodes have standby links.
    pub(super) fn best(&mut self, recovers: bool) -> Option<Trial> {
        self.paths = candidates(self.trials.reach, &self.trials.risks);
        if self.paths.is_empty() {
            return None;
        }
        let plain = self.grown();
        if !recovers {
            return Some(plain);
        }
        self.events_max = self.trials.events() + EVENTS_MAX;
        let mut best = self.best_path();
        if !self.trials.is_enough(&best) || best.cost > plain.cost {
            let grown = self.grow(best.clone());
            let grown = self.shrink(grown);
            self.keep_better(&mut best, grown);
            // A plan that meets the target without recovery needs fewer links with it.
            let recovering = self.trials.evaluate(&plain.hot, true);
            let shrunk = self.shrink(recovering);
            self.keep_better(&mut best, shrunk);
        }
        Some(best)
    }

    /// The links of `hot` that are still needed, or `None` if they miss the target.
    pub(super) fn kept(&mut self, hot: &[usize], recovers: bool) -> Option<Trial> {
        let kept = self.trials.evaluate(hot, recovers);
        self.trials.is_enough(&kept).then(|| self.shrink(kept))
    }

    pub(super) fn plan(&self, trial: &Trial) -> Plan {
        self.trials.plan(&trial.hot, trial.recovers)
    }

    /// Grows a plan from each of the best paths. Omits standby links, which makes evaluation ten
    /// times faster.
    fn grown(&mut self) -> Trial {
        let paths = self.paths.clone();
        let mut starts: Vec<Trial> = paths
            .iter()
            .map(|path| self.evaluate(path, false))
            .collect();
        starts.sort_by(|a, b| self.trials.order(a, b));
        let mut best = starts[0].clone();
        for start in starts.into_iter().take(STARTS) {
            let grown = self.grow(start);
            let shrunk = self.shrink(grown);
            let extended = self.extend(shrunk);
            self.keep_better(&mut best, extended);
        }
        best
    }

    /// The best single path with standby links.
    fn best_path(&mut self) -> Trial {
        let mut best: Option<Trial> = None;
        for path in self.paths.clone() {
            // Recovery only adds sends, so the cost without it is a lower bound.
            let plain = self.evaluate(&path, false).cost;
            if let Some(best) = &best
                && self.trials.is_enough(best)
                && self.trials.value(best) <= plain
            {
                continue;
            }
            let next = self.evaluate(&path, true);
            match &mut best {
                Some(best) => self.keep_better(best, next),
                None => best = Some(next),
            }
        }
        best.expect("there is a path")
    }

    fn evaluate(&mut self, path: &[usize], recovers: bool) -> Trial {
        let trial = self.trials.evaluate(path, recovers);
        self.path = self.path.max(trial.low);
        trial
    }

    /// Adds the path with the best gain per send until the target is met.
    fn grow(&mut self, mut at: Trial) -> Trial {
        let mut paths = self.paths.clone();
        let mut has_all = false;
        while !self.trials.is_enough(&at) && !self.is_exhausted() {
            let mut best: Option<(f64, Trial)> = None;
            for path in &paths {
                if self.is_exhausted() {
                    break;
                }
                let next = self.with(&at, path);
                if next.low <= at.low {
                    continue;
                }
                let sends = (next.cost - at.cost).max(SENDS_MIN);
                let gain = (self.trials.needed(next.low) - at.low) / sends;
                if best.as_ref().is_none_or(|best| gain > best.0) {
                    best = Some((gain, next));
                }
            }
            match best {
                Some((_, next)) => at = next,
                None if has_all || self.trials.has_all(&at) => break,
                None => {
                    paths = through_each_link(self.trials.reach, &self.trials.risks);
                    has_all = true;
                }
            }
        }
        at
    }

    /// Removes the link that saves most, as long as the target is still met.
    fn shrink(&mut self, mut at: Trial) -> Trial {
        let floor = self.trials.floor(&at, self.path);
        loop {
            let mut value = self.trials.value(&at) - EQUAL;
            let mut best = None;
            for link in at.hot.clone() {
                if self.is_exhausted() {
                    break;
                }
                let rest = at.hot.iter().copied().filter(|&other| other != link);
                let next = self.trials.evaluate(&rest.collect::<Vec<_>>(), at.recovers);
                if next.low >= floor && self.trials.value(&next) < value {
                    value = self.trials.value(&next) - EQUAL;
                    best = Some(next);
                }
            }
            match best {
                Some(next) => at = next,
                None => return at,
            }
        }
    }

    /// Local search: adds each path in turn, then removes the links that became unnecessary.
    fn extend(&mut self, mut at: Trial) -> Trial {
        for _ in 0..ROUNDS {
            let before = at.clone();
            for path in self.paths.clone() {
                if self.is_exhausted() {
                    return at;
                }
                let more = self.with(&at, &path);
                let next = self.shrink(more);
                self.keep_better(&mut at, next);
            }
            if at.hot == before.hot {
                break;
            }
        }
        at
    }

    fn with(&mut self, at: &Trial, path: &[usize]) -> Trial {
        let hot: Vec<usize> = at.hot.iter().chain(path).copied().collect();
        self.trials.evaluate(&hot, at.recovers)
    }

    fn keep_better(&self, best: &mut Trial, next: Trial) {
        if self.trials.order(&next, best).is_lt() {
            *best = next;
        }
    }

    fn is_exhausted(&self) -> bool {
        self.trials.events() > self.events_max
    }
}
