//! Bid backoff: a bidder that fails for several consecutive rounds bids less often.
//!
//! Prices arrive late. In a full market some cell always appears to be cheap, and it refuses nearly
//! all of the bids that this attracts.

use opus_core::Backoff;

use crate::Money;

/// Failed rounds before a bidder backs off.
const FAILED_ROUNDS_MAX: u32 = 2;
/// Rounds of backoff after each further failed round.
const PAUSE_ROUNDS: Backoff<u32> = Backoff::new(2, 16);

/// The backoff state of one bidder.
#[derive(Debug, Default)]
pub(crate) struct BidBackoff {
    /// The highest expected gain per slot among this round's refused bids.
    missed: Money,
    /// Whether a purchase or move succeeded in this round.
    bought: bool,
    /// Consecutive rounds in which all bids were refused, not counting rounds of backoff.
    failed_rounds: u32,
    round: u64,
    /// Before this round, a bid needs twice the expected gain `missed_before`.
    until: u64,
    missed_before: Money,
}

impl BidBackoff {
    /// Records a refused bid with the given expected gain per slot.
    pub(crate) fn on_refused(&mut self, gain: Money) {
        self.missed = gain.max(self.missed);
    }

    pub(crate) const fn on_bought(&mut self) {
        self.bought = true;
    }

    /// Evaluates the previous round.
    pub(crate) fn begin_round(&mut self, round: u64) {
        self.round = round;
        if self.bought {
            self.failed_rounds = 0;
        } else if self.missed > Money::ZERO {
            self.failed_rounds += 1;
            if let Some(over) = self.failed_rounds.checked_sub(FAILED_ROUNDS_MAX + 1) {
                self.until = round + u64::from(PAUSE_ROUNDS.nth(over));
                self.missed_before = self.missed;
            }
        } else if round > self.until {
            // The bidder made no bid.
            self.failed_rounds = 0;
        }
        (self.bought, self.missed) = (false, Money::ZERO);
    }

    /// Returns whether a bid with this expected gain per slot must wait.
    pub(crate) fn suppresses(&self, gain: Money) -> bool {
        self.round < self.until && gain < self.missed_before + self.missed_before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rounds in which a bidder bids if it is always refused.
    fn tries(gain: impl Fn(u64) -> Money) -> Vec<u64> {
        let mut backoff = BidBackoff::default();
        let bids = |&round: &u64| {
            backoff.begin_round(round);
            let bids = !backoff.suppresses(gain(round));
            if bids {
                backoff.on_refused(gain(round));
            }
            bids
        };
        (0..40).filter(bids).collect()
    }

    #[test]
    fn repeated_refusals_back_off_exponentially() {
        assert_eq!(tries(|_| Money(100)), [0, 1, 2, 5, 10, 19, 36]);
    }

    #[test]
    fn doubled_gain_bypasses_backoff() {
        let rises = |round| Money(if round < 7 { 100 } else { 200 });
        assert_eq!(tries(rises)[..5], [0, 1, 2, 5, 7]);
    }

    #[test]
    fn round_without_bids_resets_backoff() {
        let mut backoff = BidBackoff::default();
        for round in 0..40 {
            backoff.begin_round(round);
            assert!(!backoff.suppresses(Money(100)), "{round}");
            if round % 4 < 2 {
                backoff.on_refused(Money(100));
            }
        }
    }

    #[test]
    fn one_purchase_resets_backoff() {
        let mut backoff = BidBackoff::default();
        for round in 0..20 {
            backoff.begin_round(round);
            assert!(!backoff.suppresses(Money(100)), "{round}");
            backoff.on_refused(Money(100));
            if round % 2 == 0 {
                backoff.on_bought();
            }
        }
    }
}
