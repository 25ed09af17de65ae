//! A topology of nodes clustered around centres in a square, each with its own access line.
//!
//! Delays are computed on demand from positions, which takes 16 bytes per node and no matrix. The
//! one-way delay is the distance between two nodes plus both access delays. Positions and access
//! delays are whole microseconds, and distances are rounded up. Delays are therefore symmetric,
//! satisfy the triangle inequality exactly, and are the same on every platform.
//!
//! The offset from a centre is the sum of twelve uniform draws minus six. This is nearly normal,
//! bounded at six standard deviations, and avoids logarithms, which differ between platforms.
//!
//! Limits: there is no routing and no shared link, and unlike the internet the delays never violate
//! the triangle inequality.

use opus_core::{Rng, Seed, cache::prefetch};
use rand::RngExt;
use thiserror::Error;

/// Maximum number of nodes, limited by index types elsewhere.
pub const NODES_MAX: usize = 1 << 24;
/// Number of centres. They are placed uniformly, and nodes pick one uniformly.
pub const REGIONS: usize = 24;
/// Side of the square, one way. It gives intercontinental delays of up to 130 ms.
pub const SIDE_MS: f64 = 80.0;

/// The distances of a topology, one way. All must be far below a minute.
#[derive(Clone, Copy, Debug)]
pub struct RegionParameters {
    /// Side of the square.
    pub side_ms: f64,
    /// Standard deviation of a node's offset from its centre, per axis.
    pub sigma_ms: f64,
    /// Minimum and maximum access delay, sampled uniformly.
    pub access_ms: (f64, f64),
}

/// The number of nodes is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("nodes {0} is not between 2 and {NODES_MAX}")]
pub struct BadRegions(usize);

/// The positions and access delays of all nodes.
#[derive(Clone, Debug)]
pub struct Regions {
    centres: Vec<Point>,
    nodes: Vec<PlacedNode>,
}

/// A point in the plane, in one-way microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    /// Horizontal coordinate. It may lie outside the square.
    pub x_us: i32,
    /// Vertical coordinate.
    pub y_us: i32,
}

#[derive(Clone, Copy, Debug)]
struct PlacedNode {
    place: Point,
    access_us: u32,
    region: u8,
}

impl Point {
    /// Returns the distance to `other` in microseconds, rounded up.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the sum of squares is below 2^52, its root exact to far below a microsecond"
    )]
    pub fn to_us(self, other: Self) -> u32 {
        let across = i64::from(self.x_us) - i64::from(other.x_us);
        let up = i64::from(self.y_us) - i64::from(other.y_us);
        ((across * across + up * up) as f64).sqrt().ceil() as u32
    }
}

impl Regions {
    /// Generates `nodes` nodes. A node's position depends only on the seed and its index, so a
    /// larger network extends a smaller one. Errors: [`BadRegions`].
    pub fn new(nodes: usize, seed: Seed) -> Result<Self, BadRegions> {
        let world = RegionParameters {
            side_ms: SIDE_MS,
            sigma_ms: 6.0,
            access_ms: (1.0, 10.0),
        };
        Self::with_parameters(&world, nodes, seed)
    }

    /// Like [`Self::new`], with other distances.
    pub fn with_parameters(
        parameters: &RegionParameters,
        nodes: usize,
        seed: Seed,
    ) -> Result<Self, BadRegions> {
        if !(2..=NODES_MAX).contains(&nodes) {
            return Err(BadRegions(nodes));
        }
        let mut rng = seed.derive("centres", 0).rng();
        let mut along = || micros(parameters.side_ms * rng.random::<f64>());
        let centres: Vec<Point> = (0..REGIONS)
            .map(|_| Point {
                x_us: along(),
                y_us: along(),
            })
            .collect();
        let mut rng = seed.derive("places", 0).rng();
        let nodes = (0..nodes).map(|_| node(parameters, &centres, &mut rng));
        Ok(Self {
            nodes: nodes.collect(),
            centres,
        })
    }

    /// Number of nodes; at least 2.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a topology has at least two nodes"
    )]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The centres of the regions.
    pub fn centres(&self) -> &[Point] {
        &self.centres
    }

    /// The region of a node: an index into [`Self::centres`]. Panics out of range.
    pub fn region(&self, node: usize) -> usize {
        usize::from(self.nodes[node].region)
    }

    /// The position of a node. Panics out of range.
    pub fn place(&self, node: usize) -> Point {
        self.nodes[node].place
    }

    /// The one-way access delay of a node in microseconds. Panics out of range.
    pub fn access_us(&self, node: usize) -> u32 {
        self.nodes[node].access_us
    }

    /// The one-way delay in microseconds, which is zero only if `u == v`. Panics out of range.
    pub fn one_way_us(&self, u: usize, v: usize) -> u32 {
        if u == v {
            return 0;
        }
        let (one, other) = (&self.nodes[u], &self.nodes[v]);
        (one.place.to_us(other.place) + one.access_us + other.access_us).max(1)
    }

    pub(crate) fn prefetch(&self, node: usize) {
        prefetch(&self.nodes[node]);
    }

    /// Returns all nodes sorted by distance from a centre, then by index. Panics out of range.
    pub fn by_distance(&self, region: usize) -> Vec<usize> {
        let centre = self.centres[region];
        let mut nodes: Vec<usize> = (0..self.len()).collect();
        nodes.sort_by_cached_key(|&node| (self.nodes[node].place.to_us(centre), node));
        nodes
    }
}

