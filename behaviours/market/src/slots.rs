//! Slot counts in messages, leases and the ledger.

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

/// Maximum slot count that a peer may report.
pub const COUNT_MAX: u32 = 1 << 24;

/// A number of slots. Clamped to [`COUNT_MAX`] when decoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slots(pub u32);

impl Pack for Slots {
    fn pack(&self, to: &mut Writer) {
        self.0.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        u32::unpack(from).map(|count| Self(count.min(COUNT_MAX)))
    }
}
