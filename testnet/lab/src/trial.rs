//! The trial of a town: its nodes count each other, idle, receive a feed and reach a service.
//!
//! A phase that misses its goal returns an error that names the affected nodes.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{bail, ensure};
use opus_core::Seed;
use opus_dicast::{Scope, aggregate::KeyId};
use serde::Serialize;
use tokio::time::{Instant, sleep};

pub use self::{feed::FeedTimes, service::ServiceTimes};
use crate::{Lab, LabConfig, NodeTraffic, Town};

mod feed;
mod service;

/// The homes start at equal intervals within this time.
const START_SPREAD: Duration = Duration::from_secs(10);
/// Longest time until all counts are correct.
const FORM_MAX: Duration = Duration::from_secs(300);
/// The counts must stay correct for this long.
const FORMED_FOR: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before the idle measurement, in which the unused connections of the start close.
const SETTLE: Duration = Duration::from_secs(60);
/// Length of the idle measurement: two of libp2p's pings.
const IDLE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum nodes that a diagnosis describes. Overflow: the others are only counted.
const DESCRIBED_MAX: usize = 20;

/// A running town.
#[derive(Debug)]
pub struct TownTrial {
    lab: Lab,
    town: Town,
    started: Instant,
}

/// Bytes per second that idle nodes send and receive, without TCP, UDP and IP headers.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct IdleTraffic {
    /// The busiest of all nodes.
    pub busiest_node: u64,
    /// The busiest server, divided by the number of homes.
    pub server_per_member: u64,
    /// The packets per second in `server_per_member`, without acknowledgements.
    pub server_packets_per_member: f64,
    /// The median home.
    pub median_home: u64,
    /// The busiest home.
    pub busiest_home: u64,
}

/// The nodes that missed the goal of a phase, each with its symptom.
type Misses = Vec<(usize, String)>;

impl TownTrial {
    /// Starts the servers, and then the homes within ten seconds.
    pub async fn start(town: Town, seed: Seed) -> anyhow::Result<Self> {
        ensure!(
            town.servers >= 1 && town.homes >= 3,
            "a trial needs at least one server and three homes"
        );
        let started = Instant::now();
        let mut lab = Lab::start(LabConfig::town(town, seed)?)?;

        let interval = START_SPREAD / u32::try_from(town.homes)?;
        for home in town.home_nodes() {
            sleep(interval).await;
            lab.restart(home)?;
        }
        Ok(Self { lab, town, started })
    }

    /// The nodes of the town.
    pub const fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Waits until all nodes have counted each other for ten seconds. Returns the time from the
    /// start of the servers to the beginning of that period.
    pub async fn form(&self) -> anyhow::Result<Duration> {
        let nodes = self.town.nodes();
        let mut formed_at = None;
        loop {
            let counted = self.lab.counted(nodes).await;
            tracing::info!(after = ?self.started.elapsed(), ?counted, "polled the counts");

            if counted.right == nodes {
                let formed_at = *formed_at.get_or_insert_with(Instant::now);
                if formed_at.elapsed() >= FORMED_FOR {
                    return Ok(formed_at - self.started);
                }
            } else if self.started.elapsed() < FORM_MAX {
                formed_at = None;
            } else {
                let (roots, counts) = (counted.roots, self.diagnose_counts().await);
                bail!("not formed after {FORM_MAX:?}; {roots} roots; {counts}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for a minute, and measures the traffic of the next one.
    pub async fn idle(&self) -> IdleTraffic {
        sleep(SETTLE).await;
        let before = self.lab.wires().node_traffic();
        sleep(IDLE_WINDOW).await;
        let after = self.lab.wires().node_traffic();

        let used = after.iter().zip(before).map(|(after, before)| NodeTraffic {
            bytes: after.bytes - before.bytes,
            packets: after.packets - before.packets,
        });
        let mut used: Vec<_> = used.collect();
        let (servers, homes) = used.split_at_mut(self.town.servers);
        servers.sort_by_key(|server| server.bytes);
        homes.sort_by_key(|home| home.bytes);

        let (server, home) = (servers[servers.len() - 1], homes[homes.len() - 1]);
        let seconds = IDLE_WINDOW.as_secs();
        let member_seconds = seconds * homes.len() as u64;
        IdleTraffic {
            busiest_node: server.bytes.max(home.bytes) / seconds,
            server_per_member: server.bytes / member_seconds,
            server_packets_per_member: server.packets as f64 / member_seconds as f64,
            median_home: homes[homes.len() / 2].bytes / seconds,
            busiest_home: home.bytes / seconds,
        }
    }

    /// A histogram of the counts, and the nodes with a wrong one, lowest count first.
    async fn diagnose_counts(&self) -> String {
        let mut by_count = BTreeMap::<u64, Vec<usize>>::new();
        for (node, handle) in self.lab.running() {
            let view =
                handle.ask(|core| core.dicast().view(core.now(), KeyId::MEMBERS, Scope::Root));
            let count = view.await.ok().flatten().map_or(0, |answer| answer.count);
            by_count.entry(count).or_default().push(node);
        }

        let mut histogram = Vec::new();
        let mut misses = Vec::new();
        for (count, nodes) in by_count {
            histogram.push(format!("{} count {count}", nodes.len()));
            if count != self.town.nodes() as u64 {
                misses.extend(nodes.iter().map(|&node| (node, format!("counts {count}"))));
            }
        }
        format!("{}; {}", histogram.join(", "), self.diagnose(misses).await)
    }

    /// Returns the value of each node, or a diagnosis of the nodes that failed.
    async fn require_all<T>(
        &self,
        nodes: impl Iterator<Item = usize>,
        results: Vec<anyhow::Result<T>>,
    ) -> anyhow::Result<Vec<T>> {
        let mut values = Vec::new();
        let mut misses = Misses::new();
        for (node, result) in nodes.zip(results) {
            match result {
                Ok(value) => values.push(value),
                Err(error) => misses.push((node, format!("{error:#}"))),
            }
        }

        if !misses.is_empty() {
            bail!(self.diagnose(misses).await);
        }
        Ok(values)
    }

    /// Counts the nodes by router, and describes the first ones and the bootstrap server.
    async fn diagnose(&self, misses: Misses) -> String {
        let mut by_router = BTreeMap::<String, usize>::new();
        let mut lines = Vec::new();
        for (node, symptom) in misses {
            *by_router.entry(self.router_name(node)).or_default() += 1;
            if lines.len() < DESCRIBED_MAX {
                lines.push(format!("  {}: {symptom}", self.describe(node).await));
            }
        }

        lines.push(format!("  the first server is {}", self.describe(0).await));
        format!("missed at {by_router:?}\n{}", lines.join("\n"))
    }

    async fn describe(&self, node: usize) -> String {
        let Some(handle) = self.lab.handle(node) else {
            return format!("n{node} (stopped)");
        };
        let state = handle.ask(|core| {
            let (peers, relayed) = (core.peer_count(), core.relayed_peer_count());
            format!(
                "reachable: {:?}, {peers} peers, {relayed} by circuit",
                core.reach()
            )
        });
        let state = state.await.unwrap_or_else(|error| error.to_string());
        format!("n{node} ({}, {state})", self.router_name(node))
    }

    fn router_name(&self, node: usize) -> String {
        let router = self.town.router(node);
        router.map_or_else(|| "public".to_owned(), |router| router.to_string())
    }
}
