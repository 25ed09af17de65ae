//! Identities: a node is its ed25519 public key, an overlay a 64-bit name.

use std::{cmp::Ordering, fmt};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A node: the ed25519 public key behind its libp2p `PeerId`. 32 bytes on the wire.
///
/// Ordered lexicographically by its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct NodeId(pub [u8; 32]);

impl NodeId {
    /// A name for node `index` of a simulation; not a valid key.
    pub fn from_index(index: u32) -> Self {
        let mut bytes = [0; 32];
        bytes[28..].copy_from_slice(&index.to_be_bytes());
        Self(bytes)
    }

    /// The index that [`NodeId::from_index`] was given.
    pub fn index(&self) -> u32 {
        let [.., a, b, c, d] = self.0;
        u32::from_be_bytes([a, b, c, d])
    }

    /// A 64-bit hash, for tables in which collisions are harmless.
    pub fn folded(&self) -> u64 {
        let words = self.0.as_chunks::<8>().0.iter();
        words.fold(0, |sum, word| sum ^ u64::from_le_bytes(*word))
    }

    /// The first four and last four bytes in hexadecimal: enough to tell nodes apart in a log.
    pub fn short(&self) -> String {
        let part = |at: usize| {
            self.0[at..at + 4]
                .iter()
                .fold(0_u32, |word, &byte| word << 8 | u32::from(byte))
        };
        let (head, tail) = (part(0), part(28));
        format!("{head:08x}..{tail:08x}")
    }
}

// Machines constantly look up nodes in ordered maps. Comparing two `u128` is inlined, whereas
// comparing 32 bytes calls `memcmp`.
impl Ord for NodeId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let words = |id: &Self| {
            let (halves, _) = id.0.as_chunks::<16>();
            (
                u128::from_be_bytes(halves[0]),
                u128::from_be_bytes(halves[1]),
            )
        };
        words(self).cmp(&words(other))
    }
}

impl PartialOrd for NodeId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NodeIdVisitor;
        impl de::Visitor<'_> for NodeIdVisitor {
            type Value = NodeId;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("32 bytes")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<NodeId, E> {
                <[u8; 32]>::try_from(bytes)
                    .map(NodeId)
                    .map_err(|_| E::invalid_length(bytes.len(), &self))
            }
        }
        deserializer.deserialize_bytes(NodeIdVisitor)
    }
}

/// One overlay network: the first 8 bytes of the hash of its application's name and owner.
///
/// A node cannot host two applications with the same id; it refuses the second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OverlayId(pub u64);

impl fmt::Debug for OverlayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Limits, decode, encode};

    #[test]
    fn index_round_trips() {
        assert_eq!(NodeId::from_index(70_000).index(), 70_000);
    }

    #[test]
    fn order_is_lexicographic() {
        let mut ids = vec![NodeId([0; 32]), NodeId([255; 32])];
        ids.extend((0..32).map(|at| {
            let mut bytes = [128; 32];
            bytes[at] = if at % 2 == 0 { 127 } else { 129 };
            NodeId(bytes)
        }));
        for (one, other) in ids
            .iter()
            .flat_map(|one| ids.iter().map(move |it| (one, it)))
        {
            assert_eq!(one.cmp(other), one.0.cmp(&other.0), "{one:?} {other:?}");
        }
    }

    #[test]
    fn encodes_as_32_byte_string() {
        let node = NodeId([7; 32]);
        let bytes = encode(&node);
        assert_eq!(bytes[..2], [0x58, 32]);
        assert_eq!(decode::<NodeId>(&bytes, Limits::STRICT).unwrap(), node);
        let short = encode(&serde_bytes::Bytes::new(&[7; 31]));
        assert!(decode::<NodeId>(&short, Limits::STRICT).is_err());
    }
}
