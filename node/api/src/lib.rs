//! What a running node shows to programs and people.
//!
//! [`service`] answers the requests of `opus-ipc/1`, and [`page`] renders the status page and the
//! metrics. Both reach the event loop of [`opus_runtime`] only through its handle.

pub mod page;
pub mod service;
