//! The mathematics of Opus, on plain data and dense indices.
//!
//! - Trees. A [`Matrix`] holds the round-trip time of every pair of nodes `0..n`. [`mst`], [`spt`]
//!   and [`last`](fn@last) build the centralised trees against which live overlays are measured. A
//!   [`Tree`] reports its cost and relative delay penalty (RDP), and [`lower_bound`] bounds the
//!   cost of any tree. [`spanner`](fn@spanner) serves several senders.
//! - Costs. By default a link costs its delay. [`Weights`] holds separate matrices: bounds then use
//!   the delays, and objectives the costs. [`shortest_paths`] gives the delays in a [`Graph`] of
//!   routers.
//! - Estimates. A [`Coordinate`] estimates unmeasured delays, and [`Beta`] a probability from
//!   counts. [`significance`] tests whether failures are correlated.
//! - Flows. [`plan`] and [`multicast`] choose the links of a flow, [`rule`] predicts the result,
//!   and [`Feedback`] corrects the target from delivery reports.
//! - Utility. [`utility`], [`service`] and [`terms`] compute the marginal values that the market
//!   trades on.
//!
//! This crate has no peers, clock or system randomness, so the simulator, the node and the offline
//! tool get the same results. It avoids floating-point functions whose rounding differs by
//! platform.
//!
//! Weaknesses: matrices are dense, at 8 bytes per pair, or 1.1 GiB at the limit of 12,000 rows.
//! Sums are compared with a relative tolerance of 1e-9, so trees whose costs differ by less may
//! count as equal.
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
mod total;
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
    place::OptionalPosition,
    position::Position,
    reliability::{Estimate, Method, Sampling, reliability, reliability_over},
    span::{mst, spt, star_cost},
    spanner::{Spanner, Stretches, spanner},
    stretch::{BelowOne, Stretch},
    tree::{Rdp, Tree, TreeError},
    weights::{SizeMismatch, Weights},
};
