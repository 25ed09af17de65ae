//! Shortest chains of moves over the cells, in the order of their length.

use std::{cmp::Reverse, collections::BinaryHeap};

use opus_model::money::Micro;

/// Distances from where chains begin. What a search costs depends on what it reaches, not on the
/// network.
#[derive(Clone, Debug)]
pub(super) struct ChainSearch {
    labels: Vec<Label>,
    round: u32,
    /// At the present distance: most steps of a chain cost nothing beyond the prices.
    near: Vec<u32>,
    far: BinaryHeap<Reverse<(Micro, u32)>>,
    present: Micro,
    /// Cells with a label of this round.
    reached: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Label {
    distance: Micro,
    step: Step,
    round: u32,
}

/// How a chain comes to a cell: a pair takes a slot there, and leaves one in the cell before.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Step {
    pub(super) pair: u32,
    /// The cell itself where the chain begins.
    pub(super) from: u32,
}

impl ChainSearch {
    pub(super) fn new(cells: usize) -> Self {
        Self {
            labels: vec![Label::default(); cells],
            round: 0,
            near: Vec::new(),
            far: BinaryHeap::new(),
            present: 0,
            reached: Vec::new(),
        }
    }

    /// Begins anew, from all cells that are reached next.
    pub(super) fn restart(&mut self) {
        self.near.clear();
        self.far.clear();
        self.reached.clear();
        self.present = 0;
        self.round = self.round.wrapping_add(1);
        if self.round == 0 {
            self.labels.fill(Label::default());
            self.round = 1;
        }
    }

    /// The next cell and its distance, if that is below `limit`.
    pub(super) fn next(&mut self, limit: Micro) -> Option<(Micro, usize)> {
        if self.present >= limit {
            return None;
        }
        if let Some(cell) = self.near.pop() {
            return Some((self.present, cell as usize));
        }
        while let Some(Reverse((distance, cell))) = self.far.pop() {
            if distance >= limit {
                return None;
            }
            if distance == self.labels[cell as usize].distance {
                self.present = distance;
                return Some((distance, cell as usize));
            }
        }
        None
    }

    /// There is a chain of this length to `cell`, and this is its last step.
    pub(super) fn reach(&mut self, cell: usize, distance: Micro, step: Step) {
        debug_assert!(distance >= self.present, "prices of neighbours agree");
        let label = &mut self.labels[cell];
        if label.round != self.round {
            self.reached.push(id(cell));
        } else if label.distance <= distance {
            return;
        }
        *label = Label {
            distance,
            step,
            round: self.round,
        };
        if distance <= self.present {
            self.near.push(id(cell));
        } else {
            self.far.push(Reverse((distance, id(cell))));
        }
    }

    /// The last step of the shortest chain to a cell that was reached.
    pub(super) fn step(&self, cell: usize) -> Step {
        self.labels[cell].step
    }

    /// Cells with a distance below `limit`, and how far below.
    pub(super) fn within(&self, limit: Micro) -> impl Iterator<Item = (usize, Micro)> + '_ {
        let below = move |&cell: &u32| {
            let cell = cell as usize;
            let left = limit - self.labels[cell].distance;
            (left > 0).then_some((cell, left))
        };
        self.reached.iter().filter_map(below)
    }
}

/// Cells and pairs are counted in 32 bits: there are below a hundred million.
pub(super) fn id(node: usize) -> u32 {
    u32::try_from(node).expect("an instance has fewer cells and pairs")
}
