//! The crate from outside: the protocol, the client, the golden vectors, hostile bytes.

#![expect(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "helpers of tests are tests too, and a test names what it is about"
)]

mod budget;
mod cddl;
mod client;
mod desk;
mod features;
mod protocol;
mod python;
mod sealed;
mod state;
mod tunnel;
mod vectors;
mod versions;
