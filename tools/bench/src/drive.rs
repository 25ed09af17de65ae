//! Runs the two workloads on a protocol second by second, and collects measurements.

use std::collections::BTreeSet;

use opus_core::Time;

use crate::{
    figures::{Accuracy, Bytes, Lags, Mean, Members},
    side::Side,
    walk::{DRIFT, TOLERANCE, Walk},
    world::{START, World},
};

/// The duration of each phase, in virtual seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Time from the last node's start to the measurement.
    pub settle_s: u64,
    /// Length of the measurement of bytes and accuracy.
    pub steady_s: u64,
    /// Length of the phase in which all values rise.
    pub drift_s: u64,
    /// Maximum time for all nodes to detect the crash.
    pub crash_s: u64,
}

impl Default for Plan {
    /// Settles for a minute, as in dicast-10k, and measures for a minute.
    ///
    /// Crash detection gets 600 s. With WAN settings and 1,000 nodes, SWIM waits 90 s before it
    /// declares a suspect dead. A node that misses the update must find out by probing, at one node
    /// per 5 s.
    fn default() -> Self {
        Self {
            settle_s: 60,
            steady_s: 60,
            drift_s: 30,
            crash_s: 600,
        }
    }
}

struct Run<'a, S: Side> {
    side: &'a mut S,
    world: &'a World,
    alive: Vec<bool>,
    /// The current second.
    now: u64,
    /// Number of started nodes.
    started: usize,
    policy: PublishPolicy,
    /// The value that each node last published, and the second when it did.
    published: Vec<Option<(f64, u64)>>,
}

/// The conditions under which a node publishes its value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PublishPolicy {
    /// Publish when the value has changed by more than this.
    filter: f64,
    /// Also publish after this many seconds.
    again_s: Option<u64>,
}

impl PublishPolicy {
    /// Publishes every change.
    pub const EACH: Self = Self {
        filter: 0.0,
        again_s: None,
    };

    /// Publishes as rarely as a 1 % error in the mean allows, if every node holds every value. Half
    /// the tolerance goes to this filter and half to propagation delay. Dicast has its own filters.
    pub const FILTERED: Self = Self {
        filter: TOLERANCE / 2.0,
        again_s: None,
    };

    /// Like `FILTERED`, but also republishes every 30 s. Otherwise a protocol without state
    /// transfer would leave new nodes without values for minutes.
    pub const REPEATED: Self = Self {
        again_s: Some(30),
        ..Self::FILTERED
    };

    fn publishes(&self, published: Option<(f64, u64)>, value: f64, now_s: u64) -> bool {
        published.is_none_or(|(published, at_s)| {
            let late = self.again_s.is_some_and(|again_s| now_s >= at_s + again_s);
            late || (value - published).abs() > self.filter
        })
    }
}

/// Runs W1: every node tracks the mean of random walks, which all rise at the end.
pub fn mean<S: Side>(side: &mut S, world: &World, plan: Plan, policy: PublishPolicy) -> Mean {
    let mut run = Run::new(side, world);
    run.policy = policy;
    let mut walk = Walk::new(world);
    let settled = START.as_secs() + plan.settle_s;
    while run.now < settled {
        run.values(&mut walk, 0.0);
    }
    let before = run.sent();
    let (mut errors, mut right, mut lags) = (Vec::new(), Vec::new(), Lags::default());
    for _ in 0..plan.steady_s {
        run.values(&mut walk, 0.0);
        run.errors(&walk, &mut errors);
        for node in 0..world.nodes {
            right.push(run.side.sample(node, &run.alive).lists());
            run.side.lags(node, &run.alive, &mut lags);
        }
    }
    let bytes = Bytes::of(&before, &run.sent(), plan.steady_s as f64);
    let mut drifting = Vec::new();
    for _ in 0..plan.drift_s {
        run.values(&mut walk, DRIFT);
        run.errors(&walk, &mut drifting);
    }
    Mean {
        bytes,
        walk: Accuracy::of(&errors),
        drift: Accuracy::of(&drifting),
        lists: share(&right),
        lag_s_p99: lags.percentile(0.99),
    }
}

