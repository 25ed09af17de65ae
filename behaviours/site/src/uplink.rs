//! The uplink: how many children this node feeds in each overlay, given its line and its limits.
//!
//! The node measures the rate of each stream (`gauge.rs`) and divides 80 % of its upload limit,
//! and of its line (`line.rs`), among its overlays (`divide.rs`, `upload.rs`). A member must know
//! the rate before it accepts a child, so the root announces it, and presumes one until frames flow
//! (`rate.rs`).
//!
//! From 80 % of the limit, the node raises its link price. From 90 %, one child per heartbeat has
//! to move to another parent.
//!
//! Streams with `delivery.sender_copies` arrive in bursts, so their rate is a mean over many
//! seconds.
//!
//! Limitations: rates are sampled once a second, so a stream that suddenly becomes much faster
//! overloads weak relays for up to two seconds. The root trusts the limits that members report.

mod divide;
mod gauge;
mod line;
mod rate;
mod reports;
mod share;
mod shortage;
mod upload;

pub use self::{gauge::Traffic, shortage::Shortage};
pub(crate) use self::{share::UplinkShare, upload::Upload};
