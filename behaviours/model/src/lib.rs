//! The mathematics of Opus on plain data and dense indices: delay matrices, graphs, the central
//! algorithms that the live overlays are measured against, and network coordinates.
//!
//! A node is a row, `0..n`. A [`Matrix`] holds the round-trip time of every pair in milliseconds,
//! which is both the delay and, by default, the cost of a link. From it come the minimum spanning
//! tree ([`mst`]), the lightest shortest path tree ([`spt`]) and the light approximate shortest
//! path tree between both ([`last`](fn@last)); a [`Tree`] answers what it costs and how much later
//! its nodes hear than they would directly (RDP, the relative delay penalty), and [`lower_bound`]
//! what no tree within the same bound can undercut. For several senders there is the k-spanner
//! ([`spanner`](fn@spanner)). Where a link costs something else than its delay, [`Weights`] are two
//! matrices: bounds are over the delays alone, objectives over the costs alone. A [`Graph`] of
//! routers and links becomes a matrix by [`shortest_paths`]. A [`Coordinate`] estimates a delay
//! that nobody measured. What counts say of a probability, and how surely, is a [`Beta`]; whether
//! two things fail together by more than chance, [`significance`]; what a plan is worth in truth, a
//! [`Feedback`]. Who should get which slots for what service is worth to everybody is what a
//! [`Market`] finds out of an [`Instance`].
//!
//! It deliberately knows no peer, no clock and no randomness, and depends on no crate of ours: what
//! is true here is true for the simulator, the node and the offline tool alike.
//!
//! Weaknesses: a matrix is square and dense, 8 bytes a pair, 1.1 GiB at the limit of 12,000 rows;
//! sums of floats are compared with a relative tolerance of 1e-9, so trees whose costs differ by
//! less may be taken for equal. Nothing here uses a function whose last bit differs by platform.
//!
//! Source: Opus 3.1, 3.2.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod audience;
pub mod availability;
pub mod bearings;
pub mod beta;
pub mod bound;
mod class;
pub mod coordinate;
pub mod feedback;
mod fit;
pub mod flow;
mod frontier;
pub mod grant;
pub mod graph;
pub mod last;
pub mod matrix;
pub mod money;
pub mod multicast;
pub mod network;
pub mod paths;
mod place;
pub mod plan;
pub mod position;
pub mod reliability;
pub mod rule;
pub mod service;
pub mod significance;
pub mod span;
pub mod spanner;
pub mod stretch;
pub mod terms;
#[cfg(test)]
mod tests;
pub mod tree;
pub mod utility;
pub mod weights;
pub mod why;

pub use crate::{
    bearings::Bearings,
    beta::Beta,
    bound::lower_bound,
    class::Class,
    coordinate::Coordinate,
    feedback::Feedback,
    graph::{Graph, GraphError, shortest_paths},
    last::last,
    matrix::{Matrix, MatrixError},
    network::{Flow, Link, LinkFault, Network, NetworkError},
    place::Place,
    position::Position,
    reliability::{Estimate, Method, Sampling, reliability, reliability_over},
    span::{mst, spt, star_cost},
    spanner::{Spanner, Stretches, spanner},
    stretch::{BelowOne, Stretch},
    tree::{Rdp, Tree, TreeError, delays_from_root},
    weights::{OtherNodes, Weights},
};
