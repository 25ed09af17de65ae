//! The extremes between which a LAST lies: the minimum spanning tree and the lightest shortest path
//! tree. Also the star, which gives the cost of unicast.

use crate::{matrix::Matrix, stretch::at_most, tree::Tree, weights::Weights};

/// Minimum spanning tree of a matrix of costs, by Prim's algorithm from `root`: exact, `O(n^2)`.
///
/// Among equal edges the lower row is attached first, by the edge seen first. Panics if `root` is
/// out of range. Source: Prim 1957.
pub fn mst(matrix: &Matrix, root: usize) -> Tree {
    assert!(root < matrix.len(), "root {root} of {}", matrix.len());
    let mut parent = vec![None; matrix.len()];
    let mut waiting: Vec<(usize, f64)> = (0..matrix.len())
        .filter(|&v| v != root)
        .map(|v| (v, f64::INFINITY))
        .collect();
    let mut latest = root;
    while !waiting.is_empty() {
        let row = matrix.row(latest);
        let mut nearest = 0;
        for at in 0..waiting.len() {
            let (v, known) = waiting[at];
            if row[v] < known {
                waiting[at].1 = row[v];
                parent[v] = Some(latest);
            }
            if waiting[at].1 < waiting[nearest].1 {
                nearest = at;
            }
        }
        // `remove`, not `swap_remove`: the rows still waiting stay ascending, for the ties.
        latest = waiting.remove(nearest).0;
    }
    Tree::new(parent).expect("Prim attaches each row to one attached before")
}

/// Lightest shortest path tree: each node's parent is the cheapest node on a shortest path to
/// `root`.
///
/// `parent(v)` is the cheapest `u` with `D(root, u) + D(u, v) <= D(root, v)`, at a relative
/// tolerance of 1e-9. Ties go to the root, then to the lowest row. The RDP is at most 1, and in a
/// metric no shortest path tree is lighter. `O(n^2)`. Panics if `root` is out of range. Source:
/// Opus 3.1.
pub fn spt<'a>(weights: impl Into<Weights<'a>>, root: usize) -> Tree {
    let weights = weights.into();
    let direct = weights.delay().row(root);
    let parent_of = |v: usize| {
        let (delay, cost) = (weights.delay().row(v), weights.cost().row(v));
        let mut best = root;
        for u in 0..weights.len() {
            // Strictly nearer to the root: the tolerance alone could close a loop.
            let on_the_way = direct[u] < direct[v] && at_most(direct[u] + delay[u], direct[v]);
            if on_the_way && cost[u] < cost[best] {
                best = u;
            }
        }
        best
    };
    let parent = (0..weights.len())
        .map(|v| (v != root).then(|| parent_of(v)))
        .collect();
    Tree::new(parent).expect("each parent is strictly nearer to the root")
}

/// Cost of the star: the sum of all links from `root`, in the unit of the matrix; for a delay
/// matrix milliseconds. Panics if `root` is out of range.
pub fn star_cost(matrix: &Matrix, root: usize) -> f64 {
    matrix.row(root).iter().sum()
}
