//! Tests of complete data planes over real sockets, in virtual time.
//!
//! Each node is only a swarm with its frame channels and forwarding core. All nodes run on one
//! thread with a paused clock, which [`time`] advances only after the kernel has delivered all
//! packets. Delays and losses therefore come from a [`wire`] alone, even on a busy machine.

#![cfg(test)]

mod hostile;
#[cfg(target_os = "linux")]
mod kernel;
mod loss;
mod node;
mod stream_wire;
mod stuck;
mod time;
mod unconnected;
mod wire;
