//! The files of a node: its configuration, identity and state.
//!
//! [`Layers`] merges the operator's files, variables and flags into a [`Config`], and [`settings`]
//! publishes its changes while the node runs. [`state`] is the data directory, which holds the
//! [`identity`]. This crate opens no connection.

mod config;
pub mod identity;
pub mod settings;
pub mod state;
pub mod wall_clock;

pub use self::config::*;
