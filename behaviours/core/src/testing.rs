//! Test support: a small network in virtual time, checks of the machine contract, and input
//! generation from bytes.
//!
//! Every message goes through the real codec, so each test also covers the wire format.

mod capture;
pub mod contract;
mod draw;
mod net;

pub use self::{
    draw::{Draw, Drawn},
    net::{LinkFault, Net, Wake},
};
pub use crate::seed::test_seed;
