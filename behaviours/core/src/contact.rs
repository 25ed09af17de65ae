//! Contacts: an identity with an address hint. Only the driver can read the addresses.

use serde::{Deserialize, Serialize};

use crate::{codec::Malformed, id::NodeId};

/// An address hint. The node writes up to two multiaddrs into it; the simulator writes none. A node
/// behind a [`HomeRouter`] begins its hint with a mark, which is all that machines can read.
///
/// At most [`Hint::BYTES_MAX`] bytes; [`Contact::check`] refuses a longer one from a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hint(#[serde(with = "serde_bytes")] pub Box<[u8]>);

impl Hint {
    /// 128: two multiaddrs of QUIC or TCP over IPv6 take 2 x 30 bytes, DNS names somewhat more.
    pub const BYTES_MAX: usize = 128;

    /// The hint of a node behind `router`, to which the driver appends the addresses.
    pub fn behind(router: HomeRouter) -> Self {
        Self(router.mark().into())
    }

    /// The router in front of the node. `None` for public nodes.
    pub fn router(&self) -> Option<HomeRouter> {
        [HomeRouter::KeepsPorts, HomeRouter::ChangesPorts]
            .into_iter()
            .find(|router| self.0.starts_with(&router.mark()))
    }
}

/// A router that drops incoming dials, so that reaching its node takes a circuit at a relay.
/// Ordered from the easiest to pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HomeRouter {
    /// Peers see the node's own port, so a hole punch usually succeeds.
    KeepsPorts,
    /// Peers see another port. A hole punch fails if that port differs for each peer.
    ChangesPorts,
}

impl HomeRouter {
    /// These bytes read as a malformed address of one byte, so no list of addresses begins so.
    const fn mark(self) -> [u8; 2] {
        match self {
            Self::KeepsPorts => [1, 0xfe],
            Self::ChangesPorts => [1, 0xff],
        }
    }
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

    /// Whether a new connection to the node takes a circuit.
    pub fn is_behind_router(&self) -> bool {
        self.hint.router().is_some()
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

    #[test]
    fn only_marked_hints_name_a_router() {
        for router in [HomeRouter::KeepsPorts, HomeRouter::ChangesPorts] {
            assert_eq!(Hint::behind(router).router(), Some(router));
        }

        assert_eq!(Hint::default().router(), None);
        assert_eq!(Hint([1, 4].into()).router(), None);
    }
}
