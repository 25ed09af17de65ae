//! The shared clock of the market.
//!
//! The agent at the top of the hierarchy follows its system's clock. All others follow the agent
//! above them, whatever their own clocks show.

use super::{Name, Trader};

/// Tolerance within which two clocks count as equal.
pub(super) const CLOCK_OFF_MS: u64 = 500;

/// The beginning of 2026. A clock that shows an earlier time was never set: boards without a
/// battery start in 1970.
const SET_MS: u64 = 1_767_225_600_000;

impl Trader {
    /// The shared clock, which defines rounds and epochs.
    pub(super) fn clock_ms(&self) -> u64 {
        self.system_ms().saturating_add_signed(self.ahead_ms)
    }

    /// Milliseconds by which the shared clock is ahead of the system's. `None` after a correction
    /// or suspend, until the agent above reports the time again.
    pub fn ahead_ms(&self) -> Option<i64> {
        self.clock_known.map(|_| self.ahead_ms)
    }

    fn system_ms(&self) -> u64 {
        let ms = self.now.as_micros() / 1_000;
        self.config.clock_ms.saturating_add(ms)
    }

    /// Applies a correction of the system clock. `clock_ms` is its new value at time zero.
    pub(super) fn on_clock(&mut self, clock_ms: u64) {
        let shared = self.clock_ms();
        self.config.clock_ms = clock_ms;
        self.ahead_ms = difference(shared, self.system_ms());
        // The agent above corrects the shared clock, if necessary.
        self.clock_known = None;
        if !self.is_led() {
            self.set_clock(self.system_ms());
        }
        self.number_leases();
    }

    /// Whether this node receives the time from an agent above it.
    fn is_led(&self) -> bool {
        let posts = self.standing.posts.iter().map(|post| post.hub);
        let above = [self.standing.agent, self.standing.hub];
        let mut above = above.into_iter().chain(posts).flatten();
        above.any(|agent| agent != self.me)
    }

    /// Follows the clock of the agent above, so that all nodes agree. The delay of its message is
    /// within [`CLOCK_OFF_MS`]. A clock that was never set is ignored, because ledgers accept no
    /// charges for the past.
    pub(super) fn set_clock(&mut self, reported_ms: u64) {
        let ours = self.clock_ms();
        if reported_ms < SET_MS && ours >= SET_MS {
            return;
        }
        self.clock_known = Some(self.now);
        let off = difference(reported_ms, ours);
        if off.unsigned_abs() <= CLOCK_OFF_MS {
            return;
        }
        self.ahead_ms = self.ahead_ms.saturating_add(off);
        self.number_leases();
        if self.leads {
            // Rounds that were counted by the wrong clock mean nothing: we begin with the leases.
            self.lead();
        }
        if self.timers.get(Name::Bill).is_some() {
            self.bill_next();
        }
    }

    /// Keeps lease numbers increasing across restarts by deriving them from the time.
    fn number_leases(&mut self) {
        let system = self.system_ms();
        let now = if system < SET_MS {
            self.clock_ms()
        } else {
            system
        };
        self.host.number_above(now);
    }

    pub(super) fn epoch_ms(&self) -> u64 {
        let rounds = u32::try_from(self.config.market.epoch_rounds).unwrap_or(u32::MAX);
        let epoch = self.config.market.round.saturating_mul(rounds);
        u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX).max(1)
    }

    /// The number of the current epoch, counted from 1 as in the exchange.
    pub(super) fn epoch(&self) -> u64 {
        self.clock_ms() / self.epoch_ms() + 1
    }
}

/// `a - b`, saturating.
fn difference(a: u64, b: u64) -> i64 {
    let [a, b] = [a, b].map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
    a.saturating_sub(b)
}
