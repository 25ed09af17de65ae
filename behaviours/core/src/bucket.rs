//! The token bucket. It counts in integers, so that equal inputs give equal decisions.

use std::time::Duration;

use crate::Time;

/// One token in the bucket's own unit.
const TOKEN: i64 = 1_000_000;

/// A bucket of at most `burst` tokens that refills at `per_s` tokens a second. Starts full.
///
/// For a rate below one action a second, let each action take several tokens.
#[derive(Clone, Debug)]
pub struct Bucket {
    per_s: u32,
    /// Tokens.
    burst: u32,
    /// Millionths of a token, so that one microsecond adds exactly `per_s` and no fraction is lost.
    /// Negative after [`Bucket::overdraw`].
    level: i64,
    at: Time,
}

impl Bucket {
    /// Maximum debt, in bursts. A larger one is forgiven, so that it cannot block for long.
    pub const DEBT_BURSTS_MAX: i64 = 8;

    /// A full bucket of `burst` tokens. Both numbers count as at least 1.
    pub fn new(per_s: u32, burst: u32) -> Self {
        let burst = burst.max(1);
        Self {
            per_s: per_s.max(1),
            burst,
            level: i64::from(burst) * TOKEN,
            at: Time::ZERO,
        }
    }

    /// Changes the rate and the size from `now` on, and keeps the tokens that fit.
    pub fn resize(&mut self, now: Time, per_s: u32, burst: u32) {
        self.refill(now);
        self.per_s = per_s.max(1);
        self.burst = burst.max(1);
    }

    /// Takes a token. Returns whether there was one.
    pub fn take(&mut self, now: Time) -> bool {
        self.take_many(now, 1)
    }

    /// Takes `count` tokens, or none if there are fewer. Returns whether it took them.
    pub fn take_many(&mut self, now: Time, count: u32) -> bool {
        self.refill(now);
        let cost = i64::from(count) * TOKEN;
        let taken = self.level >= cost;
        if taken {
            self.level -= cost;
        }
        taken
    }

    /// Takes `count` tokens even if there are fewer. Later refills pay the debt first.
    pub fn overdraw(&mut self, now: Time, count: u32) {
        self.refill(now);
        let lowest = -Self::DEBT_BURSTS_MAX * i64::from(self.burst) * TOKEN;
        self.level = (self.level - i64::from(count) * TOKEN).max(lowest);
    }

    /// Whole tokens in the bucket at `now`; negative while it is in debt.
    pub fn tokens(&self, now: Time) -> i64 {
        self.level_at(now).div_euclid(TOKEN)
    }

    /// The earliest time at which a token is available, which may be `now`.
    pub fn next(&self, now: Time) -> Time {
        self.reaches(now, 1)
    }

    /// The earliest time from `now` on at which the bucket holds `tokens`, if no more are taken.
    /// `tokens` may be negative, and must not exceed the burst.
    pub fn reaches(&self, now: Time, tokens: i64) -> Time {
        let missing = tokens
            .saturating_mul(TOKEN)
            .saturating_sub(self.level_at(now));
        let missing = u64::try_from(missing).unwrap_or(0);
        now + Duration::from_micros(missing.div_ceil(self.per_s.into()))
    }

    fn refill(&mut self, now: Time) {
        self.level = self.level_at(now);
        self.at = self.at.max(now);
    }

    fn level_at(&self, now: Time) -> i64 {
        let passed = now.as_micros().saturating_sub(self.at.as_micros());
        let gained = passed.saturating_mul(self.per_s.into());
        let level = self.level.saturating_add_unsigned(gained);
        level.min(i64::from(self.burst) * TOKEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refills_at_the_rate_after_a_burst() {
        let mut bucket = Bucket::new(4, 2);
        let start = Time::from_secs(9);
        assert!(bucket.take(start) && bucket.take(start));
        assert!(!bucket.take(start));
        assert_eq!(bucket.next(start), Time::from_millis(9_250));
        assert!(!bucket.take(Time::from_millis(9_249)));
        assert!(bucket.take(Time::from_millis(9_250)));
    }

    #[test]
    fn next_returns_the_exact_refill_time() {
        let mut bucket = Bucket::new(7, 1);
        let mut now = Time(3);
        for _ in 0..100 {
            assert!(bucket.take(now));
            let next = bucket.next(now);
            assert!(next > now);
            assert!(!bucket.clone().take(Time(next.0 - 1)));
            now = next;
        }
    }

    #[test]
    fn idle_bucket_holds_at_most_the_burst() {
        let mut bucket = Bucket::new(u32::MAX, 3);
        let taken = (0..10).filter(|_| bucket.take(Time::MAX)).count();
        assert_eq!(taken, 3);
    }

    #[test]
    fn frequent_takes_lose_no_fraction_of_a_token() {
        // One action is allowed every 5 s and attempted every 3 s.
        let mut bucket = Bucket::new(1, 10);
        let tries = (0..=100).map(|step| Time::from_secs(3 * step));
        let taken = tries.filter(|&now| bucket.take_many(now, 5)).count();
        assert_eq!(taken, 2 + 300 / 5);
    }

    #[test]
    fn refills_pay_a_bounded_debt_first() {
        let mut bucket = Bucket::new(100, 10);
        bucket.overdraw(Time::ZERO, 30);
        assert_eq!(bucket.tokens(Time::ZERO), -20);
        assert_eq!(bucket.reaches(Time::ZERO, -10), Time::from_millis(100));
        assert!(!bucket.take(Time::from_millis(209)));
        assert!(bucket.take(Time::from_millis(210)));
        bucket.overdraw(Time::from_millis(210), u32::MAX);
        assert_eq!(bucket.tokens(Time::from_millis(210)), -80);
    }
}