/// Runs W2: membership only, with a simultaneous crash of a tenth of the nodes.
pub fn members<S: Side>(side: &mut S, world: &World, plan: Plan) -> Members {
    let mut run = Run::new(side, world);
    while run.now < START.as_secs() + plan.settle_s {
        run.second(|_, _| {});
    }
    // Discard false positives from the join phase.
    run.side.wronged(&run.alive);
    let before = run.sent();
    let mut right = Vec::new();
    let mut wrongs = FalsePositives::default();
    for _ in 0..plan.steady_s {
        run.second(|_, _| {});
        for node in 0..world.nodes {
            right.push(run.side.sample(node, &run.alive).lists());
        }
        wrongs.sample(run.side, &run.alive);
    }
    let bytes = Bytes::of(&before, &run.sent(), plan.steady_s as f64);
    for node in world.victims() {
        run.side.crash(node);
        run.alive[node] = false;
    }
    let mut known = (None, None);
    for second in 1..=plan.crash_s {
        run.second(|_, _| {});
        wrongs.sample(run.side, &run.alive);
        let living: Vec<usize> = (0..world.nodes).filter(|&node| run.alive[node]).collect();
        let is_aware = |&&node: &&usize| run.side.sample(node, &run.alive).knows_all_crashes();
        let aware = living.iter().filter(is_aware).count();
        if known.0.is_none() && aware as f64 >= 0.99 * living.len() as f64 {
            known.0 = Some(second);
        }
        if aware == living.len() {
            known.1 = Some(second);
            break;
        }
    }
    Members {
        bytes,
        lists: share(&right),
        wronged: wrongs.wronged.len(),
        suspected: wrongs.suspected.map(|nodes| nodes.len()),
        known_99_s: known.0,
        known_all_s: known.1,
    }
}

/// Live nodes that were wrongly declared dead or suspected.
#[derive(Default)]
struct FalsePositives {
    wronged: BTreeSet<usize>,
    suspected: Option<BTreeSet<usize>>,
}

impl FalsePositives {
    fn sample<S: Side>(&mut self, side: &mut S, alive: &[bool]) {
        self.wronged.extend(side.wronged(alive));
        if let Some(nodes) = side.suspected(alive) {
            self.suspected.get_or_insert_default().extend(nodes);
        }
    }
}

impl<'a, S: Side> Run<'a, S> {
    fn new(side: &'a mut S, world: &'a World) -> Self {
        Self {
            side,
            world,
            alive: vec![true; world.nodes],
            now: 0,
            started: 0,
            policy: PublishPolicy::EACH,
            published: vec![None; world.nodes],
        }
    }

    /// Advances one second, updating all values at its start. New nodes publish when they start.
    fn values(&mut self, walk: &mut Walk, drift: f64) {
        walk.step(drift);
        for node in 0..self.started {
            let value = walk.value(node);
            if self.policy.publishes(self.published[node], value, self.now) {
                self.side.set(node, value);
                self.published[node] = Some((value, self.now));
            }
        }
        let (before, now_s) = (self.started, self.now);
        self.second(|side, node| side.set(node, walk.value(node)));
        for node in before..self.started {
            self.published[node] = Some((walk.value(node), now_s));
        }
    }

    /// Advances one second, starting the nodes that are due and calling `started` for each.
    fn second(&mut self, started: impl Fn(&mut S, usize)) {
        let end = Time::from_secs(self.now + 1);
        while self.started < self.world.nodes && self.world.start_of(self.started) < end {
            let node = self.started;
            self.side.run_until(self.world.start_of(node));
            self.side.start(node, &self.world.seeds_of(node));
            started(self.side, node);
            self.started += 1;
        }
        self.side.run_until(end);
        self.now += 1;
        if self.now == START.as_secs() + 1 {
            self.side.preload_members();
        }
    }

    fn sent(&self) -> Vec<u64> {
        let nodes = 0..self.world.nodes;
        nodes.map(|node| self.side.sent(node)).collect()
    }

    /// Appends each node's error in the mean, in multiples of the tolerance.
    fn errors(&mut self, walk: &Walk, errors: &mut Vec<Option<f64>>) {
        let truth = walk.mean(&self.alive);
        for node in 0..self.world.nodes {
            let held = self.side.sample(node, &self.alive).mean;
            errors.push(held.map(|mean| (mean - truth).abs() / TOLERANCE));
        }
    }
}

fn share(samples: &[bool]) -> f64 {
    let right = samples.iter().filter(|right| **right).count();
    right as f64 / samples.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishes_on_large_change_or_timeout() {
        let published = Some((1.0, 10));
        assert!(PublishPolicy::EACH.publishes(None, 1.0, 10));
        assert!(!PublishPolicy::EACH.publishes(published, 1.0, 99));
        assert!(PublishPolicy::EACH.publishes(published, 1.0001, 11));
        assert!(!PublishPolicy::FILTERED.publishes(published, 1.004, 99));
        assert!(PublishPolicy::FILTERED.publishes(published, 0.994, 11));
        assert!(!PublishPolicy::REPEATED.publishes(published, 1.004, 39));
        assert!(PublishPolicy::REPEATED.publishes(published, 1.004, 40));
    }
}
