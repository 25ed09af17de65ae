//! Measures the hierarchy's idle traffic in the lab and in the simulator.
//!
//! Both runs use the same nodes, topology and published values, and start all nodes at once. Each
//! forms one tree, settles, and then counts bytes. The lab counts all bytes on its links, including
//! Noise, yamux, ping, identify and the other protocols. The simulator counts only the messages and
//! dials of probe and dicast (see `opus_sim::driver::account`).
//!
//! Neither side counts TCP acknowledgements or the headers of TCP and IP. Kademlia is off in the
//! lab.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, Time};
use opus_dicast as dicast;
use opus_lab::{Counted, Lab, LabBytes, LabConfig, LabError};
use opus_market::cell as trader;
use opus_model::money::value;
use opus_net::Network;
use opus_sim::{
    Driver, DriverOptions, Transport,
    driver::{
        account::{DIAL_BYTES, Snapshot},
        id_of,
    },
};
use opus_site::summary::{PUBLISH_INTERVAL, Publisher, Summary, Trade};
use opus_stack::{DicastNode, NodeEvent};
use rand::seq::index;
use serde::Serialize;

/// Returns the values that an idle site publishes with default settings.
fn idle_site() -> Summary {
    let trader = trader::Config::default();
    Summary {
        slots_offered: opus_site::Config::default().overlays_max as u64,
        market: Some(Trade {
            slots: trader.slots,
            free: trader.slots,
            price: value(trader.reserve.0.into()),
        }),
        ..Summary::default()
    }
}

/// The durations of a run's phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Phases {
    /// Maximum time until every node counts all members.
    pub(super) form_max: Duration,
    /// Time from convergence to the start of the measurement.
    pub(super) settle: Duration,
    /// Length of the measurement.
    pub(super) window: Duration,
}

/// Idle traffic in the lab per node and second, in bytes unless noted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct LabRate {
    /// Virtual seconds until every node counted all members.
    pub(super) formed_s: f64,
    /// All bytes on the links, including encryption and multiplexing.
    pub(super) links: f64,
    /// Dicast messages with their length prefixes, excluding yamux and Noise.
    pub(super) dicast: f64,
    /// Probe messages.
    pub(super) probe: f64,
    /// Overlay and site messages.
    pub(super) others: f64,
    /// Number of dicast and probe messages.
    pub(super) messages: f64,
    /// Number of writes to the links, which approximates the packets with a payload.
    pub(super) writes: f64,
    /// Number of outgoing connections.
    pub(super) dials: f64,
    /// Mean number of connected peers at the end.
    pub(super) peers: f64,
}

/// Idle traffic in the simulator per node and second, in bytes unless noted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct SimRate {
    /// Virtual seconds until every node counted all members.
    pub(super) formed_s: f64,
    /// Total bytes sent, by the simulator's accounting.
    pub(super) sent: f64,
    /// The part of `sent` in dicast and probe message bodies.
    pub(super) bodies: f64,
    /// The part of `sent` in headers, at 28 bytes per datagram.
    pub(super) headers: f64,
    /// The part of `sent` in dials, at 2,500 bytes per side.
    pub(super) dials: f64,
    /// Number of messages.
    pub(super) messages: f64,
}

/// The results of both runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Comparison {
    /// Number of nodes in each run.
    pub(super) nodes: usize,
    /// Real nodes.
    pub(super) lab: LabRate,
    /// The simulator.
    pub(super) sim: SimRate,
    /// Bytes on the lab's links divided by the simulator's bytes.
    pub(super) ratio: f64,
}

