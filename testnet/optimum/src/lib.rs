//! Exact slot allocation with full knowledge of the network.
//!
//! Nodes never run this solver. The simulator and `opus-plan allocate` compare the market's
//! results with it. [`instance`] describes a problem, and [`allocate`] solves it.
//!
//! Source: Opus 3.2.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod allocate;
pub mod instance;
