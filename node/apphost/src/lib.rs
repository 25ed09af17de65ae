//! Runs an application's WebAssembly program at a node.
//!
//! A node starts `opus-apphost` for each application that has such a program. Like any component,
//! it runs as a separate process in the node's sandbox (`docs/operating/sandbox.md`).
//! WebAssembly adds a second layer of isolation: the program sees only its memory and its imports.
//!
//! [`http`] runs standard `wasi:http` components. [`module`] runs modules with the imports `hear`
//! and `say`.
//!
//! Source: Opus 1 (sites run third-party code, as in Active Networks).

#![warn(missing_docs)]

mod engine;
pub mod http;
pub mod module;
mod sys;
