//! How all programs of Opus read files, and how they show text that others wrote.
//!
//! [`file`](mod@file) reads within a size limit, [`decode`] turns the bytes into text, and
//! [`terminal`] keeps text from controlling a terminal. Payloads are streams, and have no limit.

#![forbid(unsafe_code)]

mod encoding;
pub mod file;
pub mod terminal;

pub use self::encoding::{DecodeError, decode, decode_stored};
