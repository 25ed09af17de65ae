//! HTTP for hosted applications: static sites, and the server loop of a replica.
//!
//! [`respond`] answers a request from a manifest and a [`Source`] of verified pieces. A replica
//! reads the pieces from disk, and a gateway requests them from replicas, so both answer alike.
//! [`Replica`] runs a site or another [`Handler`], reports to its node, and follows updates.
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
mod transfer;

pub use self::{
    cache::{Cache, Source},
    reply::{Body, full, plain},
    server::{Handler, NODE_HEADER, Replica, log},
    site::respond,
    site_replica::{MANIFEST_HEADER, PIECE_PATH, serve_site},
};
