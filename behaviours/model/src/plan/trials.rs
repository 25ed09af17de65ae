//! Evaluates and compares sets of hot links.

use std::{cmp::Ordering, collections::BTreeMap};

use super::{
    detours,
    goal::{GAIN, Goal, budget},
    risks::Risks,
};
use crate::{
    flow::{Plan, Reach},
    rule::QuickPredictor,
};

/// Fraction of the miss budget that an evaluation may leave undecided.
const DOUBT: f64 = 0.1;
/// Cost of using the whole miss budget, in sends of cost 1.
const SPARE: f64 = 1.0;

/// A set of hot links with its evaluation.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    /// The links, in plan order.
    pub(super) hot: Vec<usize>,
    /// Whether nodes have standby links.
    pub(super) recovers: bool,
    /// Lower bound of the fraction of frames in time.
    pub(super) low: f64,
    /// Cost of the sends of a frame.
    pub(super) cost: f64,
}

/// Evaluates sets of hot links and caches the results.
#[derive(Debug)]
pub(super) struct Trials<'a> {
    pub(super) reach: &'a Reach<'a>,
    pub(super) risks: Risks,
    pub(super) target: f64,
    /// Fraction of frames that the plan may miss.
    budget: f64,
    /// Rank of each link in a plan: by delay from the source, then by reliability.
    rank: Vec<usize>,
    known: BTreeMap<(bool, Vec<usize>), Trial>,
    predictor: QuickPredictor,
    events: usize,
}

impl<'a> Trials<'a> {
    pub(super) fn new(reach: &'a Reach<'a>, goal: Goal) -> Self {
        let links = reach.network.links();
        let risks = Risks::new(reach.network);
        let mut order: Vec<usize> = (0..links.len()).collect();
        order.sort_by(|&a, &b| {
            let since_ms = |link: usize| reach.since_ms[links[link].from];
            let nearer = since_ms(a).total_cmp(&since_ms(b));
            nearer.then(risks.miss[a].total_cmp(&risks.miss[b]))
        });
        let mut rank = vec![0; links.len()];
        for (position, &link) in order.iter().enumerate() {
            rank[link] = position;
        }
        Self {
            reach,
            risks,
            target: goal.target,
            budget: budget(goal),
            rank,
            known: BTreeMap::new(),
            predictor: QuickPredictor::default(),
            events: 0,
        }
    }

    /// Events evaluated so far: a deterministic measure of running time.
    pub(super) const fn events(&self) -> usize {
        self.events
    }

    /// Evaluates `hot`, without links that are on no path to the destination.
    pub(super) fn evaluate(&mut self, hot: &[usize], recovers: bool) -> Trial {
        let key = (recovers, self.useful(hot));
        if let Some(known) = self.known.get(&key) {
            return known.clone();
        }
        let plan = self.plan(&key.1, recovers);
        let glance = self
            .predictor
            .glance(self.reach, &plan, DOUBT * self.budget);
        self.events += glance.events;
        if recovers {
            // Account for the detour search, which scans all links for each sender.
            self.events += key.1.len() * self.rank.len();
        }
        let trial = Trial {
            hot: key.1.clone(),
            recovers,
            low: glance.low,
            cost: glance.cost,
        };
        self.known.insert(key, trial.clone());
        trial
    }

    /// The plan with these hot links.
    pub(super) fn plan(&self, hot: &[usize], recovers: bool) -> Plan {
        let mut plan = Plan::eager(hot.iter().copied());
        if recovers {
            plan.standby = detours::standby(self.reach, &self.risks, hot);
        }
        plan
    }

    /// Whether the target is met, including the margin.
    pub(super) fn is_enough(&self, trial: &Trial) -> bool {
        trial.low >= 1.0 - self.budget
    }

    /// Whether no link that can carry frames is left out.
    pub(super) fn has_all(&self, trial: &Trial) -> bool {
        let useful = (0..self.rank.len()).filter(|&link| self.reach.is_useful(link));
        useful.count() <= trial.hot.len()
    }

    /// `low`, capped at the required reliability.
    pub(super) fn needed(&self, low: f64) -> f64 {
        low.min(1.0 - self.budget)
    }

    /// The objective to minimise: link cost plus the misses in miss budgets.
    pub(super) fn value(&self, trial: &Trial) -> f64 {
        trial.cost + SPARE * (1.0 - trial.low) / self.budget
    }

    /// Orders better trials first. Trials below the target are compared by reliability.
    pub(super) fn order(&self, one: &Trial, other: &Trial) -> Ordering {
        let meets = |trial: &Trial| (self.is_enough(trial), trial.low >= self.target);
        meets(other).cmp(&meets(one)).then_with(|| {
            if one.low >= self.target {
                self.value(one).total_cmp(&self.value(other))
            } else {
                other.low.total_cmp(&one.low)
            }
        })
    }

    /// The minimum reliability to keep when removing links from `trial`. `path` is the reliability
    /// of the best single path.
    pub(super) fn floor(&self, trial: &Trial, path: f64) -> f64 {
        if self.is_enough(trial) {
            return 1.0 - self.budget;
        }
        let floor = trial.low - (1.0 - GAIN) * (trial.low - path).max(0.0);
        if trial.low >= self.target {
            floor.max(self.target)
        } else {
            floor
        }
    }

    /// The links on a path from source to destination, in plan order.
    pub(super) fn useful(&self, hot: &[usize]) -> Vec<usize> {
        let (links, flow) = (self.reach.network.links(), self.reach.flow);
        let mut after = vec![false; self.reach.network.nodes()];
        let mut before = after.clone();
        after[flow.source] = true;
        before[flow.destination] = true;
        let mut changed = true;
        while changed {
            changed = false;
            for of in hot.iter().map(|&link| &links[link]) {
                changed |= after[of.from] && !after[of.to];
                after[of.to] |= after[of.from];
            }
            for of in hot.iter().rev().map(|&link| &links[link]) {
                changed |= before[of.to] && !before[of.from];
                before[of.from] |= before[of.to];
            }
        }
        let leads_on = |&link: &usize| {
            let of = &links[link];
            let turns_back = of.from == flow.destination || of.to == flow.source;
            after[of.from] && before[of.to] && !turns_back
        };
        let mut useful: Vec<usize> = hot.iter().copied().filter(leads_on).collect();
        useful.sort_unstable_by_key(|&link| self.rank[link]);
        useful.dedup();
        useful
    }
}
