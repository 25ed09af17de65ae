//! Tunnel sessions: the connections of all clients from one node to the replicas at another.
//!
//! A [`Session`] outlives the connections that carry it. Each client has a *channel*, whose frames
//! travel on one of two *lanes*: `urgent` for small writes and control frames, and `bulk` for the
//! rest. Each lane has a substream of its own, so a download does not delay a shell. The sender
//! keeps a lane's frames until they are acknowledged, and repeats them on the lane's next
//! substream, where the receiver skips duplicates. Datagrams are never repeated.
//!
//! [`Paths`] chooses the connections, and decides when to dial and when to give up. The client's
//! node is the *dialler*: it opens all channels and substreams. A [`PeerPath`] does the dialling
//! for the node's other users of a peer.
//!
//! No type here is a `Machine`, because payload bypasses the event loop. They have the same
//! contract: no clock, I/O or randomness.

#![forbid(unsafe_code)]

mod budget;
mod channels;
mod connection;
mod cut;
mod datagrams;
mod detour;
mod flight;
mod frame;
mod outbox;
mod path_age;
mod paths;
mod peer_path;
mod reader;
mod report;
mod session;
mod substream;
#[cfg(test)]
mod tests;
mod window;

pub use self::{
    budget::{Budget, Loan},
    connection::{Carrier, Connection},
    cut::Cut,
    frame::{HEADER, Hello, Slot, unknown_session},
    outbox::SessionTask,
    path_age::Via,
    paths::{PathAction, Paths},
    peer_path::{PeerAction, PeerPath},
    report::PathOutlook,
    session::{Opened, Session, Side},
    substream::SubstreamId,
};
