//! Fault injection for dicast scenarios: crashes, cuts, stalls, clock skew, churn, undialable nodes
//! and misreporting nodes.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, Rng, Seed, Time};
use opus_dicast::{Command, DirectoryName};
use opus_net::CutId;
use opus_stack::DicastNode;
use rand::{RngExt, seq::IndexedRandom};

use super::{
    Cut, CutKind, DicastRun, DicastScenario,
    misreport::{misreport_as_agent, misreport_as_leaf},
};
use crate::{
    churn::{Churn, ChurnEvent},
    driver::{Driver, Wake, id_of},
    kind::ScenarioError,
    rounding::to_count,
};

/// A leaving node is stopped after this time, even if it has not finished leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum offset between two clocks.
const CLOCKS_APART_US: u64 = 3_600_000_000;

/// Number of contacts given to a node that requests seeds.
const CONTACTS_PER_REPLY: usize = 2;

/// A scheduled action on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The first start of the node at this index in the start order.
    Start(usize),
    /// The node receives the command to leave.
    Leave(usize),
    /// The node stops, whether or not it has finished leaving.
    Stop(usize),
    /// The node loses power.
    Crash(usize),
    /// The node restarts.
    Return(usize),
    /// The node receives the reply to a directory lookup.
    Answer(usize, DirectoryName),
}

/// The sampled faults and the faults currently in effect.
pub(super) struct Faults {
    rng: Rng,
    hidden: Vec<usize>,
    /// Per node: whether it misreports its values.
    pub(super) misreporters: Vec<bool>,
    cuts: Vec<(u64, CutId, bool)>,
    leaving: BTreeSet<usize>,
    churn: Vec<(Time, ChurnEvent)>,
}

impl Faults {
    pub(super) fn new(
        scenario: &DicastScenario,
        driver: &Driver<DicastNode>,
        seed: Seed,
    ) -> Result<Self, ScenarioError> {
        let mut rng = seed.derive("adversity", 0).rng();
        // All other nodes bootstrap from the first node, so it stays honest and dialable.
        let others: Vec<usize> = (1..driver.len()).collect();
        let mut draw = |share: f64| {
            let count = share_of(driver.len(), share);
            others.sample(&mut rng, count).copied().collect::<Vec<_>>()
        };
        let hidden = draw(scenario.unreachable);
        let mut misreporters = vec![false; driver.len()];
        for node in draw(scenario.liars) {
            misreporters[node] = true;
        }
        let mut churn = Vec::new();
        if let Some(comings) = &scenario.churn {
            let plan = Churn {
                from: Time::from_secs(comings.from_s),
                until: Time::from_secs(comings.until_s),
                crashes_per_min: comings.per_min,
                down: (
                    Duration::from_secs_f64(comings.away_s.0),
                    Duration::from_secs_f64(comings.away_s.1),
                ),
                silent: comings.crash,
                up_min: 2,
            };
            let schedule = plan.schedule(driver.len(), seed);
            churn = schedule.map_err(|error| ScenarioError::new("churn", error))?;
        }
        Ok(Self {
            rng,
            hidden,
            misreporters,
            cuts: Vec::new(),
            leaving: BTreeSet::new(),
            churn,
        })
    }
}

