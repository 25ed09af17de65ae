//! The number of the wire: one number for everything that nodes send to each other.
//!
//! Only nodes with the same number form a network. The number is part of every protocol name,
//! because machines talk before identify arrives, and undecodable messages get a peer banned.
//! Only the handshake, identify and `/opus/member/1` are the same for all numbers.
//!
//! A release that changes any golden bytes (`testing::Golden`) raises the number once.

/// The number of the wire. Releases up to 0.4.0 have 1.
pub const NUMBER: u8 = crate::wire_number!();

/// [`NUMBER`] as a literal, which `concat!` needs.
#[doc(hidden)]
#[macro_export]
macro_rules! wire_number {
    () => {
        2
    };
}

/// The libp2p name of one of our protocols, as in `/opus/2/site`.
#[macro_export]
macro_rules! protocol {
    ($name:literal) => {
        concat!("/opus/", $crate::wire_number!(), "/", $name)
    };
}
