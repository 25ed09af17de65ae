//! The copies that the source of a stream may send beyond its `sender_copies`.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

/// Each dealt piece earns this part of its size, in thousandths.
const EARNED_PER_MILLE: usize = 97;
/// Savings are limited to this part of the last minute's bytes. Both parts, the headers of pieces
/// and the control frames of a video stay within 15 % over any minute.
const SAVED_PER_MILLE: usize = 25;
const MEMORY: Duration = Duration::from_secs(60);
/// The savings of a new or thin stream, in pieces.
const SAVED_PIECES_MIN: usize = 4;

/// The bytes that are left for parity and repeats.
#[derive(Debug, Default)]
pub(crate) struct Ration {
    /// The part of the savings that is spent.
    debt: usize,
    /// Bytes dealt in each second of the last minute.
    dealt: VecDeque<(Time, usize)>,
}

impl Ration {
    /// Records the regular copies of a piece.
    pub(crate) fn earn(&mut self, now: Time, bytes: usize) {
        self.debt = self.debt.saturating_sub(bytes * EARNED_PER_MILLE / 1_000);

        self.dealt.retain(|&(at, _)| now.since(at) < MEMORY);
        match self.dealt.back_mut() {
            Some((at, sum)) if now.since(*at) < Duration::from_secs(1) => *sum += bytes,
            Some(_) | None => self.dealt.push_back((now, bytes)),
        }
    }

    /// Takes a piece of `bytes` if `spare` more such pieces remain.
    pub(crate) fn spend(&mut self, bytes: usize, spare: usize) -> bool {
        let recent: usize = self.dealt.iter().map(|&(_, sum)| sum).sum();
        let savings = (recent * SAVED_PER_MILLE / 1_000).max(SAVED_PIECES_MIN * bytes);

        let is_affordable = self.debt + (1 + spare) * bytes <= savings;
        if is_affordable {
            self.debt += bytes;
        }
        is_affordable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn savings_and_earnings_stay_within_fifteen_percent() {
        let (mut ration, mut extra) = (Ration::default(), 0);
        for tenth in 0..1_200 {
            ration.earn(Time::from_millis(100 * tenth), 10_000);
            while tenth >= 600 && ration.spend(10_000, 0) {
                extra += 1;
            }
        }
        assert!((65..=75).contains(&extra), "{extra} beside 600");
    }

    #[test]
    fn repeats_leave_pieces_for_parity() {
        let mut ration = Ration::default();
        while ration.spend(10_000, 2) {}
        assert!(ration.spend(10_000, 0));
    }
}
