//! A timed stream from node 0 to all other nodes of a packet lab.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use opus_apps::{AppKind, Spec};
use opus_core::Seed;
use opus_ipc::{
    client::Attachment,
    message::{As, NodeDoctor, NodeStatus, UplinkStatus},
};
use opus_lab::{Lab, LabConfig, Town, joined};
use opus_model::Matrix;
use rand::RngExt;
use tokio::time::{Instant, interval, sleep, timeout};

/// Bytes of a frame, and the time between two: 1.6 Mbit/s, as in the namespaces.
const FRAME_BYTES: usize = 4_000;
const FRAME_INTERVAL: Duration = Duration::from_millis(20);

/// Time for the last frames to arrive.
const DRAIN: Duration = Duration::from_millis(1_500);
/// Longest time until all sinks have joined.
const JOIN_MAX: Duration = Duration::from_secs(60);

/// The distance of a node from the middle of the network: a LAN, a region or a continent.
const RADII_MS: [RangeInclusive<f64>; 3] = [0.1..=0.5, 2.0..=15.0, 10.0..=50.0];

pub(crate) struct Stream {
    pub(crate) lab: Lab,
    overlay: opus_core::OverlayId,
    source: Attachment,
    /// The frames that each sink has received, and that the source has sent, in this count.
    received: Vec<Arc<AtomicU64>>,
    sent: u64,
}

/// Starts a town. The seed selects the size of its network, and draws each node's distance.
pub(crate) async fn start(town: Town, seed: u64) -> Result<Lab> {
    let radii = RADII_MS[usize::try_from(seed % 3)?].clone();
    let mut rng = Seed::new(seed).derive("distances", 0).rng();
    let radii: Vec<f64> = (0..town.nodes())
        .map(|_| rng.random_range(radii.clone()))
        .collect();
    let rtt_ms = |u, v| if u == v { 0.0 } else { radii[u] + radii[v] };

    let mut lab = Lab::start(LabConfig {
        topology: Matrix::from_fn(town.nodes(), rtt_ms)?.into(),
        ..LabConfig::packets(town, Seed::new(seed))?
    })?;
    for home in town.home_nodes() {
        lab.restart(home)?;
    }

    sleep(Duration::from_millis(rng.random_range(1_000..6_000))).await;
    Ok(lab)
}

pub(crate) const fn public(servers: usize) -> Town {
    Town { servers, homes: 0 }
}

impl Stream {
    /// Returns once all sinks have joined.
    pub(crate) async fn open(lab: Lab) -> Result<Self> {
        let app = lab
            .deploy(&Spec::new("live", AppKind::Multicast, 1)?)
            .await?;
        let source = lab.attach(0, &app, As::Source).await?;

        let mut received = Vec::new();
        for node in 1..lab.len() {
            let sink = lab.attach(node, &app, As::Sink).await?;
            let count = Arc::new(AtomicU64::new(0));
            received.push(Arc::clone(&count));
            tokio::spawn(async move {
                let mut frames = sink.frames(Some(0), 256);
                while let Some(frame) = frames.next().await {
                    count.fetch_add(frame.is_ok().into(), Relaxed);
                }
            });
        }

        let all = timeout(JOIN_MAX, joined(&source, received.len())).await;
        all.context("the sinks do not join")??;
        Ok(Self {
            lab,
            overlay: app.overlay,
            source,
            received,
            sent: 0,
        })
    }

    pub(crate) async fn send(&mut self, seconds: u32) -> Result<()> {
        self.send_at(1, seconds).await
    }

    /// Sends at `speed` times the usual rate.
    pub(crate) async fn send_at(&mut self, speed: usize, seconds: u32) -> Result<()> {
        let frame = Bytes::from_static(&[0; FRAME_BYTES]);
        let mut ticks = interval(FRAME_INTERVAL);
        ticks.tick().await;

        for _ in 0..u128::from(seconds) * 1_000 / FRAME_INTERVAL.as_millis() {
            self.source.send(vec![frame.clone(); speed], false).await?;
            self.sent += speed as u64;
            ticks.tick().await;
        }
        Ok(())
    }

    /// Sends until `holds` does, and returns the seconds that this took.
    pub(crate) async fn send_until(
        &mut self,
        what: &str,
        seconds_max: u64,
        holds: impl AsyncFn(&Self) -> Result<bool>,
    ) -> Result<u64> {
        let began = Instant::now();
        while !holds(self).await? {
            let is_in_time = began.elapsed().as_secs() < seconds_max;
            ensure!(
                is_in_time,
                "{what} takes over {seconds_max} s: {}",
                self.describe().await?
            );
            self.send(1).await?;
        }
        Ok(began.elapsed().as_secs())
    }

    /// The percentage of the frames that the worst sink has received. Begins the next count.
    pub(crate) async fn worst_sink(&mut self) -> f64 {
        sleep(DRAIN).await;
        let counts = self.received.iter().map(|count| count.swap(0, Relaxed));
        let least = counts.min().unwrap();

        100.0 * least as f64 / std::mem::take(&mut self.sent) as f64
    }

    /// Continues for `seconds`, in which each sink must receive 99 % of the frames.
    pub(crate) async fn ensure_delivery(&mut self, seconds: u32) -> Result<()> {
        self.worst_sink().await;
        self.send(seconds).await?;

        let percent = self.worst_sink().await;
        ensure!(
            percent >= 99.0,
            "a sink got {percent:.1} %: {}",
            self.describe().await?
        );
        Ok(())
    }

    pub(crate) async fn children(&self, node: usize) -> Result<Vec<usize>> {
        let (overlay, handle) = (self.overlay, self.lab.handle(node).unwrap());
        let edges = handle.ask(move |core| Some(core.site().edges(overlay)?.1.to_vec()));
        let children = edges.await?.unwrap_or_default().into_iter();

        Ok(children.filter_map(|id| self.lab.index_of(id)).collect())
    }

    pub(crate) async fn uplink(&self, node: usize) -> Result<UplinkStatus> {
        let status = self.lab.client(node).await?.call(&NodeStatus {}).await?;
        status.uplink.context("the status has no uplink")
    }

    /// Whether `node` has measured its line to within a fifth of `kbit_per_s`.
    pub(crate) async fn has_measured(&self, node: usize, kbit_per_s: u64) -> Result<bool> {
        let uplink = self.uplink(node).await?;
        let error = uplink.bits_per_s.abs_diff(1_000 * kbit_per_s);

        Ok(uplink.state == "measured" && error <= 200 * kbit_per_s)
    }

    /// Whether the check `name` of `doctor` fails at `node`.
    pub(crate) async fn fails(&self, node: usize, name: &str) -> Result<bool> {
        let checks = self.lab.client(node).await?.call(&NodeDoctor {}).await?;
        Ok(checks.iter().any(|check| check.name == name && !check.ok))
    }

    /// The children and the line of each node.
    pub(crate) async fn describe(&self) -> Result<String> {
        let mut nodes = Vec::new();
        for node in 0..self.lab.len() {
            let (children, uplink) = (self.children(node).await?, self.uplink(node).await?);
            let kbit_per_s = uplink.bits_per_s / 1_000;
            nodes.push(format!(
                "n{node} {children:?} {} {kbit_per_s}",
                uplink.state
            ));
        }
        Ok(nodes.join(", "))
    }
}
