//! A replicated key-value store for each application: one Raft group, at its owner's chosen hosts.
//!
//! [`Stores`] is all that a node runs. It keeps a *copy* for each spec that lists the node, serves
//! other nodes' messages, and sends the calls of local programs to a host. openraft orders the
//! writes, and redb keeps each copy, behind a journal. Sockets, files and clocks come from an
//! [`Environment`], so the tests run this code on a paused clock, with disks that lose power.
//!
//! Our own decisions are pure functions: `command` applies a write, `backlog` admits one, `members`
//! chooses the next change of a group, `freshness` tells whether a read may be local,
//! `space` how the files share their reservation, and `trust` whether a restored copy may vote.
//!
//! Limitations: Raft survives crashes, but no host that lies. A minority accepts no writes, and no
//! host is replaced without the owner.
//!
//! Source: Opus 2.1 (replicated services); staleness as in TACT; `docs/internals/state.md`.

mod app;
mod backlog;
mod caller;
mod command;
mod environment;
mod freshness;
pub mod fuzz;
mod host;
mod keeper;
mod key;
mod members;
mod peers;
mod raft;
mod ranges;
mod space;
mod spares;
mod storage;
mod stores;
mod transport;
mod trust;
mod wire;

pub use self::{
    app::{StoreApp, StoreId},
    caller::Caller,
    environment::{Environment, LinkError, StoreFile, StoreLane},
    space::RESERVE_FACTOR,
    storage::{
        is_damage,
        stopped::{RestoredCopy, StoppedExport},
    },
    stores::{ReadTurns, Stores},
    wire::MESSAGE_BYTES_MAX,
};
