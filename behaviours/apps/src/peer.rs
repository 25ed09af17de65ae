//! Nodes as people write them: libp2p's peer ids, such as `12D3KooW...`.

use std::{fmt, str::FromStr};

use opus_core::NodeId;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::pasted::{self, PasteError, TokenGaps};

/// The bytes before the key in a peer id: an identity multihash of a protobuf ed25519 key.
const PREFIX: [u8; 6] = [0, 36, 8, 1, 18, 32];

/// A node that is a peer id in text, and 32 bytes in CBOR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerName(pub NodeId);

impl PeerName {
    /// Finds a whole peer id in [`pasted`] text or in an address. Errors: the cause and the remedy.
    pub fn from_input(text: &str) -> Result<Self, &'static str> {
        // The id before this part of an address is the circuit relay's.
        let text = text.rsplit("/p2p-circuit").next().unwrap_or(text);
        let found = pasted::find(text, "12D3KooW", TokenGaps::LineBreaks, |it| {
            it.parse().ok()
        });
        found.map_err(|error| match error {
            PasteError::Missing => "is not the peer id of a node (12D3KooW...)",
            PasteError::Damaged => {
                "is shortened or mistyped; copy all 52 characters of the peer id"
            }
            PasteError::Several => "has several peer ids; pass only one",
        })
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&bs58::encode([&PREFIX[..], &self.0.0].concat()).into_string())
    }
}

impl FromStr for PeerName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; PREFIX.len() + 32];
        let length = bs58::decode(text.trim()).onto(&mut bytes).unwrap_or(0);
        let key = bytes[..length].strip_prefix(&PREFIX);
        let key = key.and_then(|key| key.try_into().ok());
        key.map(|key| Self(NodeId(key)))
            .ok_or("must be a whole peer id, as `opus-node id` prints it")
    }
}

impl Serialize for PeerName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.collect_str(self);
        }
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PeerName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NameVisitor;
        impl de::Visitor<'_> for NameVisitor {
            type Value = PeerName;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a peer id")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<PeerName, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<PeerName, E> {
                Ok(PeerName(NodeId(bytes.try_into().map_err(E::custom)?)))
            }
        }
        deserializer.deserialize_any(NameVisitor)
    }
}
