//! Test support: a small network in virtual time, checks of the machine contract, and input
//! generation from bytes.
//!
//! Every message goes through the real codec, so each test also covers the wire format.

mod capture;
pub mod contract;
mod draw;
mod golden;
mod net;
mod solo;

pub use self::{
    draw::{Draw, Drawn},
    golden::Golden,
    net::{LinkFault, Net, Wake},
    solo::{Drained, drain, feed, fire_until, messages},
};
pub use crate::seed::test_seed;

/// The identity of test node `index`.
pub fn node(index: u32) -> crate::NodeId {
    crate::NodeId::from_index(index)
}
