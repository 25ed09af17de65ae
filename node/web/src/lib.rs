//! HTTP for hosted applications: static sites, and the server of a replica.
//!
//! [`respond`] answers a request from a [`SiteRelease`] and a [`PieceReader`] that verifies.
//! Holders and gateways both call it, so they answer alike. [`ReplicaServer`] runs a [`Handler`] at
//! a replica's port, and [`WebReplica`] does so in a component's process.
//!
//! Limitations: one range for each request. Compressed forms are kept only in memory.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cache;
mod disk;
mod process;
mod reply;
mod server;
mod site;
mod streamed;
mod transfer;
mod upload;

pub use self::{
    cache::{Cache, PieceReader},
    disk::DiskPieces,
    process::{WebReplica, log},
    reply::{Body, full, plain},
    server::{Handler, NODE_HEADER, ReplicaServer},
    site::{
        MANIFEST_HEADER, PIECE_PATH, SiteRelease, VISITS_HEADER, is_streamed, respond,
        respond_with_piece,
    },
    streamed::streamed,
    upload::DrainedBody,
};
