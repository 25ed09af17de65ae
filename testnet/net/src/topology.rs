//! The delay of every ordered pair of nodes.

use std::time::Duration;

use opus_core::Seed;
use opus_model::{
    Graph, Matrix, MatrixError,
    matrix::{ROWS_MAX, RTT_MS_MAX},
    shortest_paths,
};
use thiserror::Error;

use crate::{regions::Regions, transit_stub::TransitStub};

/// Nodes `0..n` and the round-trip time of each pair.
#[derive(Clone, Debug)]
pub struct Topology {
    delays: Delays,
    /// The router of each node, or `None` for a matrix or regions.
    members: Option<Vec<usize>>,
}

#[derive(Clone, Debug)]
enum Delays {
    /// Stored per pair of nodes, 8 bytes each.
    Matrix(Matrix),
    /// Computed on demand. Memory grows only with the number of routers.
    TransitStub(TransitStub),
    /// Computed on demand. Memory grows only with the number of nodes.
    Regions(Regions),
}

/// The requested members cannot be placed in the topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BadMembers {
    /// Fewer than two members, or more than there are locations.
    #[error("cannot place {asked} members; the number must be between 2 and {places}")]
    Number {
        /// Number of members requested.
        asked: usize,
        /// Number of available routers or matrix rows.
        places: usize,
    },
    /// Two members have no path between them, or it is too long.
    #[error("no path from router {from} to router {to} is shorter than {RTT_MS_MAX} ms")]
    NotConnected {
        /// Router of one member.
        from: usize,
        /// Router of the other member.
        to: usize,
    },
}

impl From<Matrix> for Topology {
    fn from(matrix: Matrix) -> Self {
        Self {
            delays: Delays::Matrix(matrix),
            members: None,
        }
    }
}

impl From<Regions> for Topology {
    fn from(regions: Regions) -> Self {
        Self {
            delays: Delays::Regions(regions),
            members: None,
        }
    }
}

impl Topology {
    /// Places `members` nodes at distinct random routers of `graph`, whose lengths are round-trip
    /// milliseconds. Runs Dijkstra from each member and stores 8 bytes per pair. Errors:
    /// [`BadMembers`].
    pub fn of_graph(graph: &Graph, members: usize, seed: Seed) -> Result<Self, BadMembers> {
        let members = drawn(members, graph.nodes().min(ROWS_MAX), graph.nodes(), seed)?;
        let mut from_member = (usize::MAX, Vec::new());
        let matrix = Matrix::from_fn(members.len(), |u, v| {
            if from_member.0 != u {
                from_member = (u, shortest_paths(graph, members[u]));
            }
            from_member.1[members[v]]
        });
        let matrix = matrix.map_err(|error| unconnected(&error, &members))?;
        Ok(Self {
            delays: Delays::Matrix(matrix),
            members: Some(members),
        })
    }

    /// Places `members` nodes at distinct random routers of a generated network. Transit and stub
    /// routers are equally likely, as in the literature. Errors: [`BadMembers`].
    pub fn of_transit_stub(
        network: TransitStub,
        members: usize,
        seed: Seed,
    ) -> Result<Self, BadMembers> {
        let members = drawn(members, network.routers(), network.routers(), seed)?;
        Ok(Self {
            delays: Delays::TransitStub(network),
            members: Some(members),
        })
    }

    /// Number of nodes; at least 2.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a topology has at least two nodes"
    )]
    pub fn len(&self) -> usize {
        match &self.delays {
            Delays::Matrix(matrix) => matrix.len(),
            Delays::Regions(regions) => regions.len(),
            Delays::TransitStub(_) => self.routers().map_or(0, <[usize]>::len),
        }
    }

    /// The router of each node, or `None` for a matrix or regions.
    pub fn routers(&self) -> Option<&[usize]> {
        self.members.as_deref()
    }

    /// Round-trip time in whole microseconds; 0 only from a node to itself. Panics out of range.
    pub fn rtt_us(&self, u: usize, v: usize) -> u64 {
        match &self.delays {
            Delays::Matrix(matrix) => micros(matrix.rtt_ms(u, v)),
            Delays::Regions(regions) => 2 * u64::from(regions.one_way_us(u, v)),
            Delays::TransitStub(network) => {
                let members = self.members.as_deref().unwrap_or_default();
                u64::from(network.rtt_us(members[u], members[v]))
            }
        }
    }

    /// Starts loading the positions of two nodes of a regions topology, the only large kind.
    pub(crate) fn prefetch(&self, u: usize, v: usize) {
        if let Delays::Regions(regions) = &self.delays {
            regions.prefetch(u);
            regions.prefetch(v);
        }
    }

    /// One-way delay, which is half the round trip. An odd microsecond goes to the direction
    /// towards the higher index, so both directions add up exactly. Panics out of range.
    pub fn one_way(&self, from: usize, to: usize) -> Duration {
        let rtt_us = self.rtt_us(from, to);
        Duration::from_micros(if from < to {
            rtt_us.div_ceil(2)
        } else {
            rtt_us / 2
        })
    }

    /// A lower bound of the one-way delay between distinct nodes. It is zero for a generated
    /// transit-stub network. For a matrix, this reads every pair.
    pub fn one_way_min(&self) -> Duration {
        let nodes = 0..self.len();
        let us = match &self.delays {
            Delays::Matrix(_) => {
                let pairs = nodes.flat_map(|u| (0..u).flat_map(move |v| [(u, v), (v, u)]));
                pairs.map(|(u, v)| self.rtt_us(u, v) / 2).min()
            }
            Delays::Regions(regions) => {
                let access = nodes.map(|node| regions.access_us(node)).min();
                access.map(|us| 2 * u64::from(us))
            }
            Delays::TransitStub(_) => None,
        };
        Duration::from_micros(us.unwrap_or(0))
    }

    /// Returns all round-trip times. Errors: there are too many nodes for a matrix.
    pub fn to_matrix(&self) -> Result<Matrix, MatrixError> {
        match &self.delays {
            Delays::Matrix(matrix) => Ok(matrix.clone()),
            Delays::TransitStub(_) | Delays::Regions(_) => {
                Matrix::from_fn(self.len(), |u, v| self.rtt_us(u, v) as f64 / 1e3)
            }
        }
    }
}

