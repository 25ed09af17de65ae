//! The copies that the source of a stream may send beyond its `sender_copies`.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

/// Each dealt piece earns this part of its size, in thousandths.
const EARNED_PER_MILLE: usize = 97;
/// Savings are limited to this part of the last minute's bytes. Both parts, the headers of pieces
/// and the control frames of a video stay within 15 % over any minute.
const SAVED_PER_MILLE: usize = 25;
const MEMORY: Duration = Duration::from_secs(60);
/// The savings of a new or thin stream, in its largest pieces.
const SAVED_PIECES_MIN: usize = 4;

/// The bytes that are left for parity and repeats.
#[derive(Debug, Default)]
pub(crate) struct Ration {
    /// The part of the savings that is spent.
    debt: usize,
    /// One entry for each second of the last minute.
    dealt: VecDeque<DealtSecond>,
}

/// The pieces that were dealt in one second.
#[derive(Debug)]
struct DealtSecond {
    since: Time,
    /// With all regular copies.
    bytes: usize,
    largest_piece: usize,
}

impl Ration {
    /// Records the regular `copies` of a piece of `bytes`.
    pub(crate) fn earn(&mut self, now: Time, bytes: usize, copies: usize) {
        let total = copies * bytes;
        self.debt = self.debt.saturating_sub(total * EARNED_PER_MILLE / 1_000);

        self.dealt.retain(|second| now.since(second.since) < MEMORY);
        match self.dealt.back_mut() {
            Some(second) if now.since(second.since) < Duration::from_secs(1) => {
                second.bytes += total;
                second.largest_piece = second.largest_piece.max(bytes);
            }
            Some(_) | None => self.dealt.push_back(DealtSecond {
                since: now,
                bytes: total,
                largest_piece: bytes,
            }),
        }
    }

    /// Takes a piece of `bytes` if `spare` of the stream's largest pieces remain. The short end of
    /// a segment thus has the same savings as the other pieces.
    pub(crate) fn spend(&mut self, bytes: usize, spare: usize) -> bool {
        let recent: usize = self.dealt.iter().map(|second| second.bytes).sum();
        let sizes = self.dealt.iter().map(|second| second.largest_piece);
        let largest = sizes.fold(bytes, usize::max);
        let savings = (recent * SAVED_PER_MILLE / 1_000).max(SAVED_PIECES_MIN * largest);

        let is_affordable = self.debt + bytes + spare * largest <= savings;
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
            ration.earn(Time::from_millis(100 * tenth), 10_000, 1);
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

    #[test]
    fn short_piece_gets_the_savings_that_full_ones_have_left() {
        let mut ration = Ration::default();
        ration.earn(Time::ZERO, 60_000, 1);
        while ration.spend(60_000, 1) {}

        assert!(ration.spend(30_000, 0) && ration.spend(30_000, 0));
        assert!(!ration.spend(30_000, 0));
    }

    #[test]
    fn short_pieces_leave_full_ones_as_the_spare() {
        let mut ration = Ration::default();
        ration.earn(Time::ZERO, 60_000, 1);
        let taken = (0..100).filter(|_| ration.spend(4_000, 3)).count();

        assert_eq!(taken, 15);
    }
}
