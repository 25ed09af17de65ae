//! Messages of the protocol `module`, and their limits.

use bytes::Bytes;
use opus_core::{Limits, Malformed, Wire};
use serde::{Deserialize, Serialize};

use crate::{Digest, PART_BYTES};

/// Maximum size of an item in bytes. It must fit into one request on the node's socket.
pub const ITEM_BYTES_MAX: usize = 1_000_000;

/// Number of parts in the largest item.
pub(super) const PARTS_MAX: usize = ITEM_BYTES_MAX.div_ceil(PART_BYTES);

/// A message between two nodes. Each variant has a one-letter tag on the wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Asks whether the receiver has an item. A receiver without it does not reply.
    #[serde(rename = "w")]
    Who(Digest),
    /// The sender has the item, with this size in bytes.
    #[serde(rename = "h")]
    Has(Digest, u32),
    /// Requests the part with this zero-based index.
    #[serde(rename = "g")]
    Get(Digest, u32),
    /// Carries the part with this index.
    #[serde(rename = "p")]
    Part(Digest, u32, Bytes),
}

impl Wire for Message {
    const LIMITS: Limits = Limits {
        bytes: PART_BYTES + 64,
        depth: 3,
        items: 8,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        let part = |part: u32| (part as usize) < PARTS_MAX;
        let is_valid = match self {
            Self::Who(_) => true,
            Self::Has(_, bytes) => (1..=ITEM_BYTES_MAX).contains(&(*bytes as usize)),
            Self::Get(_, at) => part(*at),
            Self::Part(_, at, bytes) => part(*at) && (1..=PART_BYTES).contains(&bytes.len()),
        };
        if is_valid {
            Ok(())
        } else {
            Err(Malformed::Invalid("item size or part index out of range"))
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    #[test]
    fn messages_keep_their_golden_bytes() {
        let digest = Digest([1; 32]);
        Golden::new("module")
            .variants(&[
                Message::Who(digest),
                Message::Has(digest, 70_000),
                Message::Get(digest, 2),
                Message::Part(digest, 2, "part".into()),
            ])
            .check();
    }
}
