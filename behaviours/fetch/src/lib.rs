//! The protocol `fetch`: spreads the content of hosted applications, and replaces lost copies.
//!
//! Each node that holds an application is a replica of its service, so one of them is the root.
//! Willing nodes learn of spec and root as all nodes do, and report to the root. It chooses as
//! many of them as the spec wants copies, and remembers the others as *spares*. Its reply, the
//! *roster*, lists all holders. They request the pieces that they lack from each other, as an
//! [`opus_crowd::Crowd`] decides, and verify each one. The *origin*, where the owner has deployed,
//! also collects the replicas' output. The reports about a static site also carry the entries of
//! its replica list.
//!
//! The machine, [`Spread`], keeps no content. The node's store reads and writes the pieces, which a
//! [`manifest`] lists. [`HostingRole`] decides whether the node holds and serves an application.
//! [`CopyProgress`], [`CopyRoom`] and [`ReleaseChoice`] make the decisions about each copy, and
//! [`Standby`] about its process.
//!
//! `send` and `receive` move their files with the same [`PieceTransfer`]. [`tree`] is their
//! manifest, and [`offer`] has their messages.
//!
//! [`module`] is a second protocol, which downloads WebAssembly modules by their digest.
//!
//! Weaknesses: the root is trusted with the roster, and each node with its report. A node can
//! claim a copy that it does not keep. Copies go to the first nodes that report, wherever they are.
//!
//! Source: Opus 1 and 2 (sites host third-party code; in Active Networks, nodes load missing code
//! from the previous hop).

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod choice;
mod command;
mod ctx;
mod digest;
mod entries;
mod holding;
mod machine;
pub mod manifest;
mod mirror;
pub mod module;
pub mod offer;
mod progress;
mod role;
mod room;
mod standby;
#[cfg(test)]
mod tests;
mod tracker;
mod transfer;
pub mod tree;
mod turns;
mod wire;

pub use crate::{
    choice::ReleaseChoice,
    command::{Command, Event, HostingTerms, PieceRef},
    digest::Digest,
    holding::Holding,
    machine::Spread,
    mirror::{FetchWindow, MirrorChoice},
    progress::{CopyFacts, CopyProgress, DiskCommand},
    role::{Clearance, Consent, Headroom, HostingFacts, HostingRole},
    room::{CopyRoom, RoomShortage},
    standby::{Standby, StandbyFacts, StandbyStop},
    transfer::{PieceTransfer, TransferOutput, WINDOW_BYTES_MAX},
    wire::{Holder, HolderDuty, HolderRoster, HolderState, Message, PART_BYTES, TransferStep},
};
