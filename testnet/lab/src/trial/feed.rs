//! A complete feed from the first home to all others.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use opus_apps::{App, AppKind, Spec};
use opus_ipc::{client::Attachment, message::As};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::{Misses, TownTrial};
use crate::programs::track_joined;

/// Longest time for each of the steps: attaching, joining and delivery.
const STEP_MAX: Duration = Duration::from_secs(120);
/// Length of the feed.
const FRAMES: usize = 100;

/// The durations of a feed, in seconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct FeedTimes {
    /// From the deployment until the source reports all receivers as joined.
    pub joined_s: f64,
    /// From then until all receivers have all frames.
    pub delivered_s: f64,
}

impl TownTrial {
    /// Attaches all receivers at once, sends the feed when they have joined, and verifies it.
    pub async fn feed(&self) -> anyhow::Result<FeedTimes> {
        let began = Instant::now();
        let mut spec = Spec::new("feed", AppKind::Multicast, 1)?;
        spec.sla.reliability = 1.0;
        let home = self.town.home_nodes().start;
        let app = self.lab.deploy_at(home, &spec).await?;
        let source = self.attach(home, &app, As::Source).await?;

        let sinks = self
            .receivers()
            .map(|node| self.attach(node, &app, As::Sink));
        let sinks = self
            .require_all(self.receivers(), join_all(sinks).await)
            .await?;
        self.wait_until_joined(&source).await?;
        let joined_at = Instant::now();

        let received = join_all(sinks.iter().map(receive));
        let (sent, received) = tokio::join!(timeout(STEP_MAX, send(&source)), received);
        let delivered_s = joined_at.elapsed().as_secs_f64();
        if let Ok(Err(error)) = sent {
            return Err(error.context("the source cannot send"));
        }
        self.require_all(self.receivers(), received).await?;

        Ok(FeedTimes {
            joined_s: (joined_at - began).as_secs_f64(),
            delivered_s,
        })
    }

    fn receivers(&self) -> impl Iterator<Item = usize> {
        self.town.home_nodes().skip(1)
    }

    async fn attach(&self, node: usize, app: &App, role: As) -> anyhow::Result<Attachment> {
        let attached = timeout(STEP_MAX, self.lab.attach(node, app, role)).await;
        attached.with_context(|| format!("not attached as {role:?}"))?
    }

    async fn wait_until_joined(&self, source: &Attachment) -> anyhow::Result<()> {
        let mut joined = BTreeSet::new();
        let all = track_joined(source, self.receivers().count(), &mut joined);
        if let Ok(result) = timeout(STEP_MAX, all).await {
            return result;
        }

        let absent = self
            .receivers()
            .filter(|&node| !joined.contains(&self.lab.id(node)));
        let misses: Misses = absent.map(|node| (node, "not joined".to_owned())).collect();
        let diagnosis = self.diagnose(misses).await;
        bail!("{} joined within {STEP_MAX:?}; {diagnosis}", joined.len())
    }
}

async fn send(source: &Attachment) -> anyhow::Result<()> {
    for number in 0..FRAMES {
        source
            .send(vec![line(number)], number + 1 == FRAMES)
            .await?;
    }
    Ok(())
}

async fn receive(sink: &Attachment) -> anyhow::Result<()> {
    let deadline = Instant::now() + STEP_MAX;
    let mut frames = sink.frames(Some(0), 256);
    for number in 0..FRAMES {
        let next = tokio::time::timeout_at(deadline, frames.next()).await;
        let lacking = || format!("received {number} of {FRAMES} frames");
        let frame = next.ok().flatten().with_context(lacking)??;
        ensure!(
            frame.data == line(number),
            "frame {number} is {:?}",
            frame.data
        );
    }
    Ok(())
}

fn line(number: usize) -> Bytes {
    format!("line {number} of the town's feed\n").into()
}
