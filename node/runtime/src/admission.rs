//! Drives the admission to a closed network: its file, and its exchange on each new connection.

pub(crate) mod exchange;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzz;
mod gatekeeper;
mod muxer;

pub(crate) use self::gatekeeper::load;
pub use self::gatekeeper::{FILE_PREFIX, Gatekeeper, ROSTER_PREFIX};
