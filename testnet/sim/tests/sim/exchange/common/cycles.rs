//! A slow, simple reference solver that finds the optimal allotment by cycle cancelling.

use opus_market::Money;
use opus_sim::market::replay::Scene;

/// Improves `held` until no cycle has a gain. Returns rows of bidder, cell and slots.
///
/// The graph has one node per cell and one for idle slots and unserved demand. An edge reassigns a
/// slot, and its length is the cost of that change. Source: Klein 1967, "A primal method for
/// minimal cost flows".
pub(crate) fn optimum(scene: &Scene, held: &[(usize, usize, u32)]) -> Vec<(usize, usize, u32)> {
    let mut market = State::new(scene, held);
    while market.improve() {}
    let pairs = market.held.iter().enumerate();
    let held = pairs.flat_map(|(pair, held)| {
        let cells = held.iter().enumerate().filter(|(_, slots)| **slots > 0);
        cells.map(move |(cell, &slots)| (pair, cell, slots))
    });
    held.collect()
}

struct State<'a> {
    scene: &'a Scene,
    /// Slots by bidder and cell.
    held: Vec<Vec<u32>>,
    slots: Vec<u32>,
    used: Vec<u32>,
    /// Delay costs by bidder and cell; `None` if out of reach.
    costs: Vec<Vec<Option<i64>>>,
}

/// The length of an edge and the bidder that moves.
type Edge = Option<(i64, Option<usize>)>;

impl<'a> State<'a> {
    fn new(scene: &'a Scene, held: &[(usize, usize, u32)]) -> Self {
        let cells = scene.cells.len();
        let mut state = Self {
            scene,
            held: vec![vec![0; cells]; scene.pairs.len()],
            slots: vec![0; scene.pairs.len()],
            used: vec![0; cells],
            costs: vec![vec![None; cells]; scene.pairs.len()],
        };
        for &(pair, cell, slots) in held {
            state.held[pair][cell] += slots;
            state.slots[pair] += slots;
            state.used[cell] += slots;
        }
        for (pair, demand) in scene.pairs.iter().enumerate() {
            for &(cell, Money(cost)) in &demand.costs {
                state.costs[pair][cell] = (scene.cells[cell].0 > 0).then_some(cost);
            }
        }
        state
    }

    /// The cheapest edge between any two nodes; the last node is the outside.
    fn edges(&self) -> Vec<Vec<Edge>> {
        let cells = self.scene.cells.len();
        let mut edges: Vec<Vec<Edge>> = vec![vec![None; cells + 1]; cells + 1];
        let mut offer = |from: usize, to: usize, length: i64, mover: Option<usize>| {
            let edge = &mut edges[from][to];
            if edge.is_none_or(|(shortest, _)| length < shortest) {
                *edge = Some((length, mover));
            }
        };
        for (cell, &(slots, Money(reserve))) in self.scene.cells.iter().enumerate() {
            if self.used[cell] < slots {
                offer(cell, cells, reserve, None);
            }
            if slots > 0 {
                offer(cells, cell, -reserve, None);
            }
        }
        for (pair, demand) in self.scene.pairs.iter().enumerate() {
            let marginal = |nth: u32| demand.marginals.get(nth as usize).copied().unwrap_or(0);
            let slots = self.slots[pair];
            let reach = || self.costs[pair].iter().enumerate();
            for (cell, cost) in reach().filter_map(|(cell, &cost)| Some((cell, cost?))) {
                offer(cells, cell, cost - marginal(slots), Some(pair));
                if self.held[pair][cell] == 0 {
                    continue;
                }
                offer(cell, cells, marginal(slots - 1) - cost, Some(pair));
                for (other, weight) in reach().filter_map(|(other, &weight)| Some((other, weight?)))
                {
                    if other != cell {
                        offer(cell, other, weight - cost, Some(pair));
                    }
                }
            }
        }
        edges
    }

    /// Cancels one cycle of negative length, if there is any.
    fn improve(&mut self) -> bool {
        let edges = self.edges();
        let nodes = edges.len();
        let mut length = vec![0_i64; nodes];
        let mut before = vec![usize::MAX; nodes];
        let mut last = None;
        for _ in 0..=nodes {
            last = None;
            for (from, row) in edges.iter().enumerate() {
                for (to, edge) in row.iter().enumerate() {
                    if let Some((weight, _)) = edge
                        && length[from] + weight < length[to]
                    {
                        length[to] = length[from] + weight;
                        before[to] = from;
                        last = Some(to);
                    }
                }
            }
            if last.is_none() {
                return false;
            }
        }
        let mut at = last.expect("the last pass changed something");
        for _ in 0..nodes {
            at = before[at];
        }
        let begin = at;
        loop {
            let from = before[at];
            let (_, mover) = edges[from][at].expect("the edge is on the cycle");
            self.shift(mover, from, at);
            at = from;
            if at == begin {
                return true;
            }
        }
    }

    fn shift(&mut self, mover: Option<usize>, from: usize, to: usize) {
        let cells = self.scene.cells.len();
        let Some(pair) = mover else {
            return;
        };
        if from < cells {
            self.held[pair][from] -= 1;
            self.used[from] -= 1;
            self.slots[pair] -= 1;
        }
        if to < cells {
            self.held[pair][to] += 1;
            self.used[to] += 1;
            self.slots[pair] += 1;
        }
    }
}
