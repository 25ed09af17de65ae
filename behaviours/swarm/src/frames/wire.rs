//! Protocol names and size limits of frames.

/// The libp2p protocol name.
pub const PROTOCOL: &str = opus_core::protocol!("frames");

/// Maximum frame size without the prefix: 64 bytes of header, 64 KiB of payload, a mark, a
/// signature, and the fields and signatures that a piece adds.
pub const FRAME_BYTES_MAX: usize = 64 + (64 << 10) + 64 + 232;

/// Size of the length prefix, bytes.
pub const PREFIX_BYTES: usize = 4;
