//! Generates transit-stub networks in the style of GT-ITM.
//!
//! Transit domains are placed in a square world, each with its routers in a smaller square. Stub
//! domains surround each transit router and connect to it by one link. Domain sizes vary around
//! their means, but the totals are fixed. Within a domain, each pair of routers is linked with a
//! given probability, resampled until the domain is connected. Linked transit domains have two
//! links between them. A link's length is the distance between its ends, and at least 1 ms of round
//! trip.
//!
//! A stub domain has one uplink, so a shortest path either stays within the stub or crosses the
//! backbone. Any delay therefore takes three lookups, and memory is about 200 bytes per router
//! instead of 8 per pair.
//!
//! Limits: there is no multihoming, stub-to-stub link or policy routing, so delays form a metric.
//! Unlike in GT-ITM, the world does not grow with the number of routers.
//!
//! Source: Zegura, Calvert, Bhattacharjee 1996, "How to model an internetwork"; the defaults are
//! those of its sample `ts600` (`3 0 0 / 3 20 3 1.0 / 8 20 3 0.5 / 8 10 3 0.5`).

use opus_core::Seed;
use opus_model::{Graph, graph::NODES_MAX, shortest_paths};
use thiserror::Error;

mod draft;

/// Minimum link length in round-trip milliseconds, as in GT-ITM.
pub const LINK_MS_MIN: f64 = 1.0;

/// Shape and size of a generated network; the default has 600 routers.
#[derive(Clone, Debug, PartialEq)]
pub struct Parameters {
    /// Transit domains.
    transit_domains: usize,
    /// Mean number of routers of a transit domain.
    transit_nodes: usize,
    /// Mean number of stub domains at a transit router.
    stubs: usize,
    /// Mean number of routers of a stub domain.
    stub_nodes: usize,
    /// Probability that two transit domains are linked; above 0.
    domain_links: f64,
    /// Probability that two routers of a transit domain are linked; above 0.
    transit_links: f64,
    /// Probability that two routers of a stub domain are linked; above 0.
    stub_links: f64,
    /// Side of the world, milliseconds of round trip.
    world_ms: f64,
    /// Side of the square of a transit domain, at most the world's.
    transit_ms: f64,
    /// Side of the square of a stub domain, at most the world's.
    stub_ms: f64,
}

/// The network would have too many routers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{0} routers (at most {NODES_MAX})")]
pub struct TooManyRouters(usize);

impl Default for Parameters {
    fn default() -> Self {
        // GT-ITM derives the sides from the counts. These are the sides of its sample.
        Self {
            transit_domains: 3,
            transit_nodes: 8,
            stubs: 3,
            stub_nodes: 8,
            domain_links: 1.0,
            transit_links: 0.5,
            stub_links: 0.5,
            world_ms: 219.0,
            transit_ms: 110.0,
            stub_ms: 52.0,
        }
    }
}

impl Parameters {
    /// Grows the default counts in turn until `members` occupy at most five sixths of the routers.
    /// [`TransitStub::new`] rejects the result above about 80,000 members.
    pub fn for_members(members: usize) -> Self {
        let mut parameters = Self::default();
        let members = members.min(NODES_MAX);
        for turn in 0.. {
            let routers = parameters.routers();
            if routers - routers / 6 >= members {
                break;
            }
            match turn % 4 {
                0 => parameters.stubs += 1,
                1 => parameters.stub_nodes += 1,
                2 => parameters.transit_nodes += 1,
                _ => parameters.transit_domains += 1,
            }
        }
        parameters
    }

    /// The default counts in a world whose side is `world_ms` of round trip. Panics unless that is
    /// between 1 ms and 10 s.
    pub fn for_world(world_ms: f64) -> Self {
        assert!((1.0..=10_000.0).contains(&world_ms), "{world_ms} ms");
        Self {
            world_ms,
            transit_ms: world_ms / 2.0,
            stub_ms: world_ms / 4.0,
            ..Self::default()
        }
    }

    /// Total number of routers.
    fn routers(&self) -> usize {
        self.transit_domains * self.transit_nodes * (1 + self.stubs * self.stub_nodes)
    }
}

/// A generated network of routers. Transit routers come first, then stub routers by stub.
#[derive(Clone, Debug, PartialEq)]
pub struct TransitStub {
    transit_routers: usize,
    /// Round-trip times between transit routers, row-major, microseconds.
    backbone_us: Vec<u32>,
    stubs: Vec<Stub>,
    /// The stub of each stub router.
    stub_of: Vec<u32>,
    links: Vec<(usize, usize, f64)>,
}

