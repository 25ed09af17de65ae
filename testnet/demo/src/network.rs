//! The demo's network of nodes, and the ticker's source.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, bail};
use opus_apps::{App, AppKind, SignedApp, Spec};
use opus_core::{OverlayId, Seed};
use opus_ipc::{
    client::{Attachment, Client},
    message::{AppDeploy, As, MemberItem, MemberState},
};
use opus_lab::{Lab, LabConfig, TreeReport};
use opus_model::Stretch;
use opus_net::{Topology, TransitStub, transit_stub::Parameters};
use opus_samples::{
    lowloss::{self, Stream, Tally},
    ticker::{self, Market},
};
use tokio::{task::JoinHandle, time::Instant};

use super::{
    followers::{Followers, attach},
    store::Site,
};

/// Side length of the emulated world in milliseconds of RTT, about the width of an ocean.
const WORLD_MS: f64 = 90.0;
/// Allowance for timer granularity in an emulated RTT on a busy machine, in milliseconds.
const SLACK_MS: f64 = 4.0;

/// Slots per node. The number is small, so that applications have to compete.
const SLOTS: u32 = 2;

/// Time that the source waits for a lost sink. The default of 30 s is too long for the demo.
const HOLD: Duration = Duration::from_secs(10);

/// A lab that runs the demo's applications.
#[derive(Debug)]
pub(super) struct DemoNetwork {
    lab: Lab,
    seed: Seed,
    overlay: Option<OverlayId>,
    alpha: Stretch,
}

impl DemoNetwork {
    pub(super) fn set(nodes: usize, seed: u64) -> anyhow::Result<Self> {
        let seed = Seed::new(seed);
        let parameters = Parameters {
            world_ms: WORLD_MS,
            transit_ms: WORLD_MS / 2.0,
            stub_ms: WORLD_MS / 4.0,
            ..Parameters::default()
        };
        let network = TransitStub::new(&parameters, seed.derive("world", 0))?;
        let topology = Topology::of_transit_stub(network, nodes, seed.derive("places", 0))?;
        let mut config = LabConfig::new(topology, seed);
        config.machines.relay.complete.hold = HOLD;
        config.machines.trader.slots = SLOTS;
        let lab = Lab::start(config)?;
        let alpha = Stretch::new(f64::from(ticker::spec()?.knob_milli()) / 1e3)?;
        Ok(Self {
            lab,
            seed,
            overlay: None,
            alpha,
        })
    }

    pub(super) fn alpha(&self) -> f64 {
        self.alpha.factor()
    }

    /// Signs an application with an owner's key and deploys it through IPC on n0.
    pub(super) async fn deploy(&mut self, spec: &Spec) -> anyhow::Result<App> {
        let owner = self.seed.derive("owner", 0).bytes();
        let signed = SignedApp::sign(spec, "main", &owner)?;
        let app = signed.clone().verify("main")?;
        let client = self.client(0).await?;
        let params = AppDeploy {
            signed: signed.encode(),
            dry_run: None,
        };
        client.call(&params).await?;
        if spec.kind == AppKind::Multicast {
            self.overlay = Some(app.overlay);
        }
        Ok(app)
    }

    /// Returns the handles of all nodes.
    pub(super) fn sites(&self) -> anyhow::Result<Vec<Site>> {
        let topology = &self.lab.config().topology;
        let site = |node: usize| {
            let trip = |to: usize| {
                let trip = Duration::from_micros(topology.rtt_us(node, to));
                (self.lab.id(to), trip)
            };
            Some(Site {
                handle: self.lab.handle(node)?.clone(),
                door: self.lab.door(node)?,
                trips: Arc::new((0..self.lab.len()).map(trip).collect()),
            })
        };
        let sites: Option<Vec<Site>> = (0..self.lab.len()).map(site).collect();
        sites.context("a node stopped unexpectedly")
    }

    /// Returns the `count` nodes nearest to `node`, starting with itself.
    pub(super) fn nearest(&self, node: usize, count: usize) -> Vec<usize> {
        let topology = &self.lab.config().topology;
        let mut nodes: Vec<usize> = (0..self.lab.len()).collect();
        nodes.sort_by_key(|&other| topology.rtt_us(node, other));
        nodes.truncate(count);
        nodes
    }