/// An error that prevents the comparison.
#[derive(Debug, thiserror::Error)]
pub(super) enum CompareError {
    /// The lab could not start. Nothing runs.
    #[error(transparent)]
    Lab(#[from] LabError),
    /// The simulated network could not be created.
    #[error("invalid link conditions: {0}")]
    Conditions(#[from] opus_net::BadConditions),
    /// The member counts did not converge in time.
    #[error("the {which} did not converge within {waited:?}: {counted:?}")]
    Form {
        /// `lab` or `simulator`.
        which: &'static str,
        /// The member counts that the nodes report.
        counted: Counted,
        /// Time waited.
        waited: Duration,
    },
}

/// Runs the simulator and then the lab. Needs a runtime with a paused clock.
pub(super) async fn compare(config: LabConfig, phases: Phases) -> Result<Comparison, CompareError> {
    let nodes = config.topology.len();
    let sim = simulated(&config, phases)?;
    let lab = measured(config, phases).await?;
    Ok(Comparison {
        nodes,
        lab,
        sim,
        ratio: lab.links / sim.sent,
    })
}

async fn measured(config: LabConfig, phases: Phases) -> Result<LabRate, CompareError> {
    let nodes = config.topology.len();
    let lab = Lab::start(config)?;
    let begin = tokio::time::Instant::now();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let counted = lab.counted(nodes).await;
        if counted.right == nodes {
            break;
        }
        in_time("lab", counted, begin.elapsed(), phases)?;
    }
    let formed = begin.elapsed();
    tokio::time::sleep(phases.settle).await;
    let before = lab.bytes().await;
    tokio::time::sleep(phases.window).await;
    let after = lab.bytes().await;
    Ok(lab_rate(&before, &after, nodes, formed))
}

fn lab_rate(before: &LabBytes, after: &LabBytes, nodes: usize, formed: Duration) -> LabRate {
    let node_seconds = after.at.since(before.at).as_secs_f64() * nodes as f64;
    let rate = |of: fn(&LabBytes) -> u64| (of(after) - of(before)) as f64 / node_seconds;
    LabRate {
        formed_s: formed.as_secs_f64(),
        links: rate(|it| it.links.bytes),
        dicast: rate(|it| it.dicast),
        probe: rate(|it| it.probe),
        others: rate(|it| it.others),
        messages: rate(|it| it.messages),
        writes: rate(|it| it.links.writes),
        dials: rate(|it| it.links.dials),
        peers: after.peers as f64 / nodes as f64,
    }
}

fn simulated(config: &LabConfig, phases: Phases) -> Result<SimRate, CompareError> {
    let mut run = Simulated::new(config)?;
    let formed = loop {
        run.second();
        let (counted, waited) = (run.counted(), run.driver.now().since(Time::ZERO));
        if counted.right == run.driver.len() {
            break waited;
        }
        in_time("simulator", counted, waited, phases)?;
    };
    (0..phases.settle.as_secs()).for_each(|_| run.second());
    let before = run.driver.traffic();
    (0..phases.window.as_secs()).for_each(|_| run.second());
    Ok(sim_rate(&before, &run.driver.traffic(), formed))
}

fn in_time(
    which: &'static str,
    counted: Counted,
    waited: Duration,
    phases: Phases,
) -> Result<(), CompareError> {
    if waited < phases.form_max {
        return Ok(());
    }
    Err(CompareError::Form {
        which,
        counted,
        waited,
    })
}

fn sim_rate(before: &Snapshot, after: &Snapshot, formed: Duration) -> SimRate {
    let nodes = after.nodes.len();
    let node_seconds = after.at.since(before.at).as_secs_f64() * nodes as f64;
    let both = after.nodes.iter().zip(&before.nodes);
    let passed: Vec<_> = both.map(|(after, before)| after.since(before)).collect();
    let messages: u64 = passed.iter().map(|of| of.messages_sent).sum();
    let dials: u64 = passed.iter().map(|of| of.dials).sum();
    let rate = |of: u64| of as f64 / node_seconds;
    let sent = after.usage(before, 0..nodes).sent_mean;
    // Idle messages always fit into one packet.
    let headers = rate(messages * opus_sim::driver::account::HEADER_BYTES);
    let dials = rate(dials * DIAL_BYTES);
    SimRate {
        formed_s: formed.as_secs_f64(),
        sent,
        bodies: sent - headers - dials,
        headers,
        dials,
        messages: rate(messages),
    }
}

/// The simulated counterpart of the lab, with only probe and dicast.
struct Simulated {
    driver: Driver<DicastNode>,
    publishers: Vec<Publisher>,
    rng: opus_core::Rng,
    seconds: u64,
}

impl Simulated {
    fn new(config: &LabConfig) -> Result<Self, CompareError> {
        let nodes = config.topology.len();
        let network = Network::new(config.topology.clone(), config.conditions, config.seed)?;
        let options = DriverOptions {
            transport: Transport::Streams,
            recent: 0,
            idle: Lab::IDLE,
            ..DriverOptions::default()
        };
        let mut run = Self {
            driver: Driver::new(network, options),
            publishers: vec![Publisher::default(); nodes],
            rng: config.seed.derive("simulated", 0).rng(),
            seconds: 0,
        };
        for node in 0..nodes {
            let host = DicastNode::new(
                config.machines.probe.clone(),
                config.machines.dicast.clone(),
                Contact::bare(id_of(node)),
                &config.seed.derive("simulated", node as u64),
                1,
            );
            run.driver.start(node, host);
        }
        for node in 0..nodes {
            let seeds = run.contacts(node, config.bootstraps.min(nodes - 1));
            let start = dicast::Command::Start { id: 0, seeds };
            run.driver.command(node, start);
        }
        Ok(run)
    }

    /// Picks `count` other nodes at random.
    fn contacts(&mut self, node: usize, count: usize) -> Vec<Contact> {
        let others = index::sample(&mut self.rng, self.driver.len() - 1, count).into_iter();
        let others = others.map(|other| if other >= node { other + 1 } else { other });
        others.map(|other| Contact::bare(id_of(other))).collect()
    }

    fn counted(&self) -> Counted {
        let mut roots = BTreeSet::new();
        let nodes = self.driver.len() as u64;
        let mut counted = Counted {
            least: u64::MAX,
            ..Counted::default()
        };
        for (node, host) in self.driver.hosts() {
            let now = self.driver.local_time(node);
            let key = dicast::aggregate::KeyId::MEMBERS;
            let answer = host.dicast().view(now, key, dicast::Scope::Root);
            let count = answer.map_or(0, |answer| answer.count);
            roots.extend(host.dicast().root().map(|root| root.cluster.id));
            counted.right += usize::from(count == nodes);
            counted.least = counted.least.min(count);
            counted.most = counted.most.max(count);
        }
        counted.roots = roots.len();
        counted
    }

    fn second(&mut self) {
        self.seconds += 1;
        self.driver.run_until(Time::from_secs(self.seconds));
        if self.seconds.is_multiple_of(PUBLISH_INTERVAL.as_secs()) {
            self.publish();
        }
        while let Some((node, event)) = self.driver.poll_event() {
            let NodeEvent::Dicast(event) = event else {
                continue;
            };
            if matches!(event, dicast::Event::WantSeeds) {
                let contacts = self.contacts(node, 1);
                let found = dicast::Command::Found {
                    id: 0,
                    name: None,
                    contacts,
                };
                self.driver.command(node, found);
            }
        }
    }

    /// Publishes changed site values, as the lab's nodes do.
    fn publish(&mut self) {
        for node in 0..self.publishers.len() {
            let Some(host) = self.driver.host(node) else {
                continue;
            };
            if host.dicast().leaf().is_none() {
                continue;
            }
            let commands = self.publishers[node].update(idle_site(), host.dicast());
            for command in commands {
                self.driver.command(node, command);
            }
        }
    }
}
