//! Datagram pings: rate limits for incoming ones, and backoff for outgoing ones.

use std::time::Duration;

use opus_core::{Bucket, FlatMap, NodeId, Time};

use crate::{Config, config};

/// Maximum coordinate updates from one tracked sender; as many as one measurement causes.
const STEPS_MAX: u8 = 2;

/// Rate per second and burst of coordinate updates from all senders together. Identities are free,
/// so a per-sender limit is not enough.
const STEPS: (u32, u32) = (1, 32);

/// Idle time after which a sender is dropped; the same as for an unused connection.
const SENDER_IDLE: Duration = Duration::from_secs(60);

/// Consecutive peers reachable only by dial after which datagrams count as blocked locally.
const FAILURES_MAX: u8 = 4;

/// Rate limits for datagram pings. Excess pings are dropped without a penalty, because anyone can
/// replay another node's datagram.
#[derive(Clone, Debug)]
pub(crate) struct DatagramSenders {
    /// At most `DatagramConfig::senders_max`. Overflow: the least recently seen is dropped.
    by_peer: FlatMap<NodeId, DatagramSender>,
    /// No sender is idle before this time, so most sweeps need not read the table.
    sweep_at: Time,
    /// Rate limit for replies to all senders together.
    replies: Bucket,
    /// Rate limit for coordinate updates from all senders together.
    steps: Bucket,
}

#[derive(Clone, Debug)]
struct DatagramSender {
    replies: Bucket,
    steps: u8,
    seen_at: Time,
}

impl DatagramSenders {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            by_peer: FlatMap::new(),
            sweep_at: Time::ZERO,
            replies: Bucket::new(config.datagram.replies_per_s, config.datagram.replies_burst),
            steps: Bucket::new(STEPS.0, STEPS.1),
        }
    }

    /// Takes one token from the limit of `peer` and one from the shared limit.
    pub(crate) fn admit(&mut self, config: &Config, now: Time, peer: NodeId) -> bool {
        if !self.by_peer.contains_key(&peer) {
            self.sweep(now);
            if self.by_peer.len() >= config.datagram.senders_max.max(1) {
                let oldest = self.by_peer.iter().min_by_key(|(_, known)| known.seen_at);
                if let Some((&oldest, _)) = oldest {
                    self.by_peer.remove(&oldest);
                }
            }
        }
        let sender = self.by_peer.get_or_insert_with(peer, || DatagramSender {
            replies: Bucket::new(config::REPLIES_PER_S, config.replies_burst),
            steps: 0,
            seen_at: now,
        });
        sender.seen_at = now;
        sender.replies.take(now) && self.replies.take(now)
    }

    /// Whether another unverified round-trip time from `peer` may update the coordinate.
    pub(crate) fn may_step(&mut self, now: Time, peer: NodeId) -> bool {
        let sender = self.by_peer.get_mut(&peer);
        sender.is_some_and(|sender| {
            let may = sender.steps < STEPS_MAX && self.steps.take(now);
            sender.steps += u8::from(may);
            may
        })
    }

    /// Drops idle senders.
    pub(crate) fn sweep(&mut self, now: Time) {
        if now < self.sweep_at {
            return;
        }
        self.by_peer
            .retain(|_, known| now.since(known.seen_at) < SENDER_IDLE);
        let oldest = self.by_peer.values().map(|known| known.seen_at).min();
        self.sweep_at = oldest.unwrap_or(now) + SENDER_IDLE;
    }

    pub(crate) fn prefetch(&self) {
        self.by_peer.prefetch();
    }
}

/// Suspends outgoing datagram pings when the local network appears to block them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatagramBackoff {
    /// Consecutive peers that ignored datagrams but accepted a dial.
    failures: u8,
    /// End of the current suspension.
    suspended_until: Time,
}

impl DatagramBackoff {
    /// Whether datagram pings are currently allowed.
    pub(crate) fn is_allowed(&self, now: Time) -> bool {
        now >= self.suspended_until
    }

    /// Resets the backoff after a datagram pong.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records a peer that was reachable only by dial. After a suspension, one more failure starts
    /// the next.
    pub(crate) fn on_failure(&mut self, now: Time, suspension: Duration) {
        self.failures = self.failures.saturating_add(1).min(FAILURES_MAX);
        if self.failures == FAILURES_MAX {
            self.suspended_until = now + suspension;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_share_a_limit_and_the_table_is_bounded() {
        let config = Config {
            replies_burst: 3,
            datagram: crate::DatagramConfig {
                senders_max: 2,
                replies_per_s: 1,
                replies_burst: 5,
                ..Default::default()
            },
            ..Config::default()
        };
        let [a, b, c] = [1, 2, 3].map(NodeId::from_index);
        let mut senders = DatagramSenders::new(&config);
        let mut admitted = |peer| {
            let requests = (0..9).filter(|_| senders.admit(&config, Time(5), peer));
            (requests.count(), senders.by_peer.len())
        };
        assert_eq!(admitted(a), (3, 1), "per-sender limit");
        assert_eq!(admitted(b), (2, 2), "shared limit");
        assert_eq!(admitted(c), (0, 2));
        senders.sweep(Time(5) + SENDER_IDLE);
        assert!(senders.by_peer.is_empty());
    }

    #[test]
    fn consecutive_failures_suspend_datagrams_temporarily() {
        let suspension = Duration::from_secs(100);
        let mut backoff = DatagramBackoff::default();
        for _ in 1..FAILURES_MAX {
            backoff.on_failure(Time::ZERO, suspension);
            assert!(backoff.is_allowed(Time::ZERO));
        }
        backoff.on_failure(Time::ZERO, suspension);
        assert!(
            !backoff.is_allowed(Time::from_secs(99)) && backoff.is_allowed(Time::from_secs(100))
        );
        backoff.on_failure(Time::from_secs(100), suspension);
        assert!(!backoff.is_allowed(Time::from_secs(199)));
        backoff.reset();
        backoff.on_failure(Time::from_secs(200), suspension);
        assert!(backoff.is_allowed(Time::from_secs(200)));
    }
}
