//! Per-second measurements of a running dicast scenario.

mod answers;
mod membership;
mod misreporting;
mod overdue;
mod partition;
mod recovery;

use std::collections::BTreeMap;

use opus_core::{Seed, Time};
use opus_dicast::{Config, Scope, aggregate::Value, label::Label};
use opus_net::Regions;
use opus_stack::DicastNode;

use self::{
    membership::Memberships, misreporting::Misreporting, overdue::Overdue, partition::Partition,
    recovery::Recovery,
};
use super::{
    CrashRecovery, DicastOutcome, DicastScenario, HistorySample, MARKS,
    history::{Histogram, percentile},
    leaf_delay::leaf_rtt_ratio,
    oracle::Participation,
    workload::{PAST_MAX, Workload},
};
use crate::{
    driver::{Driver, account::Snapshot},
    hierarchy::{Census, Hierarchy, read_machines},
    kind::Weigh,
};

/// Second from which every aggregate is checked.
const ANSWER_CHECK_FROM_S: u64 = 60;

#[derive(Default)]
struct MarkDelays {
    set: Vec<Time>,
    /// Number of marks that each node has seen.
    seen: Vec<usize>,
    /// Propagation times in seconds.
    waits: Histogram,
}

pub(super) struct Monitor {
    scenario: DicastScenario,
    pub(super) refused: u64,
    misreporters: Vec<bool>,
    parts: Vec<Participation>,
    memberships: Memberships,
    /// Site label of each node.
    labels: Vec<Option<Label>>,
    misplaced: Overdue<Label>,
    cut: Option<Partition>,
    misfits: Overdue<u64>,
    marks: [MarkDelays; 2],
    half_widths: Histogram,
    errors: Histogram,
    before: Option<Snapshot>,
    /// Traffic totals one second ago.
    latest: Option<Snapshot>,
    crash: Option<(u64, String)>,
    /// Coverage per second, from the time at which aggregates are checked.
    coverage: Vec<f64>,
    misreporting: Misreporting,
    recovery: Recovery,
    out: DicastOutcome,
}

impl Monitor {
    pub(super) fn new(
        scenario: &DicastScenario,
        misreporters: Vec<bool>,
        labels: Vec<Option<Label>>,
    ) -> Self {
        let never = |&is_misreporter: &bool| Participation {
            member_s: None,
            gone_s: u64::MAX,
            here: true,
            misreports: is_misreporter,
        };
        Self {
            scenario: scenario.clone(),
            refused: 0,
            parts: misreporters.iter().map(never).collect(),
            memberships: Memberships::new(misreporters.len()),
            labels,
            misplaced: Overdue::new(),
            misreporters,
            cut: None,
            misfits: Overdue::new(),
            marks: Default::default(),
            half_widths: Histogram::default(),
            errors: Histogram::default(),
            before: None,
            latest: None,
            crash: None,
            coverage: Vec::new(),
            misreporting: Misreporting::default(),
            recovery: Recovery::default(),
            out: DicastOutcome::default(),
        }
    }

    pub(super) fn crashed(&mut self, second: u64, share: f64) {
        let name = format!("{:.0}", share * 100.0);
        self.out
            .coverage_after_crash
            .insert(name.clone(), CrashRecovery::default());
        self.crash = Some((second, name));
    }

    pub(super) fn marked(&mut self, which: usize, at: Time) {
        self.marks[which].set.push(at);
    }

    pub(super) fn poll_marks(&mut self, driver: &Driver<DicastNode>, now: Time) {
        for (key, marks) in MARKS.into_iter().zip(&mut self.marks) {
            marks.seen.resize(self.parts.len(), 0);
            let is_waiting = |&node: &usize| marks.seen[node] < marks.set.len();
            let waiting = (0..self.parts.len()).filter(is_waiting);
            let waiting: Vec<usize> = waiting.filter(|&node| driver.is_running(node)).collect();
            let sums = read_machines(driver, &waiting, |_, dicast, now| {
                match dicast.view(now, key, Scope::Root)?.value {
                    Value::Number(sum) => Some(sum),
                    Value::Top(_) | Value::Quantiles(_) => None,
                }
            });
            for (node, sum) in waiting.into_iter().zip(sums) {
                let seen = &mut marks.seen[node];
                let includes = |seen: usize| sum.is_some_and(|sum| sum + 0.5 >= (seen + 1) as f64);
                while *seen < marks.set.len() && includes(*seen) {
                    marks.waits.add(now.since(marks.set[*seen]).as_secs_f64());
                    *seen += 1;
                }
            }
        }
    }

