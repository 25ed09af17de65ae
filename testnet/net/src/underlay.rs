//! Generates overlays whose links share an underlying router network, for testing multipath plans.
//!
//! Routers in the unit square are linked to their nearest neighbours. Each site has two access
//! lines to different routers. An overlay link follows the shortest route between one access line
//! of each site. Every access line and router link on that route is a shared-risk group, common to
//! both directions and to all overlay links that use it. Most groups almost never fail, but a few
//! are down about 1 % of the time.
//!
//! Limits: an outage lasts at least as long as a frame is in flight, and loss does not depend on
//! load.
//!
//! Source: Opus 3.4 asks for overlays that match "the failure characteristics of the underlying
//! network"; the shape is that of Waxman 1988, "Routing of multipoint connections".

use opus_core::{Rng, Seed};
use opus_model::{Graph, Link, Network, shortest_paths};
use rand::{Rng as _, RngExt};

/// Milliseconds across the unit square, one way.
const SIDE_MS: f64 = 45.0;
/// Forwarding delay per router.
const ROUTER_MS: f64 = 0.3;
/// Number of nearest sites to which each site links.
const NEAREST: usize = 4;

/// The routers and sites with their links.
struct Underlay {
    routers: Vec<Coordinates>,
    graph: Graph,
    /// Distance of each pair of routers.
    distance: Vec<Vec<f64>>,
    /// Ends of the router links. The index of a link is its shared-risk group.
    wires: Vec<(usize, usize)>,
    sites: Vec<UnderlaySite>,
}

struct UnderlaySite {
    place: Coordinates,
    /// Router and shared-risk group of each access line.
    lines: [(usize, usize); 2],
}

type Coordinates = (f64, f64);

/// Outage and loss probabilities of an access line or router link.
#[derive(Clone, Copy, Debug)]
struct FailureRates {
    outage: f64,
    loss: f64,
}

/// Generates a connected overlay of `sites` nodes, at least 6. Equal seeds give equal overlays.
///
/// Every link has a reverse link, and each send costs 1.
pub fn overlay(sites: usize, seed: Seed) -> Network {
    assert!(sites >= 6, "each site has {NEAREST} neighbours and more");
    let mut rng = seed.derive("underlay", sites as u64).rng();
    loop {
        let underlay = Underlay::draw(sites, &mut rng);
        let pairs = underlay.pairs(&mut rng);
        let linked: Vec<_> = pairs.iter().map(|&(u, v)| (u, v, 1.0)).collect();
        let overlay = Graph::new(sites, &linked).expect("pairs are of sites");
        if overlay.is_connected() {
            return underlay.overlay(&pairs, &mut rng);
        }
    }
}

impl Underlay {
    fn draw(sites: usize, rng: &mut Rng) -> Self {
        let routers: Vec<Coordinates> = (0..sites * 11 / 5)
            .map(|_| (rng.random(), rng.random()))
            .collect();
        let mut wires = nearest_pairs(&routers, 3);
        wires.extend(spanning(&routers));
        wires.sort_unstable();
        wires.dedup();
        let lengths: Vec<_> = wires
            .iter()
            .map(|&(a, b)| (a, b, between(routers[a], routers[b]).max(1e-6)))
            .collect();
        let graph = Graph::new(routers.len(), &lengths).expect("wires join routers");
        let distance = (0..routers.len())
            .map(|router| shortest_paths(&graph, router))
            .collect();
        let lines = wires.len();
        let sites = (0..sites)
            .map(|site| {
                let place = (rng.random(), rng.random());
                let near = nearest(&routers, place);
                let group = lines + 2 * site;
                UnderlaySite {
                    place,
                    lines: [(near[0], group), (near[1], group + 1)],
                }
            })
            .collect();
        Self {
            routers,
            graph,
            distance,
            wires,
            sites,
        }
    }

    /// Links each site to its nearest sites, and with probability one half to a random site.
    fn pairs(&self, rng: &mut Rng) -> Vec<(usize, usize)> {
        let places: Vec<Coordinates> = self.sites.iter().map(|site| site.place).collect();
        let mut pairs = nearest_pairs(&places, NEAREST);
        for site in 0..places.len() {
            let other = rng.random_range(0..places.len());
            if other != site && rng.random() {
                pairs.push((site.min(other), site.max(other)));
            }
        }
        pairs.sort_unstable();
        pairs.dedup();
        pairs
    }

    fn overlay(&self, pairs: &[(usize, usize)], rng: &mut Rng) -> Network {
        let groups = self.wires.len() + 2 * self.sites.len();
        let rates: Vec<FailureRates> = (0..groups)
            .map(|group| {
                if group < self.wires.len() {
                    FailureRates::of_wire(rng)
                } else {
                    FailureRates::of_line(rng)
                }
            })
            .collect();
        let mut links = Vec::new();
        for &(u, v) in pairs {
            let routes = self.routes(u, v);
            // Policy, not delay alone, decides which provider a route takes.
            let (delay_ms, groups) = &routes[usize::from(rng.random_bool(0.4))];
            let passes: f64 = groups.iter().map(|&at| 1.0 - rates[at].loss).product();
            for (from, to) in [(u, v), (v, u)] {
                links.push(Link {
                    loss: 1.0 - passes,
                    groups: groups.clone(),
                    ..Link::new(from, to, *delay_ms)
                });
            }
        }
        let outages = rates.iter().map(|rates| rates.outage).collect();
        Network::new(self.sites.len(), links, outages).expect("drawn within bounds")
    }

