//! Measures links with one probe machine per node, and merges the reports as the planner does.
//!
//! Probes use the same links as frames and are lost like them. Reports reach the planner instantly,
//! because their transport is not under test here.

use std::time::Duration;

use opus_core::{Input, Machine, NodeId, Output, Seed, Time};
use opus_model::{
    Flow, Network,
    flow::Reach,
    plan::{Goal, plan},
};
use opus_probe::{
    Command, Config, Event, Message, Probe,
    map::{LinkMap, Overlay},
};
use opus_relay::Install;

use super::{flow_run::plan_parts, link::DirectedLinks};
use crate::{driver::id_of, queue::Queue};

/// Duration of a probe slot. Slots are aligned across nodes.
const SLOT: Duration = Duration::from_millis(100);
/// Slots that the planner keeps of each link.
const SLOTS: usize = 4_096;
/// Interval at which nodes receive the prior for links with few samples.
const PRIOR_EVERY: Duration = Duration::from_secs(30);

/// A link measurement in progress.
pub(super) struct Survey {
    now: Time,
    lines: DirectedLinks,
    probes: Vec<Probe>,
    /// Next scheduled wake-up of each node.
    woken_at: Vec<Option<Time>>,
    queue: Queue<SurveyEvent>,
    map: LinkMap,
}

enum SurveyEvent {
    Message { line: usize, message: Message },
    Wake(usize),
}

impl Survey {
    /// Measures all links for `lasting` and returns the measured overlay. `outage` is the mean
    /// outage duration. `observe` is called periodically and at the end, with the elapsed time.
    pub(super) fn run(
        network: &Network,
        lasting: Duration,
        outage: Duration,
        seed: Seed,
        mut observe: impl FnMut(Duration, &Self),
    ) -> Overlay {
        let seed = seed.derive("survey", 0);
        let nodes = 0..network.nodes();
        let mut survey = Self {
            now: Time::from_millis(1),
            lines: DirectedLinks::new(network, outage, seed),
            probes: nodes
                .clone()
                .map(|node| Probe::new(Config::default(), seed.derive("probe", node as u64).rng()))
                .collect(),
            woken_at: vec![None; nodes.len()],
            queue: Queue::new(),
            map: LinkMap::new(SLOTS, network.links().len()),
        };
        let lines = survey.lines.iter();
        let ends: Vec<(usize, NodeId)> = lines.map(|line| (line.from, id_of(line.to))).collect();
        for &(node, peer) in &ends {
            survey.handle(node, Input::Connected(peer));
        }
        for &(node, peer) in &ends {
            survey.handle(node, Input::Command(Command::Monitor(peer)));
        }
        let begin = survey.now;
        let end = begin + lasting;
        while survey.now < end {
            let until = end.min(survey.now + PRIOR_EVERY);
            survey.run_until(until);
            if let Some(prior) = survey.map.prior() {
                for node in nodes.clone() {
                    survey.handle(node, Input::Command(Command::Prior(prior)));
                }
            }
            observe(survey.now - begin, &survey);
        }
        survey.overlay()
    }

    /// Returns the overlay as measured so far.
    pub(super) fn overlay(&self) -> Overlay {
        self.map.overlay(self.slot())
    }

    fn slot(&self) -> u64 {
        self.now.as_micros() / u64::try_from(SLOT.as_micros()).expect("small")
    }

    fn run_until(&mut self, until: Time) {
        while let Some((at, what)) = self.queue.pop(until) {
            self.now = at;
            match what {
                SurveyEvent::Message { line, message } => {
                    let (from, to) = (self.lines.get(line).from, self.lines.get(line).to);
                    let from = id_of(from);
                    self.handle(to, Input::Received { from, message });
                }
                SurveyEvent::Wake(node) => {
                    self.woken_at[node].take_if(|woken| *woken == at);
                    self.probes[node].handle_timeout(at);
                    self.drain(node);
                }
            }
        }
        self.now = until;
    }

    fn handle(&mut self, node: usize, input: Input<Command, Message>) {
        self.probes[node].handle(self.now, input);
        self.drain(node);
    }

    fn drain(&mut self, node: usize) {
        while let Some(output) = self.probes[node].poll_output() {
            match output {
                Output::Send { to, message, .. } => self.send(node, to, message),
                Output::Event(Event::LinkStates(states)) => {
                    let slot = self.slot();
                    self.map.take(self.now, slot, id_of(node), &states);
                }
                Output::Penalise(peer, offence) => {
                    panic!("node {node} penalises {peer:?}: {offence:?}")
                }
                Output::Event(_) | Output::Dial(_) | Output::Release(_) => {}
            }
        }
        let due = self.probes[node].poll_timeout();
        if let Some(at) = due.map(|due| due.at.max(self.now))
            && self.woken_at[node].is_none_or(|woken| at < woken)
        {
            self.woken_at[node] = Some(at);
            self.queue.push(at, SurveyEvent::Wake(node));
        }
    }

    fn send(&mut self, from: usize, to: NodeId, message: Message) {
        let line = self.lines.between(from, to.index() as usize);
        let line = line.expect("probes are sent only between neighbours");
        if !self.lines.loses(line, self.now) {
            let at = self.now + self.lines.get(line).delay;
            self.queue.push(at, SurveyEvent::Message { line, message });
        }
    }
}

/// Returns the per-node parts of a plan based on measurements. It is empty if no known path meets
/// the deadline.
pub(super) fn planned(overlay: &Overlay, flow: Flow, goal: Goal) -> Vec<(usize, Install)> {
    let place = |node| overlay.nodes.binary_search(&id_of(node)).ok();
    let Some((source, destination)) = place(flow.source).zip(place(flow.destination)) else {
        return Vec::new();
    };
    let flow = Flow {
        source,
        destination,
        ..flow
    };
    let reach = Reach::new(&overlay.network, flow);
    plan_parts(&reach, &plan(&reach, goal), &overlay.nodes)
}
