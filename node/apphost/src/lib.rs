//! What runs an application's own program at a node: WebAssembly, and the small world it sees.
//!
//! A node starts `opus-apphost` for each application that brought a program, as it starts any
//! component: as a process of its own, behind all its walls (`docs/components.md`).
//! In here is a second wall. The program has its own memory and nothing else; whatever it wants it
//! asks of the module `opus`, six functions ([`guest`]): to hear and say frames and answers, to
//! keep a state, to write to its log. A program that computes for too long without a word is ended.
//!
//! [`member`] is the other side of that world: the attachment to the node, and a service's clients
//! ([`clients`]).
//!
//! Weakness: a program's time is its processor time, and a slow node gives it little of that. There
//! is no WASI: programs are built for `wasm32-unknown-unknown`.
//!
//! Source: Opus 1 (sites run code of others, as Active Networks do); `docs/wasm.md`.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod clients;
pub mod guest;
pub mod member;
pub mod world;