    /// Takes the measurements for the current `second`.
    pub(super) fn observe(
        &mut self,
        driver: &Driver<DicastNode>,
        hierarchy: &Hierarchy<'_>,
        second: u64,
        workload: &Workload,
        regions: &Regions,
    ) {
        let size_min = Config::default().size_min;
        let census = hierarchy.census(driver);
        self.out.fence_violations += hierarchy.doubles.len() as u64;
        let all_started = second as f64 >= self.scenario.start_s;
        let all_covered = census.covered == census.alive && census.alive > 0;
        if all_started && all_covered && self.out.formed_s.is_none() {
            self.out.formed_s = Some(second);
        }
        if second == ANSWER_CHECK_FROM_S {
            self.out.height = Some(census.height);
            self.out.clusters = Some(census.clusters);
            self.measure_leaf_delay(driver, hierarchy, regions);
        }
        self.out.size_violations += self.misfits.observe(second, hierarchy.misfits(size_min));
        if self.labels.iter().any(Option::is_some) {
            let misplaced = hierarchy.misplaced(driver, &self.labels, size_min);
            let violations = self.out.label_violations.get_or_insert(0);
            *violations += self.misplaced.observe(second, misplaced);
        }
        self.measure_crash(census.covered, census.alive, census.dead_members, second);
        let mut sample = HistorySample {
            at_s: second,
            ..HistorySample::default()
        };
        self.check_memberships(driver, hierarchy, &mut sample);
        self.measure_coverage(&census, hierarchy.roots, &mut sample);
        self.measure_bytes(driver, second, &mut sample);
        self.measure_partition(driver, hierarchy, &census, second);
        self.measure_misreporting(driver, second);
        self.measure_recovery(driver, second);
        if second >= ANSWER_CHECK_FROM_S && !self.may_be_tainted(second) {
            self.check_answers(driver, second, workload, &mut sample);
        }
        self.out.history.push(sample);
    }

    fn measure_leaf_delay(
        &mut self,
        driver: &Driver<DicastNode>,
        hierarchy: &Hierarchy<'_>,
        regions: &Regions,
    ) {
        let agents = driver
            .hosts()
            .filter_map(|(node, _)| Some((node, hierarchy.agent_of(node)?)));
        let agents: BTreeMap<usize, usize> = agents.collect();
        let mut rng = Seed::new(0).derive("yardstick", 0).rng();
        self.out.leaf_rtt_ratio = leaf_rtt_ratio(regions, &agents, &mut rng);
    }

    fn measure_coverage(&mut self, census: &Census, roots: usize, sample: &mut HistorySample) {
        let share = census.covered as f64 / census.alive.max(1) as f64;
        self.out.coverage_end = Some(share);
        if sample.at_s >= ANSWER_CHECK_FROM_S {
            self.coverage.push(share);
        }
        sample.alive = census.alive;
        sample.covered = census.covered;
        sample.roots = roots;
        sample.dead_seats = census.dead_members;
    }

    fn measure_bytes(
        &mut self,
        driver: &Driver<DicastNode>,
        second: u64,
        sample: &mut HistorySample,
    ) {
        let now = driver.traffic();
        let running = || (0..self.parts.len()).filter(|&node| driver.is_running(node));
        if let Some(latest) = &self.latest {
            let usage = now.usage(latest, running());
            sample.sent_mean = usage.sent_mean;
            sample.traffic_max = usage.worst_node.map_or(0, |node| {
                let passed = now.nodes[node].since(&latest.nodes[node]);
                passed.sent.max(passed.received)
            });
        }
        if second == self.scenario.steady_s.1
            && let Some(before) = &self.before
        {
            let usage = now.usage(before, 0..self.parts.len());
            self.out.bytes_per_node_per_s_mean = Some(usage.sent_mean);
            self.out.bytes_per_node_per_s_max = Some(usage.worst);
        }
        if second == self.scenario.steady_s.0 {
            self.before = Some(now.clone());
        }
        self.latest = Some(now);
    }