fn node(parameters: &RegionParameters, centres: &[Point], rng: &mut Rng) -> PlacedNode {
    let region = rng.random_range(0..centres.len());
    let centre = centres[region];
    let x_us = centre.x_us + scatter(parameters.sigma_ms, rng);
    let y_us = centre.y_us + scatter(parameters.sigma_ms, rng);
    let (min, max) = parameters.access_ms;
    let access = micros(min + (max - min) * rng.random::<f64>());
    PlacedNode {
        place: Point { x_us, y_us },
        access_us: access.unsigned_abs(),
        region: u8::try_from(region).expect("at most 256 regions"),
    }
}

/// Twelve uniform draws have variance 1 and mean 6.
fn scatter(sigma_ms: f64, rng: &mut Rng) -> i32 {
    let sum: f64 = (0..12).map(|_| rng.random::<f64>()).sum();
    micros(sigma_ms * (sum - 6.0))
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "at most SIDE_MS, far below 2^31 microseconds"
)]
fn micros(ms: f64) -> i32 {
    (ms * 1e3).round() as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(nodes: usize, seed: u64) -> Regions {
        Regions::new(nodes, Seed::new(seed)).unwrap()
    }

    fn row(regions: &Regions) -> Vec<u32> {
        (0..regions.len())
            .map(|node| regions.one_way_us(0, node))
            .collect()
    }

    #[test]
    fn delays_depend_only_on_seed_and_node_index() {
        assert_eq!(row(&regions(300, 5)), row(&regions(300, 5)));
        assert_ne!(row(&regions(300, 5)), row(&regions(300, 6)));
        assert_eq!(row(&regions(300, 5)), row(&regions(500, 5))[..300]);
    }

    #[test]
    fn delays_are_symmetric_positive_and_obey_the_triangle_inequality() {
        let regions = regions(60, 7);
        for u in 0..60 {
            assert_eq!(regions.one_way_us(u, u), 0);
            for v in (0..60).filter(|&v| v != u) {
                let direct = regions.one_way_us(u, v);
                assert!(direct > 0);
                assert_eq!(direct, regions.one_way_us(v, u));
                for w in 0..60 {
                    let around = regions.one_way_us(u, w) + regions.one_way_us(w, v);
                    assert!(direct <= around, "{u} {v} by {w}: {direct} > {around}");
                }
            }
        }
    }

    #[test]
    fn offsets_and_access_delays_match_their_distributions() {
        let regions = regions(20_000, 9);
        let mut squares = 0.0;
        for node in 0..20_000 {
            let place = regions.place(node);
            let off = f64::from(place.x_us - regions.centres()[regions.region(node)].x_us);
            squares += off * off;
            assert!((1_000..=10_000).contains(&regions.access_us(node)));
        }
        // The standard error over 20,000 draws is 0.5 %. Allow five times that.
        let sigma_us = (squares / 20_000.0_f64).sqrt();
        assert!((sigma_us - 6_000.0).abs() < 150.0, "{sigma_us}");
        let access: f64 = (0..20_000).map(|n| f64::from(regions.access_us(n))).sum();
        assert!((access / 20_000.0 - 5_500.0).abs() < 100.0, "{access}");
        let used = (0..20_000).map(|node| regions.region(node)).max();
        assert_eq!(used, Some(23));
    }

    #[test]
    fn delays_within_a_region_are_shorter() {
        let regions = regions(2_000, 11);
        let (mut within, mut beyond) = ((0_u64, 0_u64), (0_u64, 0_u64));
        for node in 1..2_000 {
            let sum = if regions.region(node) == regions.region(0) {
                &mut within
            } else {
                &mut beyond
            };
            sum.0 += u64::from(regions.one_way_us(0, node));
            sum.1 += 1;
        }
        assert!(within.0 * beyond.1 * 2 < beyond.0 * within.1);
        let nearest = regions.by_distance(3);
        let to_centre = |node: usize| regions.place(node).to_us(regions.centres()[3]);
        assert!(nearest.is_sorted_by_key(|&node| to_centre(node)));
        assert_eq!(nearest.len(), 2_000);
    }

    #[test]
    fn rejects_a_single_node() {
        assert!(Regions::new(1, Seed::new(0)).is_err());
    }
}
