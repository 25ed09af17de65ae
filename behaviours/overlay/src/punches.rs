//! The pace of hole punches. Measuring an unconnected member behind a router costs a circuit at
//! its relay and two handshakes, and some pairs of routers never let a punch pass.
//!
//! Each attempt takes credit, which returns with time. A success gives most of it back, so a node
//! behind a strict router soon stops trying. An attempt counts as failed until the peer connects.

use std::time::Duration;

use opus_core::{Backoff, BoundedMap, Contact, NodeId, OverlayId, Time};

/// Time in which the credit for a failed punch returns.
const FAILURE_COST: Duration = Duration::from_secs(120);
/// The same for a successful one.
const SUCCESS_COST: Duration = Duration::from_secs(30);
/// Credit for two punches at once.
const CREDIT_MAX: Duration = FAILURE_COST.saturating_mul(2);
/// Interval between the punches of a member without a parent, once the credit is used up. It
/// doubles while they fail, because a crowd of orphans would otherwise keep its relay overloaded.
const SEARCH_INTERVAL: Backoff = Backoff::from_secs(3, 12);
/// Pause between two attempts at one peer.
const RETRY: Backoff = Backoff::from_secs(15, 1_920);
/// Maximum remembered peers. Overflow: the one with the earliest retry is forgotten.
const PEERS_MAX: usize = 512;

/// The purpose of a punch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PunchPurpose {
    /// The peer may be a better neighbour.
    Explore,
    /// The same, but one of the two routers changes ports. The attempt waits for the full credit.
    LongShot,
    /// The member needs a new parent.
    Search,
}

/// The credit and the failed attempts of one node, for all its overlays.
#[derive(Debug)]
pub(crate) struct Punches {
    /// When all credit will have returned.
    repaid_at: Time,
    next_search_at: Time,
    search_interval: Duration,
    attempts: BoundedMap<NodeId, PunchAttempt>,
}

/// The last attempt at a peer that has not connected since.
#[derive(Debug)]
pub(crate) struct PunchAttempt {
    pub(crate) overlay: OverlayId,
    pub(crate) contact: Contact,
    earlier_failures: u32,
    retry_at: Time,
}

impl Punches {
    pub(crate) fn new() -> Self {
        Self {
            repaid_at: Time::ZERO,
            next_search_at: Time::ZERO,
            search_interval: SEARCH_INTERVAL.min,
            attempts: BoundedMap::new(PEERS_MAX),
        }
    }

    /// Records an attempt at `contact`, or returns `false` if it must wait.
    pub(crate) fn begin(
        &mut self,
        now: Time,
        overlay: OverlayId,
        contact: &Contact,
        purpose: PunchPurpose,
    ) -> bool {
        let last = self.attempts.get(&contact.id);
        if last.is_some_and(|attempt| now < attempt.retry_at) {
            return false;
        }
        let earlier_failures = last.map_or(0, |attempt| attempt.earlier_failures.saturating_add(1));

        let debt = self.repaid_at.since(now) + FAILURE_COST;
        let credit = if purpose == PunchPurpose::LongShot {
            FAILURE_COST
        } else {
            CREDIT_MAX
        };
        if debt <= credit {
            self.repaid_at = now + debt;
            self.search_interval = SEARCH_INTERVAL.min;
        } else if purpose != PunchPurpose::Search || now < self.next_search_at {
            return false;
        } else {
            self.search_interval = SEARCH_INTERVAL.after(self.search_interval);
        }
        self.next_search_at = now + self.search_interval;

        self.remember(PunchAttempt {
            overlay,
            contact: contact.clone(),
            earlier_failures,
            retry_at: now + RETRY.nth(earlier_failures),
        });
        true
    }

    /// Returns the attempt that a direct connection to `peer` concludes, if any.
    pub(crate) fn on_connected(&mut self, now: Time, peer: NodeId) -> Option<PunchAttempt> {
        let attempt = self.attempts.remove(&peer)?;
        let debt = self.repaid_at.since(now) + SUCCESS_COST;
        self.repaid_at = now + debt.saturating_sub(FAILURE_COST);
        self.search_interval = SEARCH_INTERVAL.min;
        self.next_search_at = self.next_search_at.min(now + SEARCH_INTERVAL.min);
        Some(attempt)
    }

    fn remember(&mut self, attempt: PunchAttempt) {
        if self.attempts.is_full()
            && let Some((&peer, _)) = self.attempts.iter().min_by_key(|(_, known)| known.retry_at)
        {
            self.attempts.remove(&peer);
        }

        self.attempts
            .insert(attempt.contact.id, attempt)
            .expect("an entry is free");
    }
}

#[cfg(test)]
mod tests {
    use super::{
        PunchPurpose::{Explore, LongShot, Search},
        *,
    };

    fn begin(punches: &mut Punches, second: u64, peer: u8, purpose: PunchPurpose) -> bool {
        let now = Time::ZERO + Duration::from_secs(second);
        punches.begin(
            now,
            OverlayId(1),
            &Contact::bare(NodeId([peer; 32])),
            purpose,
        )
    }

    #[test]
    fn strict_router_explores_once_in_two_minutes() {
        let mut punches = Punches::new();

        let begun: Vec<u8> = (0..250)
            .filter(|&step| begin(&mut punches, step.into(), step, LongShot))
            .collect();

        assert_eq!(begun, [0, 120, 240]);
    }

    #[test]
    fn successes_leave_credit_for_a_group() {
        let mut punches = Punches::new();

        for peer in 0..5 {
            assert!(begin(&mut punches, 0, peer, Explore));
            assert!(
                punches
                    .on_connected(Time::ZERO, NodeId([peer; 32]))
                    .is_some()
            );
        }
    }

    #[test]
    fn search_backs_off_without_credit() {
        let mut punches = Punches::new();

        let begun: Vec<u8> = (0..40)
            .filter(|&step| begin(&mut punches, step.into(), step, Search))
            .collect();

        assert_eq!(begun, [0, 1, 4, 10, 22, 34]);
    }

    #[test]
    fn pause_doubles_with_each_failure_at_a_peer() {
        let mut punches = Punches::new();

        let begun: Vec<u64> = (0..300)
            .filter(|&second| begin(&mut punches, second, 1, Search))
            .collect();

        assert_eq!(begun, [0, 15, 45, 105, 225]);
    }
}
