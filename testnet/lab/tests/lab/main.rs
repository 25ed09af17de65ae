//! The lab's tests: real swarms, Noise, yamux, IPC over emulated links, in virtual time.

#![expect(clippy::unwrap_used, reason = "helpers of tests fail by panic")]

mod cell;
mod chaos;
mod closed;
mod common;
mod complete;
mod connections;
mod dial;
mod directory;
mod doctor;
mod hierarchy;
mod planned;
mod town;
mod tree;
