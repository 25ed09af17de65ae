//! Decides when to dial a peer that stores, direct messages, plans or reports need.
//!
//! They all use the best connection, and only say that they need it. A node has one [`PeerPath`]
//! for each such peer. Sessions also weigh loss and delay for each lane, which is `paths.rs`.

use std::time::Duration;

use opus_core::Time;

use crate::{
    connection::Carrier,
    path_age::{PathAge, Via},
    paths::{GRACE, SILENCE},
};

/// After this time without a path, the search only repeats at an interval. A peer that returns
/// dials too.
const EAGER_TIME: Duration = Duration::from_secs(60);
const LAZY_INTERVAL: Duration = Duration::from_secs(10);

/// The path to one peer.
#[derive(Debug)]
pub struct PeerPath {
    age: PathAge,
    polled_at: Time,
    search_at: Time,
    silent_until: Time,
    check_at: Time,
}

/// A request to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerAction {
    /// Close the connections to the peer that do not answer a ping.
    Check,
    /// Become reachable through nearby circuit relays for a while. Repeats.
    Reserve,
    /// Dial the peer by all means. Repeats, so the driver limits the rate.
    Search,
    /// Dial the peer directly, and repeat the hole punching.
    Punch,
}

impl PeerPath {
    /// The driver first dials the known addresses, which gets a moment before any search.
    pub fn new(now: Time) -> Self {
        Self {
            age: PathAge::waiting_since(now),
            polled_at: now,
            search_at: now + GRACE,
            silent_until: Time::ZERO,
            check_at: Time::ZERO,
        }
    }

    /// Records that the direct connections bring no replies. Repeat it each second.
    pub fn on_silence(&mut self, now: Time) {
        if std::mem::replace(&mut self.silent_until, now + 2 * GRACE) <= now {
            self.search_at = now;
        }
    }

    /// Decides from the `carriers` of the peer's connections. Each user calls it about once a
    /// second or more, unless it has a direct connection that works.
    pub fn poll(&mut self, now: Time, carriers: &[Carrier]) -> Vec<PeerAction> {
        self.polled_at = now;
        let is_silent = now < self.silent_until;
        let has_direct = carriers.iter().any(|&it| it != Carrier::Circuit);
        let via = if has_direct && !is_silent {
            Via::Direct
        } else if carriers.contains(&Carrier::Circuit) {
            Via::Relay
        } else {
            Via::Waiting
        };
        self.age.set(now, via);

        // A circuit is checked rarely, because a short stall would cost the only path.
        let punches = via == Via::Relay && self.age.poll_improvement(now);
        let mut actions = Vec::new();
        if is_silent && (has_direct || punches) && now >= self.check_at {
            self.check_at = now + SILENCE;
            actions.push(PeerAction::Check);
        }

        match via {
            Via::Waiting if now >= self.search_at => {
                if now.since(self.age.since()) >= EAGER_TIME {
                    self.search_at = now + LAZY_INTERVAL;
                }
                actions.extend(is_silent.then_some(PeerAction::Reserve));
                actions.push(PeerAction::Search);
            }
            Via::Waiting => {}
            Via::Direct | Via::Relay => self.search_at = now,
        }

        actions.extend(punches.then_some(PeerAction::Punch));
        actions
    }

    /// Whether nobody has needed the peer lately, so that the driver can drop this.
    pub fn is_unused(&self, now: Time) -> bool {
        now.since(self.polled_at) >= LAZY_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds up to `end` in which the path asks for `action`.
    fn seconds_of(
        action: PeerAction,
        end: u64,
        is_silent: bool,
        carriers: impl Fn(u64) -> Vec<Carrier>,
    ) -> Vec<u64> {
        let mut path = PeerPath::new(Time::ZERO);
        let asks = |&second: &u64| {
            let now = Time::from_secs(second);
            if is_silent {
                path.on_silence(now);
            }
            path.poll(now, &carriers(second)).contains(&action)
        };

        (0..=end).filter(asks).collect()
    }

    #[test]
    fn search_follows_the_first_dial_and_slows_after_a_minute() {
        let expected: Vec<u64> = (1..=60).chain([70, 80]).collect();

        for is_silent in [false, true] {
            let searches = seconds_of(PeerAction::Search, 85, is_silent, |_| vec![]);
            // A silent peer has had its first dial.
            assert_eq!(searches[usize::from(is_silent)..], expected);
        }
    }

    #[test]
    fn lost_connection_is_sought_at_once_even_after_a_long_outage() {
        let searches = seconds_of(PeerAction::Search, 74, false, |second| match second {
            72 => vec![Carrier::Quic],
            _ => vec![],
        });

        assert!(searches.ends_with(&[70, 73, 74]), "{searches:?}");
    }

    #[test]
    fn circuit_is_left_by_ever_rarer_punches() {
        let punches = seconds_of(PeerAction::Punch, 150, false, |_| vec![Carrier::Circuit]);
        assert_eq!(punches, [15, 30, 45, 60, 75, 94, 118, 148]);

        let both = |_| vec![Carrier::Tcp, Carrier::Circuit];
        assert_eq!(seconds_of(PeerAction::Punch, 150, false, both), [0; 0]);
    }

    #[test]
    fn silent_connection_is_checked_and_bypassed() {
        let carriers = |second| match second {
            0..2 => vec![Carrier::Quic],
            2..5 => vec![Carrier::Quic, Carrier::Circuit],
            _ => vec![Carrier::Circuit],
        };
        let seconds = |action| seconds_of(action, 20, true, carriers);

        assert_eq!(seconds(PeerAction::Check), [0, 4, 17]);
        assert_eq!(seconds(PeerAction::Reserve), [0, 1]);
        assert_eq!(seconds(PeerAction::Search), [0, 1]);
    }
}
