//! Which node may take which role in an application.
//!
//! A node that the role's audience includes needs no permit. If the audience is narrow, it still
//! signs its root announcements and addresses. For all others, every node verifies for itself:
//!
//! | subject | evidence | without it |
//! |---|---|---|
//! | local program | a permit in its request | refused; ended when the permit lapses |
//! | root | its permit, and its signature of the announcement | ignored; the known root stays |
//! | sender in a group | its permit, in the join and in the sender list | its frames are dropped |
//! | replica | its permit, and its signature of its addresses | it gets no clients |
//! | receiver | its permit, in the join | the root refuses it |
//! | client of a private service | its permit, on request | the replica's node refuses it |
//!
//! Evidence is missing if a list had no room for it, a permit was renewed, or a peer has removed
//! it. A node then requests it over the protocol `permit` ([`Exchange`]) from the root, or from the
//! node that it concerns.
//!
//! The same protocol carries the keys of sealed frames to a narrow audience ([`KeyMessage`]).
//!
//! Limitation: every member holds the key of the frame tags, so a modified member can forge frames
//! unless they are signed, or sealed with a key that it lacks.

mod clients;
mod exchange;
pub(crate) mod frame_keys;
mod permits;
mod requests;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod wire;

pub(crate) use self::permits::{Effect, Permits, RootReview, denial};
pub use self::{
    exchange::{Command, Event, Exchange},
    frame_keys::{KeyGrant, KeyMessage, KeyStep},
    permits::{Config, Input},
    wire::Message,
};
