//! The results of one tree-building algorithm across all worlds and knobs.

use opus_model::{Stretch, Tree, lower_bound};
use opus_report::console::Append;

use super::worlds::World;

/// Alpha values of Figure 2, denser where the curves bend.
pub(super) const ALPHAS: [f64; 15] = [
    1.0,
    1.05,
    1.1,
    1.15,
    1.2,
    1.25,
    1.3,
    1.4,
    1.5,
    1.6,
    1.75,
    2.0,
    2.5,
    3.0,
    f64::INFINITY,
];

/// The results of one algorithm, by ascending alpha.
#[derive(Debug)]
pub(super) struct Series {
    /// Name of the algorithm in rows and legends.
    pub(super) name: &'static str,
    pub(super) points: Vec<Point>,
}

/// The results for one alpha, averaged over all worlds unless noted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    /// From 1 to infinity.
    pub(super) alpha: f64,
    /// Number of trees.
    pub(super) draws: usize,
    /// Cost relative to the minimum spanning tree.
    pub(super) cost_mst: f64,
    /// Cost relative to the lightest shortest path tree.
    pub(super) cost_spt: f64,
    /// Lower bound for this alpha, relative to the minimum spanning tree.
    pub(super) bound_mst: f64,
    /// Cost of the star (unicast) relative to the minimum spanning tree.
    pub(super) star_mst: f64,
    /// RDP of a node.
    pub(super) rdp_mean: f64,
    /// Largest RDP of a tree.
    pub(super) rdp_max_mean: f64,
    /// Largest RDP of all trees.
    pub(super) rdp_max: f64,
}

/// One tree per alpha and world. Trees span the rows of the world's matrix and are rooted at row 0.
pub(super) type Trees = Vec<(Stretch, Vec<Tree>)>;

impl Series {
    /// Calls `build` for each world and each of [`ALPHAS`]. The trees must be rooted at row 0.
    pub(super) fn of(
        name: &'static str,
        worlds: &[World],
        mut build: impl FnMut(&World, Stretch) -> Tree,
    ) -> Self {
        let knobs = ALPHAS
            .into_iter()
            .filter_map(|alpha| Stretch::new(alpha).ok());
        let trees: Trees = knobs
            .map(|alpha| {
                let trees = worlds.iter().map(|world| build(world, alpha));
                (alpha, trees.collect())
            })
            .collect();
        Self::of_trees(name, worlds, &trees)
    }

    /// Evaluates existing trees.
    pub(super) fn of_trees(name: &'static str, worlds: &[World], trees: &Trees) -> Self {
        let points = trees
            .iter()
            .map(|(alpha, trees)| point(worlds, *alpha, trees));
        Self {
            name,
            points: points.collect(),
        }
    }
}

fn point(worlds: &[World], alpha: Stretch, trees: &[Tree]) -> Point {
    let draws = worlds.len();
    let mut point = Point {
        alpha: alpha.factor(),
        draws,
        ..Point::default()
    };
    for (world, tree) in worlds.iter().zip(trees) {
        let (cost, rdp) = (tree.cost(&world.matrix), tree.rdp(&world.matrix));
        let share = |value: f64| value / draws as f64;
        point.cost_mst += share(cost / world.mst_ms);
        point.cost_spt += share(cost / world.spt_ms);
        point.bound_mst += share(lower_bound(&world.matrix, 0, alpha) / world.mst_ms);
        point.star_mst += share(world.star_ms / world.mst_ms);
        point.rdp_mean += share(rdp.mean);
        point.rdp_max_mean += share(rdp.max);
        point.rdp_max = point.rdp_max.max(rdp.max);
    }
    point
}

/// Formats the cost panel as CSV, with one row per series and alpha.
pub(super) fn cost_csv(series: &[Series]) -> String {
    let head = "series,alpha,draws,cost_over_mst,cost_over_spt,bound_over_mst,star_over_mst\n";
    csv(series, head, |point| {
        [
            point.cost_mst,
            point.cost_spt,
            point.bound_mst,
            point.star_mst,
        ]
    })
}

/// Formats the RDP panel as CSV, with one row per series and alpha.
pub(super) fn rdp_csv(series: &[Series]) -> String {
    let head = "series,alpha,draws,rdp_mean,rdp_max_mean,rdp_max\n";
    csv(series, head, |point| {
        [point.rdp_mean, point.rdp_max_mean, point.rdp_max]
    })
}

fn csv<const N: usize>(
    series: &[Series],
    head: &str,
    columns: impl Fn(&Point) -> [f64; N],
) -> String {
    let mut csv = head.to_owned();
    for Series { name, points } in series {
        for point in points {
            write!(csv, "{name},{},{}", point.alpha, point.draws);
            for value in columns(point) {
                write!(csv, ",{value:.6}");
            }
            csv.push('\n');
        }
    }
    csv
}
