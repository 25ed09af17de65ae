//! Dijkstra's search for the shortest chains of moves between cells.

use std::{cmp::Reverse, collections::BinaryHeap};

use opus_model::money::Micro;

/// The state of a search. Its cost depends on the cells reached, not on the size of the instance.
#[derive(Clone, Debug)]
pub(super) struct ChainSearch {
    labels: Vec<Label>,
    round: u32,
    /// Cells at the current distance. They bypass the heap, because most steps have a reduced cost
    /// of 0.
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

/// The last step of a chain to a cell: a pair takes a slot there and releases one in the previous
/// cell.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Step {
    pub(super) pair: u32,
    /// The previous cell, or the cell itself at the start of the chain.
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

    /// Starts a new search. The cells reached next are its sources.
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

    /// Relaxes `cell` with a chain of length `distance` that ends in `step`.
    pub(super) fn reach(&mut self, cell: usize, distance: Micro, step: Step) {
        debug_assert!(distance >= self.present, "reduced costs are non-negative");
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

/// Converts an index to 32 bits. An instance has fewer than a hundred million cells and pairs.
pub(super) fn id(node: usize) -> u32 {
    u32::try_from(node).expect("instance limits keep indices within 32 bits")
}
