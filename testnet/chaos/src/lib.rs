//! Drawn workloads and faults, and the checker of their history.
//!
//! The simulator, the lab and the network namespaces share this crate, so that all three test the
//! same promises. A driver draws a [`Plan`] from a seed, starts its nodes and programs, injects the
//! faults and writes down what it observes as [`Observation`]s. A calm without faults follows.
//! [`check_safety`] judges the whole history, and [`check_recovery`] its end. After a failure,
//! [`shrink`] finds the faults that matter.
//!
//! This crate runs nothing and knows no protocol. A seed fixes the plan, but only the simulator
//! also repeats the run exactly.
//!
//! [`check_safety`] notices missing frames only when a later one arrives. [`check_tails`] finds
//! the others, if the driver silences its senders.

#![forbid(unsafe_code)]

mod check;
mod fault;
mod history;
mod plan;
mod shrink;

pub use crate::{
    check::{Breach, check_recovery, check_safety, check_tails},
    fault::{Disturbance, Fault, FaultKind, Misconduct, Shutdown},
    history::{ConnectionEvent, DEADLINE, FrameId, History, KEEP, Observation},
    plan::{App, FaultEdge, NodePlan, Plan, PlanBounds, StreamPlan},
    shrink::shrink,
};
