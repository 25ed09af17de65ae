//! Tunnel version 1: yamux over one substream, with a stream for each client.
//!
//! The first release needs it, since it has no other version. Each end has one entry point:
//! [`LegacyTunnel`] at the gateway, and [`serve_tunnel`] at the replica's node.
//!
//! A stream begins with the service's overlay id (8 bytes, big endian). The other end connects to
//! the replica's first TCP port and replies with one byte, `ACCEPTED` or any other value. The
//! client's data follows. Older nodes take a cut for a clean end, and serve 256 clients per peer.

mod dial;
mod serve;
mod stream;

pub(super) use self::{dial::LegacyTunnel, serve::serve_tunnel};
