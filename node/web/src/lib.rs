//! HTTP for hosted applications: static sites, and the server loop of a replica.
//!
//! [`respond`] answers a request from a manifest and a [`PieceReader`] that verifies. A replica
//! reads the pieces from disk, and a gateway requests them from replicas, so both answer alike.
//! [`WebReplica`] runs a site or another [`Handler`], reports to its node, and follows updates.
//!
//! Limitations: HTTP/1 only, one range for each request, and gzip as the only compression.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cache;
mod disk;
mod reply;
mod server;
mod site;
mod site_replica;
mod streamed;
mod sys;
mod transfer;
mod upload;

pub use self::{
    cache::{Cache, PieceReader},
    reply::{Body, full, plain},
    server::{Handler, NODE_HEADER, WebReplica, log},
    site::respond,
    site_replica::{MANIFEST_HEADER, PIECE_PATH, VISITS_HEADER, serve_site},
    streamed::streamed,
    upload::DrainedBody,
};