#[derive(Clone, Debug, PartialEq)]
struct Stub {
    /// The transit router to which the stub is linked.
    gateway: usize,
    first_router: usize,
    /// Round-trip time from each router to the gateway, microseconds.
    up_us: Vec<u32>,
    /// Round-trip times within the stub in microseconds, row-major.
    within_us: Vec<u32>,
}

impl TransitStub {
    /// Generates a network. Equal parameters and seeds give equal networks. Errors:
    /// [`TooManyRouters`].
    pub fn new(parameters: &Parameters, seed: Seed) -> Result<Self, TooManyRouters> {
        if parameters.routers() > NODES_MAX {
            return Err(TooManyRouters(parameters.routers()));
        }
        let draft = draft::draw(parameters, seed.derive("transit-stub", 0).rng());
        let transit_routers = draft.transit_routers;
        let backbone = all_pairs(transit_routers, &draft.backbone);
        let mut stubs = Vec::with_capacity(draft.stubs.len());
        let mut stub_of = Vec::new();
        let mut links = draft.backbone;
        for (number, domain) in (0_u32..).zip(draft.stubs) {
            let first_router = transit_routers + stub_of.len();
            // The gateway is an extra node after the stub's routers.
            let nodes = domain.routers + 1;
            let rtt_us = all_pairs(nodes, &domain.links);
            let row = |router: usize| &rtt_us[router * nodes..router * nodes + domain.routers];
            stubs.push(Stub {
                gateway: domain.gateway,
                first_router,
                up_us: row(domain.routers).to_vec(),
                within_us: (0..domain.routers).flat_map(row).copied().collect(),
            });
            stub_of.resize(stub_of.len() + domain.routers, number);
            let global = |node: usize| {
                if node == domain.routers {
                    domain.gateway
                } else {
                    first_router + node
                }
            };
            links.extend(
                domain
                    .links
                    .iter()
                    .map(|&(u, v, us)| (global(u), global(v), us)),
            );
        }
        Ok(Self {
            transit_routers,
            backbone_us: backbone,
            stubs,
            stub_of,
            links,
        })
    }

    /// Number of routers.
    pub const fn routers(&self) -> usize {
        self.transit_routers + self.stub_of.len()
    }

    /// Round-trip time of the shortest path between two routers, microseconds. Panics out of range.
    pub fn rtt_us(&self, a: usize, b: usize) -> u32 {
        if let (Some(stub), Some(other)) = (self.stub(a), self.stub(b))
            && stub.first_router == other.first_router
        {
            let row = (a - stub.first_router) * stub.up_us.len();
            return stub.within_us[row + b - stub.first_router];
        }
        let ((up_a, a), (up_b, b)) = (self.up(a), self.up(b));
        up_a + self.backbone_us[a * self.transit_routers + b] + up_b
    }

    /// The routers and links, lengths in milliseconds of round trip.
    pub fn graph(&self) -> Graph {
        let links: Vec<_> = self
            .links
            .iter()
            .map(|&(u, v, us)| (u, v, us / 1e3))
            .collect();
        Graph::new(self.routers(), &links).expect("drawn links join drawn routers")
    }

    fn stub(&self, router: usize) -> Option<&Stub> {
        let stub = self.stub_of[router.checked_sub(self.transit_routers)?];
        Some(&self.stubs[stub as usize])
    }

    /// Returns the round trip from a router to its transit router, and that router's index.
    fn up(&self, router: usize) -> (u32, usize) {
        self.stub(router).map_or((0, router), |stub| {
            (stub.up_us[router - stub.first_router], stub.gateway)
        })
    }
}

/// Shortest paths of all pairs of a small connected graph with whole lengths, row-major.
fn all_pairs(nodes: usize, links: &[(usize, usize, f64)]) -> Vec<u32> {
    let graph = Graph::new(nodes, links).expect("drawn links join drawn routers");
    (0..nodes)
        .flat_map(|from| shortest_paths(&graph, from))
        .map(whole_us)
        .collect()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "whole and positive; 2^32 us would be 4,000 s, which no checked world reaches"
)]
const fn whole_us(us: f64) -> u32 {
    us as u32
}

#[cfg(test)]
mod tests;
