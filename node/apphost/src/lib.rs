//! Runs an application's WebAssembly program at a node.
//!
//! A node starts `opus-apphost` for each application that has such a program. Like any component,
//! it runs as a separate process in the node's sandbox (`docs/operating/sandbox.md`).
//! WebAssembly adds a second layer of isolation: the program sees only its own memory and the six
//! functions of the module `opus` ([`guest`]). These exchange frames and replies, store state, and
//! write to the log. A program that computes for too long between two host calls is terminated.
//!
//! [`member`] implements the host side: the attachment to the node, and the [`clients`] of a
//! service.
//!
//! Limitations: the budget is CPU time, of which a slow node provides little. Such programs
//! target `wasm32-unknown-unknown`, without WASI. [`http`] runs standard `wasi:http` components.
//!
//! Source: Opus 1 (sites run third-party code, as in Active Networks).

#![warn(missing_docs)]

pub mod clients;
pub mod guest;
pub mod http;
pub mod member;
mod sys;
pub mod world;