    /// Returns delay and groups of the four routes between two sites, one per pair of access lines,
    /// shortest first.
    fn routes(&self, u: usize, v: usize) -> Vec<(f64, Vec<usize>)> {
        let (u, v) = (&self.sites[u], &self.sites[v]);
        let mut routes = Vec::new();
        for (from, first) in u.lines {
            for (to, last) in v.lines {
                let mut groups = self.wires_between(from, to);
                groups.extend([first, last]);
                let length = self.distance[from][to]
                    + between(self.routers[from], u.place)
                    + between(self.routers[to], v.place);
                let delay_ms = SIDE_MS * length + ROUTER_MS * groups.len() as f64;
                routes.push((delay_ms.max(1.0), groups));
            }
        }
        routes.sort_by(|a, b| a.0.total_cmp(&b.0));
        routes
    }

    /// Groups of the router links on the shortest route.
    fn wires_between(&self, from: usize, to: usize) -> Vec<usize> {
        let mut groups = Vec::new();
        let mut at = to;
        while at != from {
            let before = |&&(next, length): &&(usize, f64)| self.distance[from][next] + length;
            let neighbours = self.graph.neighbours(at).iter();
            let &(next, _) = neighbours
                .min_by(|a, b| before(a).total_cmp(&before(b)))
                .expect("routers are connected");
            let wire = (at.min(next), at.max(next));
            groups.push(self.wires.binary_search(&wire).expect("it is a link"));
            at = next;
        }
        groups
    }
}

impl FailureRates {
    /// Samples a router link: 80 % are good, 15 % mediocre and 5 % bad.
    fn of_wire(rng: &mut Rng) -> Self {
        let (outage, loss) = match rng.random_range(0..100) {
            0..80 => ((1e-5, 1e-4), (1e-4, 1e-3)),
            80..95 => ((2.5e-4, 2e-3), (2e-3, 1e-2)),
            _ => ((4e-3, 1.6e-2), (1e-2, 5e-2)),
        };
        Self::between(outage, loss, rng)
    }

    /// Samples an access line: 88 % are good and the rest bad.
    fn of_line(rng: &mut Rng) -> Self {
        let (outage, loss) = match rng.random_range(0..100) {
            0..88 => ((5e-6, 5e-5), (5e-5, 5e-4)),
            _ => ((1e-3, 1e-2), (3e-3, 2e-2)),
        };
        Self::between(outage, loss, rng)
    }

    fn between(outage: (f64, f64), loss: (f64, f64), rng: &mut Rng) -> Self {
        Self {
            outage: log_uniform(outage, rng),
            loss: log_uniform(loss, rng),
        }
    }
}

/// Samples log-uniformly between `min` and `max`.
fn log_uniform((min, max): (f64, f64), rng: &mut Rng) -> f64 {
    // Use square roots, which give the same result on every platform, unlike `powf`.
    let (mut value, mut root) = (min, max / min);
    let mut bits = rng.next_u32();
    for _ in 0..u32::BITS {
        root = root.sqrt();
        if bits & 1 == 1 {
            value *= root;
        }
        bits >>= 1;
    }
    value
}

fn between(a: Coordinates, b: Coordinates) -> f64 {
    let (x, y) = (a.0 - b.0, a.1 - b.1);
    (x * x + y * y).sqrt()
}

/// Returns the indices of all points, sorted by distance from `from`.
fn nearest(places: &[Coordinates], from: Coordinates) -> Vec<usize> {
    let mut order: Vec<usize> = (0..places.len()).collect();
    order.sort_by(|&a, &b| between(places[a], from).total_cmp(&between(places[b], from)));
    order
}

/// Links each point to its nearest neighbours and returns the distinct pairs in ascending order.
fn nearest_pairs(places: &[Coordinates], others: usize) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    for (place, &at) in places.iter().enumerate() {
        let near = nearest(places, at)
            .into_iter()
            .filter(|&other| other != place);
        pairs.extend(
            near.take(others)
                .map(|other| (place.min(other), place.max(other))),
        );
    }
    pairs.sort_unstable();
    pairs.dedup();
    pairs
}

/// A minimum spanning tree, as ascending pairs. Source: Prim 1957.
fn spanning(places: &[Coordinates]) -> Vec<(usize, usize)> {
    let mut tree = Vec::new();
    let mut nearest: Vec<(f64, usize)> = places
        .iter()
        .map(|&at| (between(at, places[0]), 0))
        .collect();
    let mut outside: Vec<usize> = (1..places.len()).collect();
    while let Some(next) =
        (0..outside.len()).min_by(|&a, &b| nearest[outside[a]].0.total_cmp(&nearest[outside[b]].0))
    {
        let place = outside.swap_remove(next);
        let to = nearest[place].1;
        tree.push((place.min(to), place.max(to)));
        for &other in &outside {
            let length = between(places[place], places[other]);
            if length < nearest[other].0 {
                nearest[other] = (length, place);
            }
        }
    }
    tree
}
