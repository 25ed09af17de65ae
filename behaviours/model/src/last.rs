//! The light approximate shortest path tree (LAST): nearly as cheap as the minimum spanning tree,
//! and no node later than alpha times its direct delay.

use crate::{
    span::{mst, spt},
    stretch::Stretch,
    tree::Tree,
    weights::Weights,
};

/// The LAST from `root`: the cheaper of FIND-LAST's tree and the lightest shortest path tree.
///
/// Every RDP is at most `alpha`. If costs equal delays and form a metric, the cost is at most `1 +
/// 2 / (alpha - 1)` times the minimum spanning tree's. Otherwise only the delay bound holds.
/// Without a bound, the cost equals the minimum spanning tree's. `O(n^2)`. Panics if `root` is out
/// of range. Source: Opus 3.1; Khuller, Raghavachari, Young 1995, "Balancing minimum spanning trees
/// and shortest-path trees".
pub fn last<'a>(weights: impl Into<Weights<'a>>, root: usize, alpha: Stretch) -> Tree {
    let weights = weights.into();
    let light = mst(weights.cost(), root);
    let short = spt(weights, root);
    let balanced = FindLast::new(weights, root, alpha, &short).run(&light);
    if short.cost(weights.cost()) < balanced.cost(weights.cost()) {
        short
    } else {
        balanced
    }
}

/// FIND-LAST: a tour of the minimum spanning tree that keeps, for each node, the best way to the
/// root seen so far.
struct FindLast<'a> {
    /// Round-trip times from the root, milliseconds.
    direct: &'a [f64],
    weights: Weights<'a>,
    root: usize,
    alpha: Stretch,
    short: &'a Tree,
    /// Upper bound of the delay from the root over `parent`, milliseconds.
    delay: Vec<f64>,
    parent: Vec<Option<usize>>,
}

impl<'a> FindLast<'a> {
    fn new(weights: Weights<'a>, root: usize, alpha: Stretch, short: &'a Tree) -> Self {
        let mut delay = vec![f64::INFINITY; weights.len()];
        delay[root] = 0.0;
        let parent = vec![None; weights.len()];
        Self {
            direct: weights.delay().row(root),
            weights,
            root,
            alpha,
            short,
            delay,
            parent,
        }
    }

    /// Depth first, children by ascending row; each edge is relaxed on the way down and up.
    fn run(mut self, light: &Tree) -> Tree {
        let children = light.children();
        let mut path = vec![(self.root, 0)];
        while let Some((u, seen)) = path.last_mut() {
            let u = *u;
            if let Some(&v) = children[u].get(*seen) {
                *seen += 1;
                self.relax(u, v);
                if !self.alpha.allows(self.delay[v], self.direct[v]) {
                    self.add_shortest_path(v);
                }
                path.push((v, 0));
            } else {
                path.pop();
                if let Some(&(above, _)) = path.last() {
                    self.relax(u, above);
                }
            }
        }
        Tree::new(self.parent).expect("relaxing positive edges closes no loop")
    }

    fn relax(&mut self, from: usize, to: usize) {
        let delay = self.delay[from] + self.weights.delay().rtt_ms(from, to);
        if delay < self.delay[to] {
            self.delay[to] = delay;
            self.parent[to] = Some(from);
        }
    }

    /// Relaxes the path of the shortest path tree to `v`, from the last node on it that is
    /// already as near to the root as it can be.
    fn add_shortest_path(&mut self, v: usize) {
        let mut late = Vec::new();
        let mut x = v;
        while !Stretch::ONE.allows(self.delay[x], self.direct[x]) {
            late.push(x);
            x = self
                .short
                .parent(x)
                .expect("the root has delay 0 and is never late");
        }
        for x in late.into_iter().rev() {
            self.relax(
                self.short.parent(x).expect("a late node is not the root"),
                x,
            );
        }
    }
}

#[cfg(test)]
#[expect(clippy::float_cmp, reason = "these figures are exact")]
mod tests;
