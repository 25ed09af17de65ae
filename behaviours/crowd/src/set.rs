//! Sets of piece numbers: one run without gaps, and a bitmap.

use std::{collections::VecDeque, ops::Range};

/// Maximum span of the bitmap: 2 million pieces. Overflow: the set restarts at the new piece,
/// which belongs to another incarnation of the source.
const SPAN_WORDS_MAX: u64 = 32_768;
/// Maximum length of the bitmap in an announcement.
pub(crate) const SUMMARY_WORDS_MAX: usize = 64;

/// A set of piece numbers. Word `i` holds the numbers from `64 * i` on, lowest bit first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PieceSet {
    /// Empty in a set that is changed locally.
    pub(crate) run: Range<u64>,
    /// Index of the first word.
    pub(crate) base: u64,
    /// Neither the first nor the last is zero.
    pub(crate) words: VecDeque<u64>,
}

impl PieceSet {
    /// The set of all numbers in `run`, for an announcement.
    pub fn of_run(run: Range<u64>) -> Self {
        Self {
            run,
            ..Self::default()
        }
    }

    /// Whether the set has no piece.
    pub fn is_empty(&self) -> bool {
        self.run.is_empty() && self.words.is_empty()
    }

    /// Whether the set has `number`.
    pub fn contains(&self, number: u64) -> bool {
        self.word(number / 64) >> (number % 64) & 1 == 1
    }

    /// The numbers from the lowest to the highest piece.
    pub fn span(&self) -> Range<u64> {
        let (Some(first), Some(last)) = (self.words.front(), self.words.back()) else {
            return self.run.clone();
        };

        let start = 64 * self.base + u64::from(first.trailing_zeros());
        let end = 64 * (self.base + self.words.len() as u64) - u64::from(last.leading_zeros());
        if self.run.is_empty() {
            return start..end;
        }
        start.min(self.run.start)..end.max(self.run.end)
    }

    pub(crate) fn word(&self, index: u64) -> u64 {
        let position = usize::try_from(index.wrapping_sub(self.base)).ok();
        let bits = position.and_then(|position| self.words.get(position));
        bits.copied().unwrap_or(0) | mask(index, &self.run)
    }

    pub(crate) fn insert(&mut self, number: u64) {
        let index = number / 64;
        let end = self.base + self.words.len() as u64;
        if self.words.is_empty() || end.max(index + 1) - self.base.min(index) > SPAN_WORDS_MAX {
            self.words.clear();
            self.base = index;
        }

        while index < self.base {
            self.words.push_front(0);
            self.base -= 1;
        }
        let position = usize::try_from(index - self.base).expect("the span is limited");
        if position >= self.words.len() {
            self.words.resize(position + 1, 0);
        }
        self.words[position] |= 1 << (number % 64);
    }

    pub(crate) fn remove(&mut self, numbers: &Range<u64>) {
        let end = self.base + self.words.len() as u64;
        let indices = (numbers.start / 64).max(self.base)..numbers.end.div_ceil(64).min(end);
        for index in indices {
            let position = usize::try_from(index - self.base).expect("the span is limited");
            self.words[position] &= !mask(index, numbers);
        }
        self.trim();
    }

    /// The form for an announcement: the first run, and at most [`SUMMARY_WORDS_MAX`] words.
    pub(crate) fn summary(&self) -> Self {
        let start = self.span().start;
        let mut gap = start;
        while self.contains(gap) {
            gap += u64::from((self.word(gap / 64) >> (gap % 64)).trailing_ones());
        }

        let run = start..gap;
        let indices = gap / 64..self.span().end.div_ceil(64);
        let words = indices.map(|index| self.word(index) & !mask(index, &run));
        let mut summary = Self {
            base: gap / 64,
            words: words.take(SUMMARY_WORDS_MAX).collect(),
            run,
        };
        summary.trim();
        summary
    }

    pub(crate) fn trim(&mut self) {
        while self.words.back() == Some(&0) {
            self.words.pop_back();
        }
        while self.words.front() == Some(&0) {
            self.words.pop_front();
            self.base += 1;
        }
        if self.words.is_empty() {
            self.base = 0;
        }
    }
}

impl FromIterator<u64> for PieceSet {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        let mut set = Self::default();
        for number in numbers {
            set.insert(number);
        }
        set
    }
}

/// The bits of word `index` that lie in `range`.
pub(crate) fn mask(index: u64, range: &Range<u64>) -> u64 {
    let below = |number: u64| match number.saturating_sub(index.saturating_mul(64)) {
        64.. => u64::MAX,
        bits => (1 << bits) - 1,
    };
    below(range.end) & !below(range.start)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn piece_of_another_incarnation_restarts_the_set() {
        let set = PieceSet::from_iter([5, 6, 1 << 40]);
        assert_eq!(set.span(), 1 << 40..(1 << 40) + 1);
    }

    #[test]
    fn long_run_needs_no_bitmap() {
        let summary = (10..50_000).collect::<PieceSet>().summary();
        assert_eq!((summary.run, summary.words.len()), (10..50_000, 0));
    }

    proptest! {
        #[test]
        fn set_and_summary_agree_with_a_model(
            run in 0_u64..300,
            numbers in prop::collection::vec(0_u64..600, 0..60),
            removed in (0_u64..600, 0_u64..200),
        ) {
            let mut model: BTreeSet<u64> = numbers.iter().copied().chain(0..run).collect();
            let mut set: PieceSet = numbers.into_iter().chain(0..run).collect();
            let removed = removed.0..removed.0 + removed.1;
            set.remove(&removed);
            model.retain(|number| !removed.contains(number));

            let summary = set.summary();
            for number in 0..700 {
                prop_assert_eq!(set.contains(number), model.contains(&number));
                prop_assert_eq!(summary.contains(number), model.contains(&number));
            }
            let span = model.first().zip(model.last()).map(|(&first, &last)| first..last + 1);
            prop_assert_eq!(summary.span(), span.unwrap_or(0..0));
        }
    }
}
