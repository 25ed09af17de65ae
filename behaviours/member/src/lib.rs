//! Decides which nodes take part in a closed network.
//!
//! The *network key* signs one spec, the *charter*, which lists the expelled nodes. An *inviter*
//! has the charter's permit to serve. A member's *certificate* is that permit with the inviter's
//! signature of the member's id. Certificates do not expire, so no clock and no absent node can
//! stop a network. A new node gets its certificate in exchange for the [`Ticket`] of its code.
//!
//! Before a connection is used, each end sends a [`Hello`] and answers the other's with a
//! [`HelloReply`]. [`Admission`] makes all decisions. Its driver carries the messages, stores the
//! state, and spreads the charter.
//!
//! Source: `docs/security.md`, "Closed networks".

#![forbid(unsafe_code)]

mod admission;
mod charter;
mod guests;
#[cfg(test)]
mod tests;
mod wire;

pub use self::{
    admission::{Admission, AppointError, Membership},
    charter::{ClosedNetwork, NetworkKey},
    guests::{ADMITTED_MAX, Admitted, GuestList, Invitation, InviteError, Ticket},
    wire::{Hello, HelloReply, LIMITS, Refusal},
};
