//! Decides which nodes take part in a closed network.
//!
//! The *network key* signs one spec, the *charter*, which founds the network. An *inviter*
//! has the charter's permit to serve. A member's *certificate* is that permit with the inviter's
//! signature of the member's id. Certificates do not expire, so no clock and no absent node can
//! stop a network. A new node gets its certificate in exchange for the [`Ticket`] of its code.
//!
//! Before a connection is used, each end sends a [`Hello`] and answers the other's with a
//! [`HelloReply`]. [`Admission`] makes all decisions. Its driver carries the messages, stores the
//! state, and spreads the charter.
//!
//! All members also hold the *roster*: signed [`Statement`]s that name, group, renew and expel
//! machines, and that bind the short names of applications.
//! It only grows, so any two copies merge. [`RosterGossip`] spreads it, and finds out on demand
//! which machines are online. A stored charter may list expelled nodes too, and they stay so.
//! The roster also carries the logins of browsers at gateways, on which [`LoginBook`] decides.
//!
//! Source: `docs/security.md`, "Closed networks", and `docs/internals/roster.md`.

#![forbid(unsafe_code)]

mod admission;
mod certificate;
mod charter;
pub mod fuzz;
mod gossip;
mod guests;
mod logins;
mod machines;
pub mod names;
mod roster;
mod statement;
#[cfg(test)]
mod tests;
mod wire;

pub use self::{
    admission::{Admission, AppointError, CLAIMS_MAX, Membership},
    certificate::Certificate,
    charter::{ClosedNetwork, NetworkKey},
    gossip::{RosterCommand, RosterGossip, RosterMessage, SharedAdmission},
    guests::{ADMITTED_MAX, Admitted, GuestList, Invitation, InviteError, Ticket},
    logins::{
        BelievedDoor, DoorId, LinkError, LoginBook, LoginLink, LoginRecord, LoginToken, TokenHash,
        VisitorError,
    },
    machines::{MachineRecord, MachineState},
    roster::{EXPULSIONS_MAX, StatementError},
    statement::{SelfDescription, Statement},
    wire::{Hello, HelloReply, LIMITS, Refusal},
};
