//! One run of a town, through its four phases.

use std::{collections::BTreeSet, time::Duration};

use opus_chaos::{Observation, StreamPlan};
use opus_core::Time;

use super::{TownOutcome, TownScenario, diagnosis};
use crate::{
    hierarchy::Hierarchy,
    whole::{
        network::WholeNetwork,
        run::{TICK, TICKS_PER_S},
        streams::StreamPrograms,
    },
};

/// Time that the last frame may take to reach all receivers.
const TRANSIT_MAX: Duration = Duration::from_secs(10);

/// The nodes, the programs of the feed, and the measurements so far.
#[derive(Debug)]
pub(super) struct TownRun<'a> {
    scenario: &'a TownScenario,
    network: WholeNetwork<'a>,
    feed: &'a StreamPlan,
    /// Present once the feed is deployed.
    programs: Option<StreamPrograms>,
    frames_sent: u64,
    /// The numbers of the intact frames at each node.
    received: Vec<BTreeSet<u64>>,
    outcome: TownOutcome,
}

impl<'a> TownRun<'a> {
    pub(super) fn new(scenario: &'a TownScenario, network: WholeNetwork<'a>) -> Self {
        Self {
            scenario,
            feed: &network.plan.streams[0],
            network,
            programs: None,
            frames_sent: 0,
            received: vec![BTreeSet::new(); scenario.nodes],
            outcome: TownOutcome::default(),
        }
    }

    pub(super) fn play(mut self) -> TownOutcome {
        self.form();
        self.idle();
        self.join();
        self.deliver();

        let mut promises = BTreeSet::new();
        for breach in self.network.safety_breaches() {
            if promises.insert(breach.promise) {
                self.outcome.failures.push(breach.to_string());
            }
        }

        let driver = &self.network.driver;
        let counts = driver.counts();
        let virtual_s = driver.now().since(Time::ZERO).as_secs();
        TownOutcome {
            height: Hierarchy::of(driver).census(driver).height,
            busiest_bytes_per_s: self.bytes_by_node().into_iter().max().unwrap_or(0) / virtual_s,
            circuits_peak: counts.circuits_peak,
            circuits_denied: counts.circuits_denied,
            dials_without_relay: counts.dials_without_relay,
            holes_punched: counts.holes_punched,
            penalties: counts.penalties,
            virtual_s,
            events: driver.trace.events(),
            trace_hash: driver.trace.hash(),
            violations: self.outcome.failures.len(),
            ..self.outcome
        }
    }

    fn form(&mut self) {
        let nodes = self.scenario.nodes;
        let interval = Duration::from_micros(self.scenario.start_s * 1_000_000 / nodes as u64);
        for node in 0..nodes {
            self.advance(interval);
            self.network.start(node);
        }

        let all_count = |run: &Self| (0..nodes).all(|node| run.network.count_at(node) == nodes);
        self.outcome.formed_s = self.wait(Duration::from_secs(self.scenario.wait_s), all_count);
        if self.outcome.formed_s.is_none() {
            self.outcome
                .failures
                .push(diagnosis::of_counts(&self.network));
        }
    }

    fn idle(&mut self) {
        self.run_for(self.scenario.settle_s);
        let before = self.bytes_by_node();
        self.run_for(self.scenario.idle_s);

        for (node, bytes) in self.bytes_by_node().into_iter().enumerate() {
            let rate = (bytes - before[node]) / self.scenario.idle_s;
            let outcome = &mut self.outcome;
            outcome.idle_busiest_bytes_per_s = outcome.idle_busiest_bytes_per_s.max(rate);
            if self.network.driver.is_hidden(node) {
                outcome.idle_home_bytes_per_s = outcome.idle_home_bytes_per_s.max(rate);
            }
        }
    }

    fn join(&mut self) {
        self.network.deploy(self.feed.app, self.feed.senders[0]);
        self.programs = Some(StreamPrograms::new(self.network.plan));

        let outside = |run: &Self| run.receivers_where(BTreeSet::is_empty);
        let limit = Duration::from_secs(self.scenario.wait_s);
        self.outcome.joined_s = self.wait(limit, |run| outside(run).is_empty());
        self.report("have not joined", &outside(self));
    }

    fn deliver(&mut self) {
        let first = self.frames_sent;
        self.run_for(self.scenario.feed_s);

        // Frames are due even if the source's node has refused them.
        let due = first..first + self.scenario.feed_s * TICKS_PER_S;
        let lacks_frame =
            |frames: &BTreeSet<u64>| due.clone().any(|number| !frames.contains(&number));
        self.wait(TRANSIT_MAX, |run| {
            run.receivers_where(lacks_frame).is_empty()
        });

        let missing = self.receivers_where(lacks_frame);
        self.outcome.receivers_missing = missing.len();
        self.report(&format!("lack some of the frames {due:?}"), &missing);
    }

    /// Records a failure, unless `receivers` is empty.
    fn report(&mut self, problem: &str, receivers: &[usize]) {
        if !receivers.is_empty() {
            self.outcome.failures.push(format!(
                "{} of {} receivers {problem}; the source has sent {} frames\n{}",
                receivers.len(),
                self.feed.receivers.len(),
                self.frames_sent,
                diagnosis::of_feed(&self.network, self.feed, receivers),
            ));
        }
    }

    fn run_for(&mut self, seconds: u64) {
        self.wait(Duration::from_secs(seconds), |_| false);
    }

    /// Returns the seconds until `is_done` held, or `None` after `limit`.
    fn wait(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Option<f64> {
        let mut waited = Duration::ZERO;
        while !is_done(self) {
            if waited >= limit {
                return None;
            }
            self.tick();
            waited += TICK;
        }
        Some(waited.as_secs_f64())
    }

    fn tick(&mut self) {
        let known = self.network.history.len();
        if let Some(programs) = &mut self.programs {
            programs.tick(&mut self.network);
        }
        self.advance(TICK);

        for (_, observation) in &self.network.history[known..] {
            if let Observation::Received { node, frame, .. } = *observation {
                self.received[node].extend(frame.map(|frame| frame.number));
            } else if let Observation::Sent(_) = observation {
                self.frames_sent += 1;
            }
        }

        let connections = self.network.driver.peers_of(self.feed.senders[0]).count();
        let peak = &mut self.outcome.source_connections_peak;
        *peak = connections.max(*peak);
    }

    fn advance(&mut self, duration: Duration) {
        let until = self.network.driver.now() + duration;
        loop {
            while let Some((_, event)) = self.network.driver.poll_event() {
                if let Some(programs) = &mut self.programs {
                    programs.on_event(&mut self.network, &event);
                }
            }
            if !self.network.driver.step(until) {
                return;
            }
        }
    }

    /// The receivers whose frame numbers satisfy `condition`.
    fn receivers_where(&self, condition: impl Fn(&BTreeSet<u64>) -> bool) -> Vec<usize> {
        let receivers = self.feed.receivers.iter().copied();
        receivers
            .filter(|&node| condition(&self.received[node]))
            .collect()
    }

    fn bytes_by_node(&self) -> Vec<u64> {
        let driver = &self.network.driver;
        let bytes = |node| {
            let traffic = driver.traffic_of(node);
            traffic.sent + traffic.received + driver.frame_bytes_of(node)
        };
        (0..driver.len()).map(bytes).collect()
    }
}
