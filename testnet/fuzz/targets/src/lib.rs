//! Fuzz targets: one for each codec of untrusted bytes, and one for each protocol machine.
//!
//! A target panics if a property is violated and has no other effect. `testnet/fuzz` passes the
//! targets to libFuzzer. In the system tier, [`corpus::replay`] runs them on the committed
//! corpus and on mutations of it.
//!
//! The codecs of `opus-runtime`, `opus-node` and `opus-live` have their targets in the module
//! `fuzz` of those crates, whose tests replay them. This crate therefore needs no libp2p.
//!
//! - Codec targets ([`codec`], [`ipc`], [`transfer`]) check that no input panics and that decoded
//!   values survive a round trip.
//! - Machine targets ([`crowd`], [`dicast`], [`overlay`], [`probe`], [`relay`]) interpret the bytes
//!   as commands, connection events, peer messages and time steps (`drive.rs`). After each input
//!   they check the contract of [`opus_core::Machine`]. Sent messages must decode, and equal inputs
//!   must give equal outputs.
//!
//! Reads past the end of the input return zeros, so every input is valid and a shorter input is a
//! simpler run.
//!
//! A run has only one machine, and the input plays all its peers. Interactions between machines are
//! tested by the schedules of `opus-dicast` and by the simulator.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod codec;
pub mod corpus;
pub mod crowd;
pub mod dicast;
mod drive;
pub mod ipc;
pub mod overlay;
pub mod probe;
pub mod relay;
pub mod transfer;

/// Maximum input size. Longer inputs are truncated.
pub const INPUT_MAX: usize = 4 << 10;

/// A target's name in `testnet/fuzz/Cargo.toml` and `testnet/fuzz/corpus`, and its function. The
/// function returns whether the input was valid.
pub type Target = (&'static str, fn(&[u8]) -> bool);

/// The targets of this crate, sorted by name.
pub const TARGETS: &[Target] = &[
    ("core_cbor", codec::core_cbor),
    ("core_datagram", codec::core_datagram),
    ("core_pack", codec::core_pack),
    ("crowd_machine", crowd::machine),
    ("crowd_wire", crowd::wire),
    ("dicast_machine", dicast::machine),
    ("dicast_wire", codec::message::<opus_dicast::Message>),
    (
        "exchange_wire",
        codec::message::<opus_market::exchange::Message>,
    ),
    ("spread_wire", codec::message::<opus_fetch::Message>),
    ("fetch_wire", codec::message::<opus_fetch::module::Message>),
    (
        "gateway_wire",
        codec::message::<opus_site::gateways::GatewayReport>,
    ),
    ("help_wire", codec::message::<opus_site::help::Message>),
    ("ipc_frames", ipc::frames),
    ("ipc_payloads", ipc::payloads),
    ("overlay_machine", overlay::machine),
    ("overlay_wire", codec::message::<opus_overlay::Message>),
    ("permit_wire", codec::permit_wire),
    ("probe_machine", probe::machine),
    ("probe_wire", codec::probe_wire),
    ("relay_core", relay::core),
    ("relay_file", relay::bulk::file),
    ("relay_header", codec::relay_header),
    ("relay_stream", relay::bulk::stream),
    ("sample_payloads", codec::sample_payloads),
    ("site_spec", codec::site_spec),
    ("site_wire", codec::site_wire),
    ("trader_wire", codec::trader_wire),
    ("transfer_manifest", transfer::manifest),
    ("transfer_wire", transfer::wire),
];
