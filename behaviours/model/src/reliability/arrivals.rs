//! Computes frame arrivals in many scenarios at once, with one bit per scenario.
//!
//! A scenario fixes which links are up. Dijkstra's algorithm runs on sets of scenarios: an event is
//! an arrival at a node in some of them. Scenarios in which the node already has the frame drop
//! out. The others continue over each link that is up. Each scenario thus gets its own earliest
//! arrival, regardless of the number of paths.
//!
//! Source: Opus 3.4; Dijkstra 1959.

use std::{cmp::Reverse, collections::BinaryHeap};

use crate::total::Total;

/// Words processed together. Large enough to amortise the heap, and small enough to keep all nodes
/// in the cache.
pub(super) const BLOCK: usize = 64;

/// Scenarios of one block.
pub(super) type Block = [u64; BLOCK];

/// A link as the search sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hop {
    /// Index of the link and of its row in `up`.
    pub(super) link: usize,
    pub(super) head: usize,
    pub(super) delay_ms: f64,
}

/// The topology and flow, which are the same in all scenarios.
#[derive(Clone, Copy, Debug)]
pub(super) struct Topology<'a> {
    /// The hops that begin at each node.
    pub(super) hops: &'a [Vec<Hop>],
    /// Minimum delay from each node to the destination, used to prune late copies.
    pub(super) remaining_ms: &'a [f64],
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) latest_ms: f64,
}

/// Working memory, kept between blocks.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals {
    /// For each node, the scenarios in which it has the frame.
    reached: Vec<Block>,
    events: BinaryHeap<Reverse<Event>>,
    /// Scenario sets of the pending events. `free` lists the unused entries.
    sets: Vec<Block>,
    free: Vec<usize>,
}

/// A frame arrives at a node. Events are ordered by time, then by sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    at_ms: Total,
    /// Sequence number, which breaks ties.
    number: usize,
    node: usize,
    /// Position of its scenarios.
    set: usize,
}

impl Arrivals {
    /// The scenarios in which a frame is in time. `up` holds the scenarios in which each link is
    /// up.
    pub(super) fn run(&mut self, topology: Topology<'_>, up: &[Block]) -> Block {
        self.reached.clear();
        self.reached.resize(topology.hops.len(), [0; BLOCK]);
        let mut number = 0;
        self.add(0.0, number, topology.from, &[u64::MAX; BLOCK]);
        while let Some(Reverse(event)) = self.events.pop() {
            self.free.push(event.set);
            let mut first = self.sets[event.set];
            remove(&mut first, &self.reached[event.node]);
            remove(&mut first, &self.reached[topology.to]);
            if is_empty(&first) {
                continue;
            }
            add(&mut self.reached[event.node], &first);
            if event.node == topology.to {
                continue;
            }
            for hop in &topology.hops[event.node] {
                let at_ms = event.at_ms.0 + hop.delay_ms;
                if at_ms + topology.remaining_ms[hop.head] > topology.latest_ms {
                    continue;
                }
                let mut through = first;
                keep(&mut through, &up[hop.link]);
                remove(&mut through, &self.reached[hop.head]);
                if !is_empty(&through) {
                    number += 1;
                    self.add(at_ms, number, hop.head, &through);
                }
            }
        }
        self.reached[topology.to]
    }

    fn add(&mut self, at_ms: f64, number: usize, node: usize, scenarios: &Block) {
        let set = self.free.pop().unwrap_or(self.sets.len());
        if set == self.sets.len() {
            self.sets.push(*scenarios);
        } else {
            self.sets[set] = *scenarios;
        }
        self.events.push(Reverse(Event {
            at_ms: Total(at_ms),
            number,
            node,
            set,
        }));
    }
}

/// The number of scenarios in a set.
pub(super) fn count(set: &Block) -> u64 {
    set.iter().map(|word| u64::from(word.count_ones())).sum()
}

fn is_empty(set: &Block) -> bool {
    set.iter().fold(0, |all, word| all | word) == 0
}

fn add(set: &mut Block, other: &Block) {
    for (word, other) in set.iter_mut().zip(other) {
        *word |= other;
    }
}

fn keep(set: &mut Block, other: &Block) {
    for (word, other) in set.iter_mut().zip(other) {
        *word &= other;
    }
}

fn remove(set: &mut Block, other: &Block) {
    for (word, other) in set.iter_mut().zip(other) {
        *word &= !other;
    }
}
