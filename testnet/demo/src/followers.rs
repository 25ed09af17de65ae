//! The demo's ticker receivers and their results.

use std::time::Duration;

use opus_ipc::{client::Client, message::As};
use opus_samples::ticker::{self, Followed};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

/// Time that receivers get to finish after the last tick is acknowledged.
const END_LIMIT: Duration = Duration::from_secs(10);

/// The result of one receiver.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) node: usize,
    pub(crate) followed: Followed,
    /// The error that stopped the receiver early, if any.
    pub(crate) error: Option<String>,
    /// End time and length of each gap longer than a few ticks.
    silences: Vec<(Instant, Duration)>,
}

impl Outcome {
    /// Returns whether all `sent` ticks arrived exactly once and in order.
    pub(crate) fn is_whole(&self, sent: u64) -> bool {
        self.error.is_none()
            && self.followed.is_whole()
            && self.followed.first == Some(0)
            && self.followed.ticks == sent
    }

    /// Describes how the ticks differ from the `sent` ones, unless they are whole.
    pub(crate) fn defect(&self, sent: u64) -> Option<String> {
        if self.is_whole(sent) {
            return None;
        }

        let (node, followed) = (self.node, &self.followed);
        Some(match &self.error {
            Some(error) => format!("the ticker stopped at n{node}: {error}"),
            None => format!(
                "n{node} received {} of {sent} ticks, with {} duplicates",
                followed.ticks, followed.duplicates
            ),
        })
    }

    /// Returns the longest gap that ended after `at`.
    pub(crate) fn silence_after(&self, at: Instant) -> Duration {
        let later = self.silences.iter().filter(|(ended, _)| *ended >= at);
        later.map(|(_, length)| *length).max().unwrap_or_default()
    }
}

/// All receivers.
#[derive(Debug, Default)]
pub(super) struct Followers(Vec<(usize, JoinHandle<Outcome>)>);

impl Followers {
    pub(super) fn start(&mut self, node: usize, client: Client, app: String) {
        self.0.push((node, tokio::spawn(follow(node, client, app))));
    }

    /// Collects the results of all receivers except those on `lost` nodes.
    pub(super) async fn outcomes(self, lost: &[usize]) -> anyhow::Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        for (node, task) in self.0 {
            if lost.contains(&node) {
                task.abort();
                continue;
            }
            let outcome = timeout(END_LIMIT, task).await;
            outcomes.push(
                outcome.map_err(|_| anyhow::anyhow!("n{node} did not receive the last tick"))??,
            );
        }
        Ok(outcomes)
    }
}

async fn follow(node: usize, client: Client, app: String) -> Outcome {
    /// Shorter gaps are the ticker's normal pacing.
    const SILENCE_MIN: Duration = Duration::from_millis(10);
    let mut silences = Vec::new();
    let mut last: Option<Instant> = None;
    let followed = async {
        let attachment = ticker::attach(&client, &app, As::Sink).await?;
        ticker::follow(&attachment, |_, _| {
            let now = Instant::now();
            if let Some(before) = last
                .replace(now)
                .filter(|before| now - *before >= SILENCE_MIN)
            {
                silences.push((now, now - before));
            }
        })
        .await
    };
    let result = followed.await;
    let error = result.as_ref().err().map(ToString::to_string);
    Outcome {
        node,
        followed: result.unwrap_or_default(),
        error,
        silences,
    }
}
