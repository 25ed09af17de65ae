//! Exponential backoff. It has no state and no jitter: its user counts the failures or keeps the
//! last pause, and draws from its own generator.

use std::time::Duration;

/// A series of pauses that grows by a constant factor, from a minimum to a maximum.
///
/// A pause is a [`Duration`], or a `u32` that counts rounds or ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff<T = Duration> {
    /// The first pause.
    pub min: T,
    /// The longest pause. It wins if it is below `min`.
    pub max: T,
    factor: u32,
}

impl<T: Copy> Backoff<T> {
    /// Pauses that double from `min` to `max`.
    pub const fn new(min: T, max: T) -> Self {
        Self {
            min,
            max,
            factor: 2,
        }
    }

    /// The same bounds with another factor than 2.
    #[must_use]
    pub const fn with_factor(self, factor: u32) -> Self {
        Self { factor, ..self }
    }
}

impl Backoff<Duration> {
    /// Pauses that double from `min` to `max` seconds.
    pub const fn from_secs(min: u64, max: u64) -> Self {
        Self::new(Duration::from_secs(min), Duration::from_secs(max))
    }

    /// Pauses that double from `min` to `max` milliseconds.
    pub const fn from_millis(min: u64, max: u64) -> Self {
        Self::new(Duration::from_millis(min), Duration::from_millis(max))
    }

    /// The pause that follows `earlier` others. The first, `nth(0)`, is the minimum.
    pub fn nth(self, earlier: u32) -> Duration {
        let growth = self.factor.saturating_pow(earlier);
        self.min.saturating_mul(growth).min(self.max)
    }

    /// The pause that follows `previous`. The first, `after(Duration::ZERO)`, is the minimum.
    pub fn after(self, previous: Duration) -> Duration {
        let grown = previous.saturating_mul(self.factor);
        grown.max(self.min).min(self.max)
    }
}

impl Backoff<u32> {
    /// The pause that follows `earlier` others. The first, `nth(0)`, is the minimum.
    pub fn nth(self, earlier: u32) -> u32 {
        let growth = self.factor.saturating_pow(earlier);
        self.min.saturating_mul(growth).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first six pauses in seconds, which must be the same by count and by predecessor.
    fn pauses(backoff: Backoff) -> [u64; 6] {
        let mut pause = Duration::ZERO;
        [0, 1, 2, 3, 4, 5].map(|earlier| {
            pause = backoff.after(pause);
            assert_eq!(backoff.nth(earlier), pause);
            pause.as_secs()
        })
    }

    #[test]
    fn grows_from_the_minimum_to_the_maximum() {
        let backoff = Backoff::from_secs(3, 40);
        assert_eq!(pauses(backoff), [3, 6, 12, 24, 40, 40]);
        assert_eq!(pauses(backoff.with_factor(3)), [3, 9, 27, 40, 40, 40]);
    }

    #[test]
    fn stays_at_the_maximum_after_any_number_of_failures() {
        let backoff = Backoff::from_millis(1, 3_600_000);
        assert_eq!(backoff.nth(u32::MAX), backoff.max);
        assert_eq!(backoff.after(Duration::MAX), backoff.max);
    }

    #[test]
    fn count_of_rounds_grows_and_stays_at_the_maximum() {
        let backoff = Backoff::<u32>::new(3, 40);
        let rounds = [0, 1, 2, 3, 4, 31, u32::MAX].map(|earlier| backoff.nth(earlier));
        assert_eq!(rounds, [3, 6, 12, 24, 40, 40, 40]);
    }

    #[test]
    fn maximum_wins_against_a_higher_minimum() {
        assert_eq!(pauses(Backoff::from_secs(9, 2)), [2; 6]);
    }
}
