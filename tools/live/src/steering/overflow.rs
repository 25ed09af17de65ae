//! Finds another relay for the new viewers of a full one.
//!
//! A status from two seconds ago is useless in a flash crowd: two full relays would send a viewer
//! back and forth. A redirect therefore needs a status that was requested after the viewer arrived.
//! Waiting viewers share one round of requests.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::{
    sync::Mutex,
    time::{Duration, Instant, sleep_until},
};

use crate::{
    load::FULL,
    peers::{Peer, RelayStatus},
};

/// Minimum time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Relays that one round asks.
const ASKED_MAX: usize = 4;

/// The latest round of status requests.
#[derive(Debug, Default)]
pub(crate) struct Overflow(Mutex<Round>);

#[derive(Debug, Default)]
struct Round {
    started: Option<Instant>,
    /// The answers by URL. Their loads include the viewers sent there since.
    answers: BTreeMap<String, RelayStatus>,
}

impl Overflow {
    /// Returns the base URL of the candidate with the lowest load, or `None` if all are full. The
    /// viewer takes `rate` bit/s there. `read` requests a status, within a bounded time.
    pub(crate) async fn target<F: Future<Output = Option<RelayStatus>>>(
        &self,
        mut candidates: Vec<Peer>,
        rate: u64,
        read: impl Fn(Peer) -> F,
    ) -> Option<String> {
        if candidates.is_empty() {
            return None;
        }
        let arrived = Instant::now();
        let mut round = self.0.lock().await;
        if round.started.is_none_or(|at| at < arrived) {
            sleep_until(round.started.map_or(arrived, |at| at + ROUND_INTERVAL)).await;
            candidates.sort_by(|a, b| round.expected_load(a).total_cmp(&round.expected_load(b)));
            let started = Some(Instant::now());
            let asked = &candidates[..candidates.len().min(ASKED_MAX)];
            let reads: Vec<_> = asked.iter().cloned().map(read).collect();
            let statuses = asked.iter().zip(join_all(reads).await);
            let answers = statuses.map(|(peer, it)| (peer.url.clone(), it.unwrap_or_default()));
            let answers = answers.collect();
            *round = Round { started, answers };
        }
        let open = round.answers.iter_mut().filter(|(url, status)| {
            status.is_serving()
                && status.load <= FULL
                && candidates.iter().any(|it| it.url == **url)
        });
        let (url, status) = open.min_by(|(_, a), (_, b)| a.load.total_cmp(&b.load))?;
        status.load += rate as f64 / status.up.max(1) as f64;
        Some(url.clone())
    }
}

impl Round {
    fn expected_load(&self, peer: &Peer) -> f64 {
        match self.answers.get(&peer.url) {
            Some(status) if status.is_serving() => status.load,
            Some(_) => f64::INFINITY,
            None => peer.status.load,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;
    use crate::peers::tests::peer;

    #[tokio::test(start_paused = true)]
    async fn burst_fills_only_the_room_that_relays_confirm() {
        let stale = ["http://half", "http://full", "http://dead"].map(|url| peer(url, 0.0));
        let (overflow, reads) = (Overflow::default(), AtomicUsize::new(0));
        let read = async |Peer { base, .. }| {
            reads.fetch_add(1, Relaxed);
            tokio::time::sleep(Duration::from_millis(20)).await;
            let load = if base == "http://half" { 0.5 } else { 1.0 };
            (base != "http://dead").then(|| (*peer(&base, load).status).clone())
        };
        let burst = (0..60).map(|_| overflow.target(stale.to_vec(), 1_000_000, read));
        let targets: Vec<_> = join_all(burst).await.into_iter().flatten().collect();
        assert_eq!(targets, ["http://half"; 2]);
        assert_eq!(reads.load(Relaxed), 3);
    }
}
