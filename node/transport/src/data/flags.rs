//! The flags of frames. Programs see all but `CONTINUED` and [`HIDDEN`].

/// Earlier frames were lost, or the previous message was cut.
pub const LOST: u8 = 2;
/// The last frame of a stream.
pub(crate) const LAST: u8 = 4;
/// Set on every delivery of a direct frame.
pub(crate) const DIRECT: u8 = 8;
/// The frame may be a duplicate.
pub(crate) const DUPLICATE: u8 = 16;
/// The message continues in the next frame.
pub(crate) const MORE: u8 = 32;
/// The direct frame continues the message of the previous frame.
pub(crate) const CONTINUED: u8 = 64;
/// The delivery is a notice, not a frame. No delivery has `CONTINUED`, so they share the bit.
pub const NOTICE: u8 = 64;
/// The delivery is a peer's own frame, which is acknowledged in its turn but not passed on.
pub const HIDDEN: u8 = 128;
