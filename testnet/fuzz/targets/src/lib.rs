//! Fuzz targets: one for each codec of untrusted bytes, and one for each protocol machine.
//!
//! A target panics if a property is violated and has no other effect. `testnet/fuzz` passes the
//! targets to libFuzzer. On every `cargo test`, `tests/corpus.rs` runs them on the committed corpus
//! and on mutations of it.
//!
//! - Codec targets ([`codec`], [`ipc`]) check that no input panics and that decoded values survive
//!   a round trip.
//! - Machine targets ([`dicast`], [`overlay`], [`probe`], [`relay`]) interpret the bytes as
//!   commands, connection events, peer messages and time steps (`drive.rs`). After each input they
//!   check the contract of [`opus_core::Machine`]. Sent messages must decode, and equal inputs must
//!   give equal outputs.
//!
//! Reads past the end of the input return zeros, so every input is valid and a shorter input is a
//! simpler run.
//!
//! A run has only one machine, and the input plays all its peers. Interactions between machines are
//! tested by the schedules of `opus-dicast` and by the simulator.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

use opus_core::testing::Draw;
use opus_model::Position;

pub mod codec;
pub mod dicast;
mod drive;
pub mod ipc;
pub mod overlay;
pub mod probe;
pub mod relay;

/// Maximum input size. Longer inputs are truncated.
pub const INPUT_MAX: usize = 4 << 10;

/// A named fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name used in `testnet/fuzz/fuzz_targets` and `testnet/fuzz/corpus`.
    pub name: &'static str,
    /// Panics if a property is broken.
    pub run: fn(&[u8]),
}

/// All targets, sorted by name.
pub const TARGETS: [Target; 14] = [
    target("core_cbor", codec::core_cbor),
    target("core_datagram", codec::core_datagram),
    target("core_pack", codec::core_pack),
    target("dicast_machine", dicast::machine),
    target("dicast_wire", codec::dicast_wire),
    target("ipc_frames", ipc::frames),
    target("overlay_machine", overlay::machine),
    target("overlay_wire", codec::overlay_wire),
    target("probe_machine", probe::machine),
    target("probe_wire", codec::probe_wire),
    target("relay_core", relay::core),
    target("relay_header", codec::relay_header),
    target("site_spec", codec::site_spec),
    target("site_wire", codec::site_wire),
];

const fn target(name: &'static str, run: fn(&[u8])) -> Target {
    Target { name, run }
}

/// Draws a position as a peer might report it, including values far out of range.
fn position(draw: &mut Draw<'_>) -> Position {
    Position(draw.any(), draw.any(), draw.any())
}
