//! The packet lab: real nodes with QUIC in virtual time, on lines whose rates nobody has told them.
//!
//! Each case runs `OPUS_RUNS` seeds, by default 3, from `OPUS_SEED` on, and prints its figures.
//! `RUST_LOG=debug` adds the events of all nodes.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "helpers of tests fail by panic")]
#![expect(clippy::print_stdout, reason = "the figures are a result")]

mod lines;
mod replay;
mod stream;
