//! How the bytes of a node travel: libp2p, metering and the data plane.
//!
//! [`net`] builds the transports and composes the protocols into one behaviour. [`traffic`] counts
//! and limits what they carry. [`data`] moves frames between connections and local programs, past
//! the event loop. This crate does not decide which peers an application uses.

pub mod data;
pub mod net;
mod sys;
pub mod task;
pub mod traffic;