    /// Returns the `count` nodes nearest to `node` that are not `spared`.
    pub(super) fn site(&self, node: usize, spared: &[usize], count: usize) -> Vec<usize> {
        let mut site = self.nearest(node, self.lab.len());
        site.retain(|node| !spared.contains(node));
        site.truncate(count);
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
        let (one, other) = (self.client(from).await?, self.client(to).await?);
        Ok(tokio::spawn(async move {
            let source = attach(&one, &name, As::Source).await?;
            let sink = attach(&other, &name, As::Sink).await?;
            let publish = lowloss::publish(&one, &source, stream);
            let follow = lowloss::follow(&other, &sink, |_| ());
            let (published, tally) = tokio::join!(publish, follow);
            published?;
            Ok(tally?)
        }))
    }

    async fn client(&self, node: usize) -> anyhow::Result<Client> {
        let io = self
            .lab
            .dial_ipc(node)
            .with_context(|| format!("n{node} is not running"))?;
        Ok(Client::over(io, "demo").await?)
    }

    pub(super) async fn attach_source(&self, app: &str) -> anyhow::Result<TickerSource> {
        let client = self.client(0).await?;
        Ok(TickerSource {
            attachment: ticker::attach(&client, app, As::Source).await?,
        })
    }

    /// Starts a receiver on every node except n0. Each waits for the spec to reach its node.
    pub(super) async fn follow_everywhere(&self, app: &str) -> anyhow::Result<Followers> {
        let mut followers = Followers::default();
        for node in 1..self.lab.len() {
            let client = self.client(node).await?;
            followers.start(node, client, app.to_owned());
        }
        Ok(followers)
    }

    /// Waits until all running members are attached and within the bound.
    pub(super) async fn converged_tree(&self, limit: Duration) -> anyhow::Result<TreeReport> {
        let overlay = self.overlay.context("nothing is deployed")?;
        let members = (0..self.lab.len())
            .filter(|&node| self.lab.is_running(node))
            .count();
        let began = Instant::now();
        loop {
            let tree = self.lab.tree(overlay, self.alpha).await;
            if let Some(tree) = tree {
                let whole = tree.members.len() == members && tree.unattached.is_empty();
                if whole && tree.violators(self.alpha, SLACK_MS).is_empty() {
                    return Ok(tree);
                }
                if began.elapsed() > limit {
                    let over = tree.violators(self.alpha, SLACK_MS);
                    let (found, lost) = (tree.members.len(), tree.unattached.len());
                    bail!(
                        "the tree did not converge: {found} of {members} members, {lost} \
                         unattached, over the bound: {over:?}"
                    );
                }
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Kills all nodes of a site at once, like a power failure.
    pub(super) async fn kill_site(&mut self, site: &[usize]) {
        for &node in site {
            self.lab.kill(node).await;
        }
    }
}

/// Returns the inner node with the most children, excluding the source and `spared`.
pub(super) fn busiest_inner(tree: &TreeReport, spared: &[usize]) -> Option<usize> {
    let children = tree.tree.children();
    let inner = (1..children.len()).filter(|&row| !children[row].is_empty());
    let inner = inner.filter(|&row| !spared.contains(&tree.members[row].node));
    let busiest = inner.max_by_key(|&row| children[row].len());
    busiest.map(|row| tree.members[row].node)
}

/// The publishing program.
#[derive(Debug)]
pub(super) struct TickerSource {
    attachment: Attachment,
}

impl TickerSource {
    /// Waits until `count` sinks have joined.
    pub(super) async fn all_joined(&self, count: usize) -> anyhow::Result<()> {
        let mut members = self.attachment.members().await?;
        let mut joined = std::collections::BTreeSet::new();
        while let Some(item) = members.next().await {
            if let MemberItem::Member {
                id,
                role: As::Sink,
                state,
                ..
            } = item?
            {
                match state {
                    MemberState::Joined => joined.insert(id),
                    MemberState::Joining | MemberState::Leaving | MemberState::Gone => {
                        joined.remove(&id)
                    }
                };
            }
            if joined.len() >= count {
                return Ok(());
            }
        }
        bail!("the node closed the membership stream")
    }

    /// Spawns a task that publishes until stopped.
    pub(super) fn publish(self, seed: u64, interval: Duration) -> Publishing {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut market = Market::new(Seed::new(seed).derive("market", 0).rng());
            let enough = |_| stopped.load(Ordering::Relaxed);
            Ok(ticker::publish(&self.attachment, &mut market, interval, enough).await?)
        });
        Publishing { stop, task }
    }
}

/// A running publisher.
#[derive(Debug)]
pub(super) struct Publishing {
    stop: Arc<AtomicBool>,
    task: JoinHandle<anyhow::Result<u64>>,
}

impl Publishing {
    /// Sends the last tick, waits for all acknowledgements, and returns the number of ticks sent.
    pub(super) async fn stop(self) -> anyhow::Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await?
    }
}
