//! How often a pair bids for further slots: who got none for some rounds on end does so less often.
//!
//! Prices come late. In a full market somebody always seems to sell for less than most would pay,
//! and nearly all who run there are refused.

use crate::Money;

/// So many rounds on end may be in vain before a pair rests.
const VAIN: u32 = 2;
/// The longest rest, in rounds, as a power of two.
const REST_MAX: u32 = 4;

/// What became of the bids of one pair.
#[derive(Debug, Default)]
pub(crate) struct Luck {
    /// The most that a slot was to gain by a bid of this round that was refused.
    missed: Money,
    /// Whether another one got something, or a slot moved.
    bought: bool,
    /// Rounds on end in which all bids were refused; rests between them do not count.
    vain: u32,
    round: u64,
    /// Until then only what gains twice as much as `hoped` is worth a bid.
    until: u64,
    hoped: Money,
}

impl Luck {
    /// A bid was refused by which a slot was to gain `hope`.
    pub(crate) fn on_refused(&mut self, hope: Money) {
        self.missed = hope.max(self.missed);
    }

    pub(crate) const fn on_bought(&mut self) {
        self.bought = true;
    }

    /// Judges the last round.
    pub(crate) fn begin_round(&mut self, round: u64) {
        self.round = round;
        if self.bought {
            self.vain = 0;
        } else if self.missed > Money::ZERO {
            self.vain += 1;
            if let Some(over) = self.vain.checked_sub(VAIN + 1) {
                self.until = round + (2 << over.min(REST_MAX - 1));
                self.hoped = self.missed;
            }
        } else if round > self.until {
            // It wanted nothing.
            self.vain = 0;
        }
        (self.bought, self.missed) = (false, Money::ZERO);
    }

    /// Whether a bid by which a slot gains `hope` is worth no try in this round.
    pub(crate) fn rests(&self, hope: Money) -> bool {
        self.round < self.until && hope < self.hoped + self.hoped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In which of the first rounds a pair bids that is always refused.
    fn tries(hope: impl Fn(u64) -> Money) -> Vec<u64> {
        let mut luck = Luck::default();
        let bids = |&round: &u64| {
            luck.begin_round(round);
            let bids = !luck.rests(hope(round));
            if bids {
                luck.on_refused(hope(round));
            }
            bids
        };
        (0..40).filter(bids).collect()
    }

    #[test]
    fn who_is_always_refused_tries_less_and_less_often() {
        assert_eq!(tries(|_| Money(100)), [0, 1, 2, 5, 10, 19, 36]);
    }

    #[test]
    fn what_gains_twice_as_much_is_tried_at_once() {
        let rises = |round| Money(if round < 7 { 100 } else { 200 });
        assert_eq!(tries(rises)[..5], [0, 1, 2, 5, 7]);
    }

    #[test]
    fn who_wants_nothing_for_a_round_begins_anew() {
        let mut luck = Luck::default();
        for round in 0..40 {
            luck.begin_round(round);
            assert!(!luck.rests(Money(100)), "{round}");
            if round % 4 < 2 {
                luck.on_refused(Money(100));
            }
        }
    }

    #[test]
    fn one_slot_is_enough_to_go_on() {
        let mut luck = Luck::default();
        for round in 0..20 {
            luck.begin_round(round);
            assert!(!luck.rests(Money(100)), "{round}");
            luck.on_refused(Money(100));
            if round % 2 == 0 {
                luck.on_bought();
            }
        }
    }
}
