//! Benchmarks that compare Opus with other systems on the same machine.
//!
//! [`relay`] measures the forwarding of frames over real connections, and [`tunnel`] measures port
//! forwarding. The other systems run as their own programs, so none of them is linked.

#![forbid(unsafe_code)]

pub mod relay;
mod server;
pub mod tunnel;
