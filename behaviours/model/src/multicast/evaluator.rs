//! Evaluates a set of hot links for each sink.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use super::{share::DeliverySolver, sinks::Sinks};
use crate::{
    flow::{Plan, Reach, Standby},
    network::{Network, in_time, latest_ms},
    paths::{remaining_over, since_over},
    plan::{Goal, budget},
};

/// Fraction of the miss budget that an evaluation may leave undecided.
const DOUBT: f64 = 0.1;

/// Results in the cache: about 4 MB. Overflow: it starts afresh.
const KNOWN_MAX: usize = 1 << 17;

/// Evaluates sets of hot links, with a cache per sink.
#[derive(Debug)]
pub(super) struct Evaluator<'a> {
    pub(super) network: &'a Network,
    pub(super) goal: Goal,
    /// One per sink.
    pub(super) reaches: Vec<Reach<'a>>,
    /// Probability that a send over each link fails.
    pub(super) miss: Vec<f64>,
    /// For each sink and link, the failure probability after a retransmission, if there is time for
    /// one.
    pub(super) risk: Vec<Vec<f64>>,
    /// Fraction of frames that the plan may miss.
    pub(super) budget: f64,
    /// Results by a hash of sink and links. The links themselves would take ten times the memory.
    known: BTreeMap<u64, f64>,
    sharing: DeliverySolver,
    work: usize,
}

/// A set of hot links with its evaluation.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    /// Ascending.
    pub(super) hot: Vec<usize>,
    /// For each sink, a lower bound of the fraction of frames in time.
    pub(super) low: Vec<f64>,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(network: &'a Network, flow: &Sinks<'_>, goal: Goal) -> Self {
        let reaches = flow.sinks.iter();
        let reaches = reaches.map(|&sink| Reach::new(network, flow.to(sink)));
        let reaches: Vec<Reach<'_>> = reaches.collect();
        let links = 0..network.links().len();
        let miss: Vec<f64> = links.map(|link| network.miss(link)).collect();
        Self {
            network,
            goal,
            risk: reaches
                .iter()
                .map(|reach| risks(reach, &miss, goal))
                .collect(),
            miss,
            reaches,
            budget: budget(goal),
            known: BTreeMap::new(),
            sharing: DeliverySolver::default(),
            work: 0,
        }
    }

    /// Sends examined so far: a deterministic measure of running time.
    pub(super) const fn work(&self) -> usize {
        self.work
    }

    /// The cost of a frame if each link sends once.
    pub(super) fn cost(&self, hot: &[usize]) -> f64 {
        hot.iter()
            .map(|&link| self.network.links()[link].cost)
            .sum()
    }

    /// The links in plan order: by delay from the source, then by reliability.
    pub(super) fn ordered(&self, hot: &[usize]) -> Vec<usize> {
        let links = self.network.links();
        let since_ms = self.since_ms(hot);
        let mut ordered = hot.to_vec();
        ordered.sort_by(|&a, &b| {
            let nearer = since_ms[links[a].from].total_cmp(&since_ms[links[b].from]);
            let surer = self.miss[a].total_cmp(&self.miss[b]);
            nearer.then(surer).then(a.cmp(&b))
        });
        ordered
    }

    /// Whether `sink` misses the deadline, given the arrival times `since_ms`.
    pub(super) fn is_late(&self, since_ms: &[f64], sink: usize) -> bool {
        let flow = self.reaches[sink].flow;
        let at_ms = since_ms[flow.destination];
        !(at_ms.is_finite() && in_time(at_ms, flow.deadline_ms))
    }

    /// Evaluates `hot` for each sink, and drops links that serve no sink.
    pub(super) fn evaluate(&mut self, hot: &[usize]) -> Trial {
        let mut all = Vec::new();
        let mut low = Vec::new();
        let since_ms = self.since_ms(hot);
        for sink in 0..self.reaches.len() {
            let ways = self.ways(hot, &since_ms, sink);
            all.extend(&ways);
            low.push(self.low(sink, &ways));
        }
        all.sort_unstable();
        all.dedup();
        Trial { hot: all, low }
    }

    /// Lower bound of the delivery to `sink` over `ways`, which must all be on paths to it.
    pub(super) fn low(&mut self, sink: usize, ways: &[usize]) -> f64 {
        let reach = &self.reaches[sink];
        if reach.flow.source == reach.flow.destination {
            return 1.0;
        }
        if ways.is_empty() {
            return 0.0;
        }
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one((sink, ways));
        if let Some(&low) = self.known.get(&key) {
            return low;
        }
        let doubt = DOUBT * self.budget;
        let recovers = self.goal.recovery;
        let share = self.sharing.share(reach, ways, recovers, doubt);
        self.work += share.work;
        if self.known.len() >= KNOWN_MAX {
            self.known.clear();
        }
        self.known.insert(key, share.low);
        share.low
    }

    /// Upper bound of the delivery to each sink if all links were used.
    pub(super) fn attainable(&mut self) -> Vec<f64> {
        let all: Vec<usize> = (0..self.network.links().len()).collect();
        let doubt = DOUBT * self.budget;
        let mut attainable = Vec::new();
        for reach in &self.reaches {
            let useful = all.iter().copied().filter(|&link| reach.is_useful(link));
            let useful: Vec<usize> = useful.collect();
            let share = self
                .sharing
                .share(reach, &useful, self.goal.recovery, doubt);
            attainable.push(share.high);
        }
        attainable
    }

    /// Arrival time of the first copy at each node over `hot` without failures, milliseconds.
    pub(super) fn since_ms(&self, hot: &[usize]) -> Vec<f64> {
        since_over(self.network, self.reaches[0].flow.source, hot)
    }

    /// The links of `hot` on paths that reach `sink` in time, in the given order.
    pub(super) fn ways(&self, hot: &[usize], since_ms: &[f64], sink: usize) -> Vec<usize> {
        let (links, flow) = (self.network.links(), self.reaches[sink].flow);
        if flow.source == flow.destination {
            return Vec::new();
        }
        let remaining_ms = remaining_over(self.network, flow.destination, hot);
        let latest_ms = latest_ms(flow.deadline_ms);
        let is_way = |&link: &usize| {
            let of = &links[link];
            let whole_ms = since_ms[of.from] + of.delay_ms + remaining_ms[of.to];
            whole_ms.is_finite()
                && whole_ms <= latest_ms
                && of.from != flow.destination
                && of.to != flow.source
        };
        hot.iter().copied().filter(is_way).collect()
    }
}

/// Probability that each link fails a frame for the sink of `reach`.
fn risks(reach: &Reach<'_>, miss: &[f64], goal: Goal) -> Vec<f64> {
    let risk = |(link, miss): (usize, &f64)| {
        let of = &reach.network.links()[link];
        let again_ms = reach.since_ms[of.from] + reach.timeout_ms(link);
        if goal.recovery && reach.fits(link, again_ms) {
            1.0 - (1.0 - miss) * (1.0 + of.loss)
        } else {
            *miss
        }
    };
    miss.iter().enumerate().map(risk).collect()
}

/// Builds the plan for the given hot links, keeping their order.
pub(super) fn plan(network: &Network, hot: &[usize], recovers: bool) -> Plan {
    let mut plan = Plan::eager(hot.iter().copied());
    if recovers {
        let mut tails: Vec<usize> = hot.iter().map(|&link| network.links()[link].from).collect();
        tails.sort_unstable();
        tails.dedup();
        let again = |node| Standby {
            node,
            links: Vec::new(),
        };
        plan.standby = tails.into_iter().map(again).collect();
    }
    plan
}
