//! The HTTP listener of the status page, replicas, gateways and `opus-live`.
//!
//! [`listen`] accepts and admits the clients of a [`Port`]. The port wraps each socket as it needs,
//! for instance in a meter or in TLS, and passes it to [`serve`]. That speaks HTTP/1 or HTTP/2, and
//! closes connections that exceed their [`Terms`]. [`metrics`] writes the formats of Prometheus.
//!
//! Limitations: there is no HTTP/3, and HTTP/2 ignores the priorities of streams.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod connection;
mod listener;
pub mod metrics;
#[cfg(test)]
mod tests;
mod watchdog;
mod watched;

pub use self::{
    connection::{Responder, serve},
    listener::{Port, Reception, listen},
    watchdog::{Dialect, Pressure, Terms},
};
