//! Code on demand: nodes fetch an item by its digest from any peer that has it.
//!
//! An application can bring its own program, which nodes run in a sandbox. The spec contains only
//! the program's digest. When a node needs the program, [`Fetch`] queries its neighbours and the
//! network's directory. It downloads the item in parts from the first peer that answers, and
//! verifies the digest. The node then serves the item itself, so popular programs have more
//! sources.
//!
//! The crate does not decide which programs run, and it stores nothing on disk. It leaves directory
//! access to the node, through [`Event::Seek`] and [`Event::Publish`].
//!
//! That is version 1, which released nodes use. Version 2, in [`spread`], moves the content of
//! hosted applications: the verified pieces of a [`manifest`], from several holders at once.
//!
//! Weaknesses of version 1: an item comes from one peer at a time, and can be verified only when it
//! is complete. A malicious peer can therefore waste up to [`ITEM_BYTES_MAX`] before it is
//! penalised. Items are not confidential.
//!
//! Source: Opus 1 and 2 (sites host third-party code; in Active Networks, nodes load missing code
//! from the previous hop).

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod download;
mod machine;
pub mod manifest;
pub mod spread;
mod store;
#[cfg(test)]
mod tests;
mod wire;

pub use crate::{
    machine::{Command, Config, Event, Fetch},
    wire::{Digest, ITEM_BYTES_MAX, Message, PART_BYTES},
};
