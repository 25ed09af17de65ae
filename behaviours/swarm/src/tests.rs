//! Tests with real swarms: two honest nodes, or one node and a hostile peer. Most use the memory
//! transport with Noise and yamux, in virtual time. Messages and frames each have a real-time test
//! over loopback TCP, and timed frames are tested over QUIC.

mod channels;
mod circuits;
mod dials;
mod hostile;
mod lab;
pub(crate) mod messages;
mod plane;
mod streams;
mod timed;
mod toy;