    fn measure_crash(&mut self, covered: usize, alive: usize, dead: usize, second: u64) {
        let Some((at, name)) = &self.crash else {
            return;
        };
        let Some(crashed) = self.out.coverage_after_crash.get_mut(name) else {
            return;
        };
        let after = second - at;
        crashed.dead = crashed.dead.max(dead);
        let set = |slot: &mut Option<u64>, holds: bool| {
            if holds && slot.is_none() {
                *slot = Some(after);
            }
        };
        // Skip the second of the crash, in which its effect is not yet visible.
        if after >= 1 {
            set(&mut crashed.t99_s, covered * 100 >= alive * 99);
            set(&mut crashed.t100_s, covered == alive);
            set(&mut crashed.dead_out_99_s, dead * 100 <= crashed.dead);
            set(&mut crashed.dead_out_all_s, dead == 0);
        }
    }

    pub(super) fn outcome(
        mut self,
        scenario: &DicastScenario,
        driver: Driver<DicastNode>,
        weigh: Option<Weigh>,
    ) -> DicastOutcome {
        self.record_detection_times();
        let [eager, lazy] = std::mem::take(&mut self.marks);
        let mut out = self.out;
        // A mark that a node never saw counts as seen at the end of the marking window.
        let p99_s = |marks: MarkDelays| {
            let mut waits = marks.waits;
            let end = scenario
                .marks_s
                .map_or(Time::ZERO, |(_, to)| Time::from_secs(to));
            for (node, _) in driver.hosts() {
                let known = marks.seen.get(node).copied().unwrap_or(0);
                for at in &marks.set[known..] {
                    waits.add(end.since(*at).as_secs_f64());
                }
            }
            waits.percentile(99)
        };
        out.staleness_eager_s_p99 = p99_s(eager);
        out.staleness_lazy_s_p99 = p99_s(lazy);
        out.half_width_over_eps_p99 = self.half_widths.percentile(99);
        out.error_over_eps_p99 = self.errors.percentile(99);
        out.coverage_min = self.coverage.iter().copied().reduce(f64::min);
        let sum: f64 = self.coverage.iter().sum();
        out.coverage_mean = (!self.coverage.is_empty()).then(|| sum / self.coverage.len() as f64);
        out.after_cut = self.cut.map(|cut| cut.times);
        out.recovered_s = self.recovery.recovered_s;
        if scenario.liars > 0.0 {
            out.malformed = Some(driver.counts().malformed);
        }
        if scenario.unreachable > 0.0 {
            out.posts_unreachable = Some(self.memberships.hidden_agent_s);
        }
        out.double_seat_violations = self.memberships.twice_violations;
        out.orphan_s_max = self.memberships.orphan_s_max;
        out.nodes = scenario.nodes;
        out.virtual_s = scenario.duration_s;
        out.loss = scenario.loss;
        out.events = driver.trace.events();
        out.trace_hash = driver.trace.hash();
        out.commands_refused = self.refused;
        out.defects = driver.defects().len();
        out.penalties = driver.counts().penalties;
        out.state_bytes_leaf_p99 = weigh.and_then(|weigh| state_bytes(driver, weigh));
        out
    }
}

/// Returns the 99th percentile of a leaf's memory: the size of its machines plus the bytes freed
/// when they are dropped.
fn state_bytes(driver: Driver<DicastNode>, weigh: Weigh) -> Option<u64> {
    let leaves = driver
        .into_hosts()
        .filter(|(_, host)| host.dicast().agent_views().next().is_none());
    let mut bytes: Vec<u64> = leaves
        .map(|(_, host)| {
            let mut host = Some(host);
            size_of::<DicastNode>() as u64 + weigh(&mut || drop(host.take()))
        })
        .collect();
    percentile(&mut bytes, 99)
}
