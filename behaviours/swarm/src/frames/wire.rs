//! Protocol names and size limits of frames.

/// The libp2p protocol name.
pub const PROTOCOL: &str = "/opus/frames/1";

/// The same for substreams whose frames may overtake those of others.
pub const STRIPE_PROTOCOL: &str = "/opus/frames/1/stripe";

/// Most bytes of a frame after its length: 64 of header and 64 KiB of payload.
pub const FRAME_BYTES_MAX: usize = 64 + (64 << 10);

/// Bytes of the length in front of a frame.
pub const PREFIX_BYTES: usize = 4;
