//! The shared clock of the market.
//!
//! The agent at the top of the hierarchy follows its system's clock. All others follow the agent
//! above them, whatever their own clocks show.

use opus_core::Time;

/// Tolerance within which two clocks count as equal.
pub(super) const CLOCK_OFF_MS: u64 = 500;

/// The beginning of 2026. A clock that shows an earlier time was never set: boards without a
/// battery start in 1970.
const SET_MS: u64 = 1_767_225_600_000;

/// This node's system clock and its offset from the shared clock.
#[derive(Debug)]
pub(super) struct SharedClock {
    /// The system clock at [`Time::ZERO`], in milliseconds.
    start_ms: u64,
    /// The shared clock minus the system clock, in milliseconds.
    ahead_ms: i64,
    /// Whether `ahead_ms` was confirmed since the last correction of the system clock.
    confirmed: bool,
}

impl SharedClock {
    pub(super) const fn new(start_ms: u64) -> Self {
        Self {
            start_ms,
            ahead_ms: 0,
            confirmed: false,
        }
    }

    /// Applies a correction of the system clock, whose value at time zero is now `start_ms`. The
    /// shared clock keeps its value until the agent above corrects it.
    pub(super) fn correct_system(&mut self, now: Time, start_ms: u64) {
        let shared = self.shared_ms(now);
        self.start_ms = start_ms;
        self.ahead_ms = difference(shared, self.system_ms(now));
        self.confirmed = false;
    }

    /// Follows the clock of the agent above and returns whether the shared clock jumped.
    ///
    /// The delay of the agent's message is within [`CLOCK_OFF_MS`]. A clock that was never set is
    /// ignored, because ledgers accept no charges for the past.
    pub(super) fn follow(&mut self, now: Time, reported_ms: u64) -> bool {
        let current_ms = self.shared_ms(now);
        if reported_ms < SET_MS && current_ms >= SET_MS {
            return false;
        }
        self.confirmed = true;
        let off = difference(reported_ms, current_ms);
        if off.unsigned_abs() <= CLOCK_OFF_MS {
            return false;
        }
        self.ahead_ms = self.ahead_ms.saturating_add(off);
        true
    }

    #[cfg(test)]
    pub(super) const fn set_ahead(&mut self, ahead_ms: i64) {
        self.ahead_ms = ahead_ms;
    }

    /// The shared clock minus the system clock, if it is confirmed.
    pub(super) fn ahead_ms(&self) -> Option<i64> {
        self.confirmed.then_some(self.ahead_ms)
    }

    pub(super) fn shared_ms(&self, now: Time) -> u64 {
        self.system_ms(now).saturating_add_signed(self.ahead_ms)
    }

    pub(super) fn system_ms(&self, now: Time) -> u64 {
        self.start_ms.saturating_add(now.as_micros() / 1_000)
    }

    /// The system clock, or the shared clock if the system clock was never set.
    pub(super) fn best_known_ms(&self, now: Time) -> u64 {
        let system = self.system_ms(now);
        if system < SET_MS {
            self.shared_ms(now)
        } else {
            system
        }
    }
}

/// `a - b`, saturating.
fn difference(a: u64, b: u64) -> i64 {
    let [a, b] = [a, b].map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
    a.saturating_sub(b)
}