impl DicastRun<'_> {
    /// Sets up the faults that are fixed at the start: hidden nodes, misreporting nodes, clock skew
    /// and the churn schedule.
    pub(super) fn prepare(&mut self) {
        for &node in &self.faults.hidden {
            self.driver.hide(node);
        }
        for node in 0..self.driver.len() {
            if self.faults.misreporters[node] {
                let rng = self.seed.derive("lies", node as u64).rng();
                self.driver.tamper(node, misreport_as_leaf, rng);
            }
        }
        let ppm = i32::try_from(self.scenario.skew_ppm).unwrap_or(i32::MAX);
        if ppm > 0 {
            for node in 0..self.driver.len() {
                let rng = &mut self.faults.rng;
                let ahead = Duration::from_micros(rng.random_range(0..CLOCKS_APART_US));
                let ppm = rng.random_range(-ppm..=ppm);
                self.driver.skew(node, ahead, ppm);
            }
        }
        for (at, change) in std::mem::take(&mut self.faults.churn) {
            let act = match change {
                ChurnEvent::Crash { node, silent: true } => Action::Crash(node),
                ChurnEvent::Crash {
                    node,
                    silent: false,
                } => Action::Leave(node),
                ChurnEvent::Join { node } => Action::Return(node),
            };
            self.schedule(at, act);
        }
    }

    fn schedule(&mut self, at: Time, act: Action) {
        let after = self.agenda.range((at, 0)..=(at, usize::MAX)).next_back();
        let number = after.map_or(self.starts.len(), |((_, number), _)| number + 1);
        self.agenda.insert((at, number), act);
    }

    /// Starts and ends the faults that are due in this second.
    pub(super) fn begin_faults(&mut self, second: u64) {
        self.crash(second);
        let due = |cut: &&(u64, CutId, bool)| cut.0 == second;
        let over: Vec<_> = self.faults.cuts.iter().filter(due).copied().collect();
        for (_, cut, parts) in over {
            self.driver.repair(cut);
            if parts {
                self.monitor.healed(second);
            }
        }
        self.faults.cuts.retain(|cut| cut.0 != second);
        let cuts: Vec<Cut> = self.scenario.cuts.clone();
        for cut in cuts.iter().filter(|cut| cut.begins(second)) {
            self.cut(second, cut);
        }
        self.pause(second);
        self.start_misreporting(second);
        self.restart_public(second);
    }

    /// Makes a public node leave or crash, and schedules its restart.
    fn restart_public(&mut self, second: u64) {
        let Some(restarts) = self.scenario.restarts else {
            return;
        };
        let since = second.checked_sub(restarts.from_s);
        let apart_s = restarts.apart_s.max(1);
        let turn = since.filter(|since| since.is_multiple_of(apart_s));
        let Some(turn) = turn.map(|since| since / apart_s) else {
            return;
        };
        if turn >= restarts.count {
            return;
        }
        let public = self.driver.hosts().map(|(node, _)| node);
        let public: Vec<usize> = public.filter(|&it| !self.driver.is_hidden(it)).collect();
        // Restart the highest agents first, because their loss is the most disruptive.
        let posts = |&node: &usize| {
            let host = self.driver.host(node);
            host.map_or(0, |host| host.dicast().agent_views().count())
        };
        let Some(node) = public.into_iter().max_by_key(posts) else {
            return;
        };
        if turn.is_multiple_of(2) {
            self.leave(node);
        } else {
            self.driver.crash(node, false);
        }
        let back = second + restarts.away_s;
        self.schedule(Time::from_secs(back), Action::Return(node));
        self.monitor.restarted(back);
    }

    /// Makes some agents start misreporting.
    fn start_misreporting(&mut self, second: u64) {
        let Some(corrupt) = self.scenario.lying_agents.filter(|it| it.at_s == second) else {
            return;
        };
        let has_other_above = |host: &DicastNode| {
            let above = host.dicast().parent_view(1);
            above.is_some_and(|(view, _)| view.agent.id != host.dicast().id())
        };
        let agents = self
            .driver
            .hosts()
            .filter(|(node, host)| !self.faults.misreporters[*node] && has_other_above(host));
        let agents: Vec<usize> = agents.map(|(node, _)| node).collect();
        let count = share_of(agents.len(), corrupt.share).max(1);
        let drawn: Vec<usize> = agents
            .sample(&mut self.faults.rng, count)
            .copied()
            .collect();
        for node in drawn {
            let rng = self.seed.derive("lies", node as u64).rng();
            self.driver.tamper(node, misreport_as_agent, rng);
            self.monitor.corrupted(node, second);
        }
    }

    fn crash(&mut self, second: u64) {
        let crashes = self.scenario.crashes.iter();
        for crash in crashes.filter(|crash| crash.at_s == second) {
            if crash.by_region {
                for node in self.sample_region(crash.share) {
                    self.driver.crash(node, true);
                }
            } else {
                for node in 0..self.scenario.nodes {
                    if self.driver.is_running(node) && self.rng.random_bool(crash.share) {
                        self.driver.crash(node, true);
                    }
                }
            }
            self.monitor.crashed(second, crash.share);
        }
    }

    /// Returns the fraction `share` of running nodes that is closest to a random region centre.
    fn sample_region(&mut self, share: f64) -> Vec<usize> {
        let centre = self
            .faults
            .rng
            .random_range(0..self.regions.centres().len());
        let near = self.regions.by_distance(centre).into_iter();
        let mut near: Vec<usize> = near.filter(|&node| self.driver.is_running(node)).collect();
        near.truncate(share_of(near.len(), share));
        near
    }

    fn sample_running(&mut self, share: f64) -> Vec<usize> {
        let running: Vec<usize> = self.driver.hosts().map(|(node, _)| node).collect();
        let count = share_of(running.len(), share);
        let drawn = running.sample(&mut self.faults.rng, count);
        drawn.copied().collect()
    }

    fn cut(&mut self, second: u64, cut: &Cut) {
        let parts = cut.kind != CutKind::OneWay;
        let made = match cut.kind {
            CutKind::Side | CutKind::Region => {
                let side = if cut.kind == CutKind::Region {
                    self.sample_region(cut.share)
                } else {
                    self.sample_running(cut.share)
                };
                let mut sides = vec![false; self.driver.len()];
                for &node in &side {
                    sides[node] = true;
                }
                self.monitor.on_partition(second, sides);
                self.driver.partition(&side)
            }
            CutKind::OneWay => {
                let mut directed_links = Vec::new();
                for node in self.sample_running(cut.share) {
                    let peers: Vec<usize> = self.driver.peers_of(node).collect();
                    let peer = peers.choose(&mut self.faults.rng);
                    directed_links.extend(peer.map(|&peer| (node, peer)));
                }
                self.driver.cut_ways(&directed_links)
            }
        };
        let until = second + cut.for_s;
        // The nodes are valid, so the only possible error is the limit on cuts. Such a cut is
        // skipped.
        self.faults
            .cuts
            .extend(made.ok().map(|cut| (until, cut, parts)));
    }

    fn pause(&mut self, second: u64) {
        let Some(pauses) = self.scenario.pauses.filter(|it| it.begin(second)) else {
            return;
        };
        let lasts = Duration::from_secs_f64(pauses.for_s);
        for node in self.sample_running(pauses.share) {
            let wake = if self.faults.rng.random_bool(0.5) {
                Wake::InputsFirst
            } else {
                Wake::TimersFirst
            };
            self.driver.pause(node, lasts, wake);
        }
    }

    pub(super) fn leave(&mut self, node: usize) {
        if self.driver.command(node, Command::Leave) {
            self.faults.leaving.insert(node);
            let at = self.driver.now() + LEAVE_TIMEOUT;
            self.schedule(at, Action::Stop(node));
        }
    }

    /// Stops a node that has left its cluster, if the scenario asked it to leave.
    pub(super) fn on_left(&mut self, node: usize) {
        self.stop(node);
    }

    pub(super) fn stop(&mut self, node: usize) {
        if self.faults.leaving.remove(&node) {
            self.driver.crash(node, false);
        }
    }

    pub(super) fn restart(&mut self, node: usize) {
        self.stop(node);
        if self.driver.is_running(node) {
            return;
        }
        let host = self.host(node);
        self.driver.restart(node, host);
        let seeds = self.reachable(3, node);
        self.introduce(node, seeds);
        self.give_values(node);
    }

    /// Gives a node some contacts, standing in for its connected peers.
    pub(super) fn introduce_others(&mut self, node: usize) {
        let named = self.reachable(CONTACTS_PER_REPLY, node).into_iter();
        let contacts = named.map(|node| Contact::bare(id_of(node))).collect();
        self.driver.command(node, found(None, contacts));
    }

    /// Schedules the reply to a directory lookup.
    pub(super) fn look_up(&mut self, node: usize, name: DirectoryName) {
        let at = self.driver.now() + self.directory.wait();
        self.schedule(at, Action::Answer(node, name));
    }

    /// Delivers the reply to a directory lookup, if a record exists.
    pub(super) fn answer(&mut self, node: usize, name: DirectoryName) {
        let contacts = self.directory.contacts(self.driver.now(), name);
        if !contacts.is_empty() {
            self.driver.command(node, found(Some(name), contacts));
        }
    }

    /// Samples running, dialable nodes other than `node`.
    fn reachable(&mut self, count: usize, node: usize) -> Vec<usize> {
        let running = self.driver.hosts().map(|(other, _)| other);
        let fit = running.filter(|&other| other != node && !self.driver.is_hidden(other));
        let fit: Vec<usize> = fit.collect();
        let drawn = fit.sample(&mut self.faults.rng, count);
        drawn.copied().collect()
    }
}

const fn found(name: Option<DirectoryName>, contacts: Vec<Contact>) -> Command {
    let id = 4;
    Command::Found { id, name, contacts }
}

/// Converts a fraction between 0 and 1 of `all` to a count.
fn share_of(all: usize, share: f64) -> usize {
    to_count((all as f64 * share).round()).min(all)
}
