//! The program `opus-node`: its command line, and the process around one running node.
//!
//! [`daemon`] starts [`opus_runtime`] with its files, socket, signals and log. [`runner`] starts
//! components. [`names`] and [`gateway`] direct the clients of services to replicas. [`cli`] holds
//! the commands, most of which call a running node over its socket.

mod backup;
pub mod cli;
pub mod daemon;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod gateway;
pub mod invite;
pub mod names;
pub mod runner;
mod sys;
pub mod systemd;
