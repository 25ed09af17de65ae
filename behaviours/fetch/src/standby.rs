//! Decides when the process of a hosted application stops.
//!
//! A process with a lease keeps running. Those without one share a bounded number of *places*, and
//! yield them to applications that wait.

use std::time::Duration;

use opus_core::Time;

/// Two places let one component call another, even at a node without slots.
const PLACES_MIN: u64 = 2;

/// The decisions about one running process.
#[derive(Debug)]
pub struct Standby {
    requests: u64,
    used_at: Time,
    /// When it last had a lease, unless it has taken a place since.
    leased_at: Option<Time>,
}

/// The inputs of one decision about a process without a lease.
#[derive(Clone, Copy, Debug)]
pub struct StandbyFacts {
    /// The total number of its requests.
    pub requests: u64,
    /// Whether it has clients.
    pub is_busy: bool,
    /// Whether another application waits for a place.
    pub is_place_wanted: bool,
}

/// The reason why a process must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyStop {
    /// Its persistent connections close, so their clients move to the leased replicas.
    LeaseEnded,
    /// It has had no request for [`Standby::IDLE_MAX`].
    Idle,
    /// Another application needs its place.
    Displaced,
}

impl Standby {
    /// Interval between two decisions. The process reports equally often.
    pub const INTERVAL: Duration = Duration::from_millis(250);
    /// Time without requests after which a process without a lease stops.
    pub const IDLE_MAX: Duration = Duration::from_secs(15);
    /// Time in which a process may finish its requests after its lease.
    pub const DRAIN_MAX: Duration = Duration::from_secs(60);

    /// The state of a process that starts `now`.
    pub const fn new(now: Time) -> Self {
        Self {
            requests: 0,
            used_at: now,
            leased_at: None,
        }
    }

    /// The places of a node that lends `slots`, and has the memory for `slots_in_memory`.
    pub fn places(slots: u32, slots_in_memory: u64) -> u64 {
        u64::from(slots).min(slots_in_memory).max(PLACES_MIN)
    }

    /// Replaces [`Self::poll`] while the process has a lease, and so needs no place.
    pub const fn on_leased(&mut self, now: Time) {
        self.leased_at = Some(now);
    }

    /// Decides whether the process stops. `take_place` returns whether a place was free.
    pub fn poll(
        &mut self,
        now: Time,
        facts: StandbyFacts,
        take_place: impl FnOnce() -> bool,
    ) -> Option<StandbyStop> {
        if facts.requests != self.requests || facts.is_busy {
            self.used_at = now;
        }
        self.requests = facts.requests;

        if let Some(leased_at) = self.leased_at {
            let is_overdue = now - leased_at > Self::DRAIN_MAX;
            if is_overdue && take_place() {
                // A long download continues in a free place.
                self.leased_at = None;
            } else if is_overdue || !facts.is_busy {
                return Some(StandbyStop::LeaseEnded);
            }
        }

        let unused = now - self.used_at;
        if unused > Self::IDLE_MAX {
            return Some(StandbyStop::Idle);
        }

        let has_had_turn = facts.requests > 0 || unused > Self::INTERVAL * 2;
        (has_had_turn && !facts.is_busy && facts.is_place_wanted).then_some(StandbyStop::Displaced)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        StandbyStop::{Displaced, Idle, LeaseEnded},
        *,
    };

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    #[test]
    fn unleased_process_stops_when_idle_or_displaced() {
        for (ms, requests, is_busy, is_place_wanted, expected) in [
            (15_000, 0, false, false, None),
            (15_001, 0, false, false, Some(Idle)),
            (15_001, 0, false, true, Some(Idle)),
            (15_001, 1, false, false, None),
            (15_001, 1, true, true, None),
            (500, 0, false, true, None),
            (501, 0, false, true, Some(Displaced)),
            (1, 1, false, true, Some(Displaced)),
        ] {
            let facts = StandbyFacts {
                requests,
                is_busy,
                is_place_wanted,
            };
            let stop = Standby::new(at(0)).poll(at(ms), facts, || panic!("it has a place"));
            assert_eq!(stop, expected, "{ms} ms, {facts:?}");
        }
    }

    #[test]
    fn process_drains_after_its_lease_or_takes_a_place() {
        for (ms, is_busy, is_place_free, expected) in [
            (1, false, true, Some(LeaseEnded)),
            (60_000, true, false, None),
            (60_001, true, false, Some(LeaseEnded)),
            (60_001, true, true, None),
            (60_001, false, true, None),
        ] {
            let mut standby = Standby::new(at(0));
            standby.on_leased(at(0));
            let facts = StandbyFacts {
                requests: 1,
                is_busy,
                is_place_wanted: false,
            };

            assert_eq!(standby.poll(at(ms), facts, || is_place_free), expected);
            // It needs no second place.
            assert_eq!(standby.poll(at(ms), facts, || false), expected);
        }
    }

    #[test]
    fn places_follow_slots_and_memory_above_the_minimum() {
        for (slots, slots_in_memory, places) in [(0, 9, 2), (9, 1, 2), (4, 9, 4), (9, 5, 5)] {
            assert_eq!(Standby::places(slots, slots_in_memory), places);
        }
    }
}
