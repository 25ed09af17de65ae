//! Waits until all nodes report the expected state.

use std::time::Duration;

use anyhow::{Context, bail};
use opus_harness::scaled;
use opus_ipc::message::{NodePeers, PeerLine, Status, Via};
use tokio::time::{Instant, sleep};

use crate::{
    Bed,
    bed::{POLL_INTERVAL, ask},
};

/// Minimum duration of a state that counts. Nodes notice a lost node after 8 s.
const SETTLED: Duration = Duration::from_secs(15);

impl Bed {
    /// Waits until each node counts all running nodes, and this lasts. Returns the time until it
    /// began.
    pub async fn agree(&mut self, limit: Duration) -> anyhow::Result<Duration> {
        self.agree_for(limit, SETTLED).await
    }

    pub(crate) async fn agree_for(
        &mut self,
        limit: Duration,
        last: Duration,
    ) -> anyhow::Result<Duration> {
        let nodes = self.running().len();
        self.lasts(limit, last, |_, status| {
            let counted = status.nodes.map(|nodes| nodes.v);
            let all = counted.is_some_and(|counted| (counted - nodes as f64).abs() < 0.5);
            (!all).then(|| match counted {
                Some(counted) => format!("counts {counted:.0} of {nodes} nodes"),
                None => "is outside the tree".to_owned(),
            })
        })
        .await
    }

    /// Waits until `wrong` finds nothing at any node, and this lasts. Returns the time until it
    /// began.
    pub async fn settles(
        &mut self,
        limit: Duration,
        wrong: impl Fn(&str, &Status) -> Option<String>,
    ) -> anyhow::Result<Duration> {
        self.lasts(limit, SETTLED, wrong).await
    }

    /// Returns the time until the node on a host has a relay.
    pub(crate) async fn relayed(&mut self, at: &str, limit: Duration) -> anyhow::Result<Duration> {
        let wrong = |host: &str, status: &Status| {
            (host == at && status.reach != "relayed").then(|| format!("has reach {}", status.reach))
        };
        self.lasts(limit, Duration::ZERO, wrong).await
    }

    pub(crate) async fn lasts(
        &mut self,
        limit: Duration,
        last: Duration,
        wrong: impl Fn(&str, &Status) -> Option<String>,
    ) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let mut since = None;
        loop {
            let asked = Instant::now();
            let mut faults = Vec::new();
            for host in self.running() {
                let fault = match self.status(&host).await {
                    Some(status) => wrong(&host, &status),
                    None => Some("does not answer".to_owned()),
                };
                faults.extend(fault.map(|fault| format!("{host} {fault}")));
            }
            if !faults.is_empty() {
                since = None;
                if begun.elapsed() > scaled(limit) {
                    bail!(
                        "after {:.0} s: {}",
                        scaled(limit).as_secs_f64(),
                        faults.join(", ")
                    );
                }
            } else if asked.duration_since(*since.get_or_insert(asked)) >= last {
                return Ok(since.expect("it was just set").duration_since(begun));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the first node has a connection to the second that uses no relay.
    pub async fn is_direct(&mut self, host: &str, other: &str) -> anyhow::Result<bool> {
        let peers: Vec<PeerLine> = ask(host, &NodePeers {}).await?;
        let id = self.status(other).await.context("no answer")?.peer_id;
        let mut connections = peers.iter().filter(|line| line.peer == id);
        Ok(connections.any(|line| line.via == Via::Direct && !line.addr.contains("p2p-circuit")))
    }

    /// One line for each running node.
    pub(crate) async fn table(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for host in self.running() {
            lines.push(match self.status(&host).await {
                None => format!("{host:5} does not answer"),
                Some(status) => format!(
                    "{host:5} {:?}, reach {}, {} peers, {} nodes {}",
                    status.verdict,
                    status.reach,
                    status.peers,
                    status
                        .nodes
                        .map_or("no".to_owned(), |nodes| format!("{:.0}", nodes.v)),
                    status.cause.unwrap_or_default()
                ),
            });
        }
        lines
    }
}
