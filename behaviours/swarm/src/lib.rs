//! The adapter between the protocols and libp2p. It turns any [`Machine`](opus_core::Machine) into
//! a `NetworkBehaviour`, and moves frames between substreams and the forwarding core.
//!
//! [`Behaviour`] drives one machine. It turns connections into `Connected` and `Disconnected`, and
//! decoded messages into `Received`. One timer follows `poll_timeout`, and outputs are drained
//! after each call. Each peer has a mailbox with two bounded lanes, which one connection's handler
//! writes to a long-lived substream. A message is a length (u32, big endian) followed by CBOR.
//!
//! [`frames`] moves length-prefixed frames between substreams and a [`Plane`](frames::Plane), in
//! each connection's own task. [`streams`] provides raw byte streams for tunnels. The [`meter`]
//! counts all traffic and enforces the owner's limits.
//!
//! Simultaneous dials create two connections. Both ends prefer a direct one, then the one dialled
//! by the smaller identity, then the older. They accept substreams on all, and the spare one idles
//! out.
//!
//! A connection stays open while a machine at either end wants the peer, from `Dial` until
//! `Release`. That machine keeps its outbound substream open, which keeps the other end alive.
//! Other substreams close [`Config::linger`] after their last message. Frames do not keep a
//! connection alive.
//!
//! The crate is independent of any particular protocol, and ignores peers without an ed25519 key.
//!
//! Limitations: a message is lost silently if its substream breaks after the write. A peer can keep
//! a connection open by holding a substream, so the node must limit connections.

#![warn(missing_docs)]

mod behaviour;
mod clock;
mod connections;
mod counters;
mod dials;
pub mod frames;
mod handler;
mod identity;
mod mailbox;
pub mod meter;
mod opens;
mod quiet;
mod retry;
mod score;
pub mod streams;
#[cfg(test)]
mod tests;

pub use crate::{
    behaviour::{Behaviour, Config, Event},
    clock::Clock,
    connections::{is_dial_back, is_slowed_by_loss},
    counters::Stats,
    dials::Dials,
    handler::{FromHandler, Handler, inbound::parse as parse_message},
    identity::{node_id, peer_id},
    quiet::{Panicked, Quiet, QuietHandler},
};
