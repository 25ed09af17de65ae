//! The protocol `module`: nodes fetch an item by its digest from any peer that has it.
//!
//! The items are the WebAssembly modules of `docs/reference/modules.md`. The entry point is
//! [`Fetch`].
//!
//! An application can bring its own program, which nodes run in a sandbox. The spec contains only
//! the program's digest. When a node needs the program, [`Fetch`] queries its neighbours and the
//! network's directory. It downloads the item in parts from the first peer that answers, and
//! verifies the digest. The node then serves the item itself, so popular programs have more
//! sources.
//!
//! The machine does not decide which programs run, and it stores nothing on disk. It leaves
//! directory access to the node, through [`Event::Seek`] and [`Event::Publish`].
//!
//! Weaknesses: an item comes from one peer at a time, and can be verified only when it is complete.
//! A malicious peer can therefore waste up to [`ITEM_BYTES_MAX`] before it is penalised. Items are
//! not confidential.

mod download;
mod machine;
mod store;
#[cfg(test)]
mod tests;
mod wire;

pub use self::{
    machine::{Command, Config, Event, Fetch},
    wire::{ITEM_BYTES_MAX, Message},
};
