//! Queued and running measurements, with their rate limit.

use std::collections::{BTreeSet, VecDeque};

use opus_core::{Bucket, FlatMap, NodeId, Time};

use crate::{Config, Refusal, config};

/// One measurement of one peer.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    /// Ids of the waiting commands. Overflow: the command is refused.
    pub(crate) waiters: Vec<u64>,
    pub(crate) phase: Phase,
    /// Counted round trips still needed.
    pub(crate) pings_left: u8,
    /// Failures that may still be retried.
    pub(crate) retries_left: u8,
    /// Whether any ping of this measurement was answered.
    pub(crate) answered: bool,
    /// Whether datagrams were tried first and all went unanswered.
    pub(crate) datagrams_failed: bool,
}

/// Progress of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waiting for the rate limit.
    Queued,
    /// Waiting for a datagram pong.
    Datagram(Flight),
    /// Waiting for a connection.
    Dialling,
    /// Waiting for a pong over the connection.
    Pinging(Flight),
}

/// An outstanding ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flight {
    pub(crate) nonce: u64,
    pub(crate) sent_at: Time,
}

/// All measurements.
#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    /// At most `MeasureConfig::jobs_max`. Overflow: the command is refused.
    by_peer: FlatMap<NodeId, Job>,
    /// Peers of the queued measurements, oldest first.
    queue: VecDeque<NodeId>,
    budget: Bucket,
}

impl Jobs {
    /// Creates an empty set with a full token bucket.
    pub(crate) fn new() -> Self {
        Self {
            by_peer: FlatMap::new(),
            queue: VecDeque::new(),
            budget: Bucket::new(config::MEASUREMENTS_PER_S, config::MEASUREMENTS_BURST),
        }
    }

    /// Registers command `id` for each of `targets`. Joins existing measurements and queues the
    /// rest.
    ///
    /// Errors: [`Refusal::Busy`]. State is unchanged.
    pub(crate) fn request(
        &mut self,
        config: &Config,
        id: u64,
        targets: &BTreeSet<NodeId>,
    ) -> Result<(), Refusal> {
        let joined = targets.iter().filter_map(|peer| self.by_peer.get(peer));
        let crowded = joined
            .clone()
            .any(|job| job.waiters.len() >= config.measure.waiters_max);
        let fresh = targets.len() - joined.count();
        if crowded || self.by_peer.len() + fresh > config.measure.jobs_max {
            return Err(Refusal::Busy);
        }
        for &peer in targets {
            let queue = &mut self.queue;
            let job = self.by_peer.get_or_insert_with(peer, || {
                queue.push_back(peer);
                Job {
                    waiters: Vec::new(),
                    phase: Phase::Queued,
                    pings_left: config.measure.pings.max(1),
                    retries_left: config::RETRIES,
                    answered: false,
                    datagrams_failed: false,
                }
            });
            job.waiters.push(id);
        }
        Ok(())
    }

    /// Takes the next queued peer if the rate limit allows.
    pub(crate) fn start_next(&mut self, now: Time) -> Option<NodeId> {
        if self.queue.is_empty() || !self.budget.take(now) {
            return None;
        }
        self.queue.pop_front()
    }

    /// When the rate limit admits the next queued measurement.
    pub(crate) fn next_start(&self, now: Time) -> Option<Time> {
        (!self.queue.is_empty()).then(|| self.budget.next(now))
    }

    /// The measurement of `peer`.
    pub(crate) fn get_mut(&mut self, peer: NodeId) -> Option<&mut Job> {
        self.by_peer.get_mut(&peer)
    }

    /// Removes the measurement of `peer`, which must have started.
    pub(crate) fn finish(&mut self, peer: NodeId) -> Option<Job> {
        let job = self.by_peer.remove(&peer)?;
        debug_assert!(
            job.phase != Phase::Queued,
            "a queued measurement cannot finish"
        );
        if self.by_peer.is_empty() {
            // Free the queue's memory, because it is usually empty.
            self.queue = VecDeque::new();
        }
        Some(job)
    }

    /// Whether a measurement of `peer` has requested its connection.
    pub(crate) fn needs_connection(&self, peer: NodeId) -> bool {
        let job = self.by_peer.get(&peer);
        job.is_some_and(|job| matches!(job.phase, Phase::Dialling | Phase::Pinging(_)))
    }

    pub(crate) fn prefetch(&self) {
        self.by_peer.prefetch();
    }
}
