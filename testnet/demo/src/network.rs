//! The demo's network of nodes, and the ticker's source.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use opus_apps::App;
use opus_core::Seed;
use opus_ipc::{client::Attachment, message::As};
use opus_lab::{Lab, LabConfig, SLACK_MS, TreeReport};
use opus_net::{Topology, TransitStub, transit_stub::Parameters};
use opus_samples::{
    lowloss::{self, Stream, Tally},
    ticker::{self, Market},
};
use tokio::task::JoinHandle;

use super::{NODES_PER_FAILURE, followers::Followers};

/// Side length of the emulated world in milliseconds of RTT, about the width of an ocean.
const WORLD_MS: f64 = 90.0;
/// Maximum time for the tree to converge.
const CONVERGE_LIMIT: Duration = Duration::from_secs(12);

/// Slots per node. The number is small, so that applications have to compete.
const SLOTS: u32 = 2;

/// Time that the source waits for a lost sink. The default of 30 s is too long for the demo.
const HOLD: Duration = Duration::from_secs(10);

/// A lab that runs the demo's applications.
#[derive(Debug)]
pub(super) struct DemoNetwork {
    pub(super) lab: Lab,
    pub(super) dir: tempfile::TempDir,
}

impl DemoNetwork {
    pub(super) fn set(nodes: usize, seed: u64) -> anyhow::Result<Self> {
        let seed = Seed::new(seed);
        let parameters = Parameters::for_world(WORLD_MS);
        let network = TransitStub::new(&parameters, seed.derive("world", 0))?;
        let topology = Topology::of_transit_stub(network, nodes, seed.derive("places", 0))?;
        let mut config = LabConfig::new(topology, seed);
        config.machines.relay.complete.hold = HOLD;
        config.machines.trader.slots = SLOTS;
        let dir = tempfile::tempdir()?;
        config.data_dir = Some(dir.path().to_owned());
        let lab = Lab::start(config)?;
        Ok(Self { lab, dir })
    }

    /// Returns the `count` nodes nearest to `node`, starting with itself.
    pub(super) fn nearest(&self, node: usize, count: usize) -> Vec<usize> {
        let topology = &self.lab.config().topology;
        let mut nodes: Vec<usize> = (0..self.lab.len()).collect();
        nodes.sort_by_key(|&other| topology.rtt_us(node, other));
        nodes.truncate(count);
        nodes
    }

    /// Returns the site that fails: the nodes nearest to `node` that are not `spared`.
    pub(super) fn site(&self, node: usize, spared: &[usize]) -> Vec<usize> {
        let mut site = self.nearest(node, self.lab.len());
        site.retain(|node| !spared.contains(node));
        site.truncate(self.lab.len().div_ceil(NODES_PER_FAILURE));
        site
    }

    /// Sets a node's demand for an application, in slots.
    pub(super) fn want(&self, node: usize, app: &App, slots: f64) {
        let overlay = app.overlay;
        if let Some(handle) = self.lab.handle(node) {
            handle.order(move |core| {
                core.set_demand(0, overlay, slots);
            });
        }
    }

    /// Spawns a task that sends small frames at a fixed rate between two nodes.
    pub(super) async fn stream(
        &self,
        app: &App,
        (from, to): (usize, usize),
        stream: Stream,
    ) -> anyhow::Result<JoinHandle<anyhow::Result<Tally>>> {
        let name = app.app.to_string();
        let (one, other) = (self.lab.client(from).await?, self.lab.client(to).await?);
        Ok(tokio::spawn(async move {
            let source = ticker::attach(&one, &name, As::Source).await?;
            let sink = ticker::attach(&other, &name, As::Sink).await?;
            let publish = lowloss::publish(&one, &source, stream);
            let follow = lowloss::follow(&other, &sink, |_| ());
            let (published, tally) = tokio::join!(publish, follow);
            published?;
            Ok(tally?)
        }))
    }

    /// Starts a receiver on every node except n0. Each waits for the spec to reach its node.
    pub(super) async fn follow_everywhere(&self, app: &App) -> anyhow::Result<Followers> {
        let mut followers = Followers::default();
        for node in 1..self.lab.len() {
            let client = self.lab.client(node).await?;
            followers.start(node, client, app.app.to_string());
        }
        Ok(followers)
    }

    /// Waits until all running members are attached and within the bound.
    pub(super) async fn converged_tree(&self, app: &App) -> anyhow::Result<TreeReport> {
        let (lab, members) = (&self.lab, self.lab.running().count());
        lab.converged(app, members, SLACK_MS, CONVERGE_LIMIT).await
    }
}

/// A running publisher.
#[derive(Debug)]
pub(super) struct Publishing {
    stop: Arc<AtomicBool>,
    task: JoinHandle<anyhow::Result<u64>>,
}

impl Publishing {
    /// Spawns a task that publishes until stopped.
    pub(super) fn start(source: Attachment, seed: u64, interval: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut market = Market::new(Seed::new(seed).derive("market", 0).rng());
            let enough = |_| stopped.load(Ordering::Relaxed);
            Ok(ticker::publish(&source, &mut market, interval, enough).await?)
        });
        Self { stop, task }
    }

    /// Sends the last tick, waits for all acknowledgements, and returns the number of ticks sent.
    pub(super) async fn stop(self) -> anyhow::Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await?
    }
}
