//! Contacts: an identity with an opaque address hint that only the driver can read.

use serde::{Deserialize, Serialize};

use crate::{codec::Malformed, id::NodeId};

/// An opaque address hint. The node writes up to two multiaddrs into it; the simulator leaves it
/// empty.
///
/// At most [`Hint::BYTES_MAX`] bytes; [`Contact::check`] refuses a longer one from a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hint(#[serde(with = "serde_bytes")] pub Box<[u8]>);

impl Hint {
    /// 128: two multiaddrs of QUIC or TCP over IPv6 take 2 x 30 bytes, DNS names somewhat more.
    pub const BYTES_MAX: usize = 128;
}

/// A node and its address hint. Messages carry a contact when they refer to a node that the
/// receiver may not know.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Contact {
    /// The node's identity.
    pub id: NodeId,
    /// Addresses for the driver. May be empty if the driver already has them.
    pub hint: Hint,
}

impl Contact {
    /// A contact without a hint.
    pub fn bare(id: NodeId) -> Self {
        Self {
            id,
            hint: Hint::default(),
        }
    }

    /// Refuses a hint that is too long. For `Wire::check` of messages that carry contacts.
    pub fn check(&self) -> Result<(), Malformed> {
        if self.hint.0.len() > Hint::BYTES_MAX {
            return Err(Malformed::Invalid("address hint longer than 128 bytes"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_oversized_hint() {
        let mut contact = Contact::bare(NodeId([1; 32]));
        contact.hint.0 = vec![0; Hint::BYTES_MAX].into();
        assert_eq!(contact.check(), Ok(()));
        contact.hint.0 = vec![0; Hint::BYTES_MAX + 1].into();
        assert!(contact.check().is_err());
    }
}
