//! A set of pairs that need to be revisited.

use super::search::id;

/// A list of pairs, each at most once.
#[derive(Clone, Debug, Default)]
pub(super) struct PairSet {
    list: Vec<u32>,
    is_in: Vec<bool>,
}

impl PairSet {
    /// Extends the set's range by one pair.
    pub(super) fn grow(&mut self) {
        self.is_in.push(false);
    }

    pub(super) fn add(&mut self, pair: usize) {
        if !self.is_in[pair] {
            self.is_in[pair] = true;
            self.list.push(id(pair));
        }
    }

    pub(super) fn has(&self, pair: usize) -> bool {
        self.is_in[pair]
    }

    pub(super) fn pop(&mut self) -> Option<usize> {
        let pair = self.list.pop()? as usize;
        self.is_in[pair] = false;
        Some(pair)
    }

    pub(super) fn clear(&mut self) {
        while self.pop().is_some() {}
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        self.list.iter().map(|&pair| pair as usize)
    }

    pub(super) const fn len(&self) -> usize {
        self.list.len()
    }
}