/// Samples `members` distinct values from `0..places`.
fn drawn(
    members: usize,
    members_max: usize,
    places: usize,
    seed: Seed,
) -> Result<Vec<usize>, BadMembers> {
    if members < 2 || members > members_max {
        return Err(BadMembers::Number {
            asked: members,
            places: members_max,
        });
    }
    let mut rng = seed.derive("members", 0).rng();
    Ok(rand::seq::index::sample(&mut rng, places, members).into_vec())
}

/// Converts a matrix error. Lengths and counts are already validated, so only a missing or overlong
/// path can cause it.
fn unconnected(error: &MatrixError, members: &[usize]) -> BadMembers {
    let (line, column) = match *error {
        MatrixError::NotANumber { line, column, .. }
        | MatrixError::Negative { line, column }
        | MatrixError::TooLong { line, column } => (line, column),
        MatrixError::Ragged { .. }
        | MatrixError::NotSquare { .. }
        | MatrixError::TooFew(_)
        | MatrixError::TooMany(_) => (1, 1),
    };
    BadMembers::NotConnected {
        from: members[line - 1],
        to: members[column - 1],
    }
}

/// Converts a matrix value to whole microseconds.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a matrix value is within 0 and 1e7 ms"
)]
fn micros(rtt_ms: f64) -> u64 {
    (rtt_ms * 1e3).round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transit_stub::Parameters;

    #[test]
    fn one_way_delays_add_up_to_the_round_trip() {
        let topology = Topology::from(Matrix::parse("0 0.005\n0.005 0").unwrap());
        assert_eq!(topology.rtt_us(0, 1), 5);
        assert_eq!(topology.one_way(0, 1), Duration::from_micros(3));
        assert_eq!(topology.one_way(1, 0), Duration::from_micros(2));
        assert_eq!(topology.one_way(1, 1), Duration::ZERO);
        assert_eq!(topology.one_way_min(), Duration::from_micros(2));
        assert_eq!(topology.routers(), None);
    }

    #[test]
    fn graph_delays_are_shortest_path_lengths() {
        let graph = Graph::new(4, &[(0, 1, 1.5), (1, 2, 2.0), (2, 3, 4.0), (0, 3, 20.0)]).unwrap();
        let topology = Topology::of_graph(&graph, 4, Seed::new(2)).unwrap();
        let routers = topology.routers().unwrap();
        let node = |router| routers.iter().position(|&at| at == router).unwrap();
        assert_eq!(topology.rtt_us(node(0), node(3)), 7_500);
        assert_eq!(topology.rtt_us(node(2), node(0)), 3_500);
        let drawn = |seed| {
            let topology = Topology::of_graph(&graph, 3, Seed::new(seed)).unwrap();
            topology.routers().unwrap().to_vec()
        };
        assert_eq!(drawn(1), drawn(1));
        assert!((0..20).any(|seed| drawn(seed) != drawn(1)));
    }

    #[test]
    fn members_that_cannot_be_drawn_are_refused() {
        let graph = Graph::new(3, &[(0, 1, 1.0)]).unwrap();
        let of = |members| Topology::of_graph(&graph, members, Seed::new(0)).unwrap_err();
        let number = |asked, places| BadMembers::Number { asked, places };
        assert_eq!(of(1), number(1, 3));
        assert_eq!(of(4), number(4, 3));
        assert!(matches!(of(3), BadMembers::NotConnected { .. }));
        let network = TransitStub::new(&Parameters::default(), Seed::new(0)).unwrap();
        let too_many = Topology::of_transit_stub(network, 601, Seed::new(0)).unwrap_err();
        assert_eq!(too_many, number(601, 600));
    }

    #[test]
    fn matrix_matches_the_generated_topology() {
        let network = TransitStub::new(&Parameters::default(), Seed::new(3)).unwrap();
        let regions = Regions::new(50, Seed::new(3)).unwrap();
        for topology in [
            Topology::of_transit_stub(network, 50, Seed::new(3)).unwrap(),
            Topology::from(regions),
        ] {
            assert_eq!(topology.len(), 50);
            let copy = Topology::from(topology.to_matrix().unwrap());
            for (u, v) in (0..50).flat_map(|u| (0..50).map(move |v| (u, v))) {
                assert_eq!(copy.rtt_us(u, v), topology.rtt_us(u, v));
                assert_eq!(copy.one_way(u, v), topology.one_way(u, v));
                assert!(u == v || topology.one_way_min() <= topology.one_way(u, v));
            }
        }
    }
}
