//! Prior weights that make pairs with a common hint easier to detect.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{LossHistory, positions};
use crate::{hint::Hint, ring::LinkId};

/// The links that each hint applies to.
pub type Hinted = BTreeMap<Hint, BTreeSet<LinkId>>;

/// Pairs that share a hint, by row index.
#[derive(Debug)]
pub(super) struct HintedPairs {
    /// Rows of each hint, ascending.
    members: Vec<Vec<usize>>,
    /// Hints of each row.
    hints: Vec<Vec<usize>>,
    /// For each row, the last marked row that shares a hint with it.
    marks: Vec<usize>,
    /// Weights of a pair with and without a common hint; the mean over all pairs is 1.
    weights: [f64; 2],
}

impl HintedPairs {
    /// `rows` must be sorted by link, and `pairs` is the number of pairs among them.
    pub(super) fn new(rows: &[LossHistory], hinted: &Hinted, pairs: usize) -> Self {
        let mut hints = vec![Vec::new(); rows.len()];
        let mut members = Vec::with_capacity(hinted.len());
        for links in hinted.values() {
            let positions = positions(rows, links);
            for &row in &positions {
                hints[row].push(members.len());
            }
            members.push(positions);
        }
        let mut this = Self {
            members,
            hints,
            marks: vec![usize::MAX; rows.len()],
            weights: [1.0; 2],
        };
        let with: usize = (0..rows.len()).map(|row| this.mark(row)).sum();
        // Pairs with a hint get half of the total weight, however few they are.
        let (half, without) = (pairs as f64 / 2.0, (pairs - with) as f64);
        if with > 0 {
            this.weights = [
                (half / with as f64).max(1.0),
                if half < without { half / without } else { 1.0 },
            ];
        }
        this
    }

    /// Marks the later rows that share a hint with `row`, and returns their number.
    pub(super) fn mark(&mut self, row: usize) -> usize {
        let mut count = 0;
        for members in self.hints[row].iter().map(|&hint| &self.members[hint]) {
            let after = members.partition_point(|&member| member <= row);
            for &member in &members[after..] {
                count += usize::from(self.marks[member] != row);
                self.marks[member] = row;
            }
        }
        count
    }

    /// Weight of the pair of `other` and `row`, which must be the last row marked.
    pub(super) fn weight(&self, row: usize, other: usize) -> f64 {
        let [with, without] = self.weights;
        if self.marks[other] == row {
            with
        } else {
            without
        }
    }
}
